"""Models that use torch's own utilities: parametrizations, pruning, hooks and checkpointing."""

from __future__ import annotations

import warnings
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import parametrizations, parametrize, prune
from torch.utils.checkpoint import checkpoint

from tests.differential import datasets
from tests.differential.case import ALL, COMPILED, EAGER, Case
from tests.differential.zoo.base import Mlp


def changed_by(change: Any) -> Any:
    """Return a model function that applies ``change`` to the first layer."""

    def build() -> nn.Module:
        model = Mlp()
        with warnings.catch_warnings(action="ignore"):  # the old weight_norm is deprecated
            change(model.first)
        return model

    return build


def mask_gradient(layer: nn.Linear) -> None:
    layer.weight.register_hook(lambda gradient: gradient * (torch.arange(8) % 2))


def clip_accumulated_gradient(layer: nn.Linear) -> None:
    def clip(parameter: Tensor) -> None:
        parameter.grad.clamp_(-0.05, 0.05)

    layer.weight.register_post_accumulate_grad_hook(clip)


def double_outputs(layer: nn.Linear) -> None:
    layer.register_forward_pre_hook(lambda _, inputs: (inputs[0] - 0.3,))
    layer.register_forward_hook(lambda _, inputs, output: 2 * output)


class BackwardHook(Mlp):
    def __init__(self) -> None:
        super().__init__()
        self.last.register_full_backward_hook(lambda _, inputs, outputs: (0.5 * inputs[0],))


class ActivationHook(Mlp):
    def hidden(self, x: Tensor) -> Tensor:
        hidden = super().hidden(x)
        if hidden.requires_grad:
            hidden.register_hook(lambda gradient: gradient.clamp(-0.08, 0.08))
        return hidden


class Checkpointed(Mlp):
    def __init__(self, reentrant: bool) -> None:
        super().__init__()
        self.middle, self.reentrant = nn.Linear(6, 6), reentrant

    def hidden(self, x: Tensor) -> Tensor:
        if not self.training:
            return self.middle(super().hidden(x))
        return checkpoint(self.middle, super().hidden(x), use_reentrant=self.reentrant)


class ReverseGradient(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor) -> Tensor:
        return x.view_as(x)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        return -0.5 * gradient


class GradientReversal(Mlp):
    def hidden(self, x: Tensor) -> Tensor:
        return ReverseGradient.apply(super().hidden(x))


class InputGradient(Mlp):
    """Takes a gradient inside the forward pass, as adversarial training does."""

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            x = x.detach().requires_grad_()
            (gradient,) = torch.autograd.grad(super().forward(x).logsumexp(dim=1).sum(), x)
            x = x.detach() + 0.5 * gradient
        return super().forward(x)


def lazy() -> nn.Module:
    return nn.Sequential(
        nn.LazyConv2d(3, 3, 2), nn.LazyBatchNorm2d(), nn.Tanh(), nn.Flatten(), nn.LazyLinear(3)
    )


CASES = {
    "weight_norm_old": Case(changed_by(nn.utils.weight_norm), EAGER),
    "weight_norm": Case(changed_by(parametrizations.weight_norm), EAGER),
    "spectral_norm_old": Case(changed_by(nn.utils.spectral_norm), EAGER),
    "spectral_norm": Case(changed_by(parametrizations.spectral_norm), EAGER),
    "orthogonal": Case(changed_by(parametrizations.orthogonal), EAGER),
    "own_parametrization": Case(
        changed_by(lambda layer: parametrize.register_parametrization(layer, "weight", nn.Tanh())), ALL
    ),
    "pruned_by_magnitude": Case(changed_by(partial(prune.l1_unstructured, name="weight", amount=0.5)), EAGER),
    "pruned_at_random": Case(
        changed_by(partial(prune.random_unstructured, name="weight", amount=0.5)),
        EAGER,
        constants=("first.weight_mask",),
    ),
    "gradient_hook": Case(changed_by(mask_gradient), EAGER),
    "accumulated_gradient_hook": Case(changed_by(clip_accumulated_gradient), EAGER),
    "forward_hooks": Case(changed_by(double_outputs), ALL),
    "backward_hook": Case(BackwardHook, COMPILED),
    "activation_hook": Case(ActivationHook, COMPILED),
    "checkpoint_reentrant": Case(partial(Checkpointed, reentrant=True), EAGER),
    "checkpoint": Case(partial(Checkpointed, reentrant=False), EAGER),
    "gradient_reversal": Case(GradientReversal, COMPILED),
    "input_gradient": Case(InputGradient, EAGER),
    "lazy_layers": Case(lazy, COMPILED, datasets.images),
}

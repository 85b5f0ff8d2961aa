"""Finds out with plain PyTorch whether this processor can train a model in a stack with the same bits."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.func import functional_call, vmap
from torch.nn import functional

from tests.differential.case import Case

_DRAWS = 200
"""Many more than in decentral's own trial, so that a rare difference that it finds is also found here."""


def depends_on_stack_position(case: Case) -> bool:
    """Return whether identical copies of a model get different gradients in stacks of two and four."""
    generator = torch.Generator().manual_seed(0)
    module = case.model()
    inputs, targets = (torch.as_tensor(array) for array in case.data().train)
    loss = case.loss or (functional.mse_loss if targets.is_floating_point() else functional.cross_entropy)

    def model_loss(weights: dict[str, Tensor], x: Tensor, y: Tensor) -> Tensor:
        outputs = functional_call(module, weights, (x,))
        return vmap(lambda output, target: loss(output[None], target[None]))(outputs, y).mean()

    def gradients(weights: dict[str, Tensor], batch: Tensor, copies: int) -> Tensor:
        stacked = {name: torch.stack([value] * copies).requires_grad_() for name, value in weights.items()}
        x, y = (torch.stack([values[batch]] * copies) for values in (inputs, targets))
        parts = torch.autograd.grad(vmap(model_loss)(stacked, x, y).sum(), list(stacked.values()))
        return torch.cat([part.reshape(copies, -1) for part in parts], dim=1)

    for _ in range(_DRAWS):
        batch = torch.randint(len(inputs), (case.settings["batch"],), generator=generator)
        weights = {
            name: value.detach() + 0.1 * torch.randn(value.shape, generator=generator)
            for name, value in module.named_parameters()
        }
        first, *others = torch.cat([gradients(weights, batch, copies) for copies in (2, 4)])
        if not all(torch.equal(first, other) for other in others):
            return True
    return False

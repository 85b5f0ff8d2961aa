"""Run a user's model for a few steps to find all state that training changes.

All nodes of a process share one torch module, so one node's changes must not reach another node. Each kind of
state is handled as follows:

* A buffer or frozen parameter that changes is stored with each node's model.
* A random number generator gets one state per node.
* A Python variable may change if no later result depends on it, as with a cache or a log.
* A model with any other changing state is refused.

The faster engines record one step and replay its tensor operations. The inspection therefore also looks for
behavior that a replay would miss, such as hooks and branches on tensor values.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain
from math import log2, prod

import numpy as np
import torch

from decentral import AnyArray
from decentral.debugging.breakpoints import count_breakpoints
from decentral.debugging.trial_output import count_held_writes
from decentral.errors import ConfigError, raise_if_out_of_memory
from decentral.training.flat_model import FlatModel, ModuleBuilder, UserCode, flatten, named_tensors
from decentral.training.inspection.buffers import Observation, derived_from_weights
from decentral.training.inspection.findings import Findings
from decentral.training.inspection.python_state import Snapshot, fingerprint
from decentral.training.inspection.steps import Steps, is_small, reproducibly
from decentral.training.inspection.tracing import Operation, Trace, storage_of
from decentral.training.inspection.variables import Replay, Variables, classify_variables, is_close
from decentral.training.randomness.rng_state import RngScope

_INDEXING = {"embedding", "_embedding_bag", "index", "index_select", "gather", "scatter", "scatter_"}
_MAX_COLUMNS = 64
_EXTREME_LABELS = 4
_ARITHMETIC = {"add", "sub", "rsub", "neg", "mul", "div", "sum", "mean"}
_RESHAPING = {"detach", "clone", "_to_copy", "view", "expand", "ones_like"}
_SMALL_MODEL_BATCH = 16
"""The minimum batch size for inspecting a small model, whose code may treat tiny batches differently."""
_MAX_LOSS_VALUES = 1 << 20
"""The size of the largest tensor that a loss over pairs of samples may need in an evaluation."""


def inspect_model(factory: ModuleBuilder, module: torch.nn.Module, steps: Steps) -> Findings:
    """Run a few steps of ``module`` and return which state training changes.

    ``module`` must have been created by ``factory``. It is unusable afterwards.

    Raises:
        ConfigError: the model has state that cannot be kept per node, or the data has an index out of range.
    """
    breakpoints = count_breakpoints()
    with reproducibly(), RngScope():
        module.train()
        if is_small(module):
            steps = replace(steps, size=max(steps.size, _SMALL_MODEL_BATCH))
        writes = count_held_writes()
        observation = Observation(module, steps)
        prints = count_held_writes() > writes
        reads_model = Snapshot(steps.roots).reaches([*module.modules(), *module.parameters()])
        before_rebuilding = Snapshot({"model": module, **steps.roots})
        private = [*observation.may_change, *derived_from_weights(factory, observation)]
        if reads_model:  # the factory may keep its latest module in a variable
            factory()
        set_by_factory = [variable.path for variable in before_rebuilding.changed()]
        before_rebuilding.restore()
        tensors = named_tensors(module)
        per_node = {*observation.changed, *private}
        shapes = tuple(
            (name, tuple(value.shape))
            for name, value in tensors.items()
            if value.requires_grad or name in per_node
        )
        module.zero_grad()
        x = flatten(tensors, shapes)
        model = FlatModel(lambda: module, shapes, user_code=UserCode(steps.roots))
        assert model.snapshot is not None
        try:
            variables = classify_variables(Replay(model, x, steps), observation)
            _check_indices(module, steps, observation)
            loss_by_batch = reads_model or _loss_reads_activations(module, steps)
            logs, caches, generators = variables
            reasons = _reasons_for_eager(model, steps, observation, variables, reads_model)
            debugging = {
                "the code has a breakpoint": count_breakpoints() > breakpoints,
                "the code prints": prints,
            }
            return Findings(
                statistics=tuple(observation.changed),
                private=tuple(name for name in tensors if name in private),
                user_code=UserCode(
                    steps.roots, logs, [*caches, *set_by_factory], generators, tuple(observation.changed)
                ),
                needs_eager=next(chain(filter(debugging.get, debugging), reasons), None),
                needs_whole_batch=_find_batch_nonlinearity(observation.training.operations),
                per_sample=not loss_by_batch and _is_per_sample(module, steps),
                loss_by_batch=loss_by_batch,
                loss_samples=None if loss_by_batch else _max_samples_for_loss(module, steps),
            )
        finally:
            model.snapshot.restore()


def _check_indices(module: torch.nn.Module, steps: Steps, observation: Observation) -> None:
    """Check that no input or label is an out-of-range index, such as a token ID too large for an embedding.

    The check runs the model on the samples with the smallest and largest inputs and labels. It refuses most
    bad data before the start. The engines find the rest when a step or an evaluation uses it.

    Raises:
        ConfigError: an index is out of range.
    """
    uses_indexing = any(
        each.name in _INDEXING
        for each in (*observation.training.operations, *observation.evaluation.operations)
    )
    # Only the loss sees the labels, so one forward pass per split is enough to check them.
    checks_only_labels = not (uses_indexing or observation.needs_replay)
    for split, samples in steps.splits.items():
        candidates = _extreme_labels(samples.labels)
        if uses_indexing:
            candidates += _extreme_inputs(samples.inputs)
        extremes = np.unique(candidates).astype(np.int64)
        count = _EXTREME_LABELS if checks_only_labels else steps.size
        for start in range(0, len(extremes), count):
            # Ordinary samples fill the batch, because a loss may need several classes.
            ordinary = samples.positions_of(np.random.default_rng(0).integers(len(samples), size=steps.size))
            indices = np.concatenate([extremes[start : start + count], ordinary])
            try:
                with Trace():
                    if split == "train" and not checks_only_labels:
                        steps.backward(module, indices)
                    else:
                        steps.loss_of(steps.outputs(module, indices, split), indices, split)
            except (IndexError, RuntimeError) as error:
                cause = str(error).partition("\n")[0].rstrip(".")
                if isinstance(error, IndexError) or "out of" in cause:
                    advice = "correct the data, or make the layer larger"
                    raise ConfigError(f"the model fails on the {split} data: {cause}; {advice}") from None
                raise


def _extreme_labels(labels: AnyArray) -> list[int]:
    """Return the indices of samples with the two smallest and the two largest labels.

    Two are needed at each end, because the most extreme label may be one that the loss ignores.
    """
    if labels.dtype.kind == "f":
        return []
    by_sample = labels.reshape(len(labels), -1)
    _, smallest = np.unique(by_sample.min(axis=1), return_index=True)
    _, largest = np.unique(by_sample.max(axis=1), return_index=True)
    return [*smallest[:2].tolist(), *largest[-2:].tolist()]


def _extreme_inputs(inputs: AnyArray) -> list[int]:
    candidates = [int(index) // inputs[0].size for index in (inputs.argmin(), inputs.argmax())]
    if inputs.ndim == 2 and inputs.shape[1] <= _MAX_COLUMNS:  # one embedding per column
        candidates += [*inputs.argmin(axis=0).tolist(), *inputs.argmax(axis=0).tolist()]
    return candidates


def _reasons_for_eager(
    model: FlatModel, steps: Steps, observation: Observation, variables: Variables, reads_model: bool
) -> Iterator[str]:
    """Yield each reason why the model must be trained in plain (eager) PyTorch.

    The faster training implementations record the tensor operations of one step and replay them. A replay
    misses whatever else the Python code does, such as running gradient hooks or branching on tensor values.
    """
    module, traces = model.module, (observation.training, observation.evaluation)
    assert model.snapshot is not None
    if steps.splits["train"].read is not None:
        yield "the dataset draws random numbers for every batch"
    for name, value in module.named_parameters():
        if value._backward_hooks or value._post_accumulate_grad_hooks:
            yield f"model.{name} has a gradient hook"
    if any(isinstance(layer, torch.jit.ScriptModule) for layer in module.modules()):
        yield "the model contains TorchScript"
    if any(each.uses_torch_compile for each in traces):
        yield "the code uses torch.compile, which has no effect here; remove it to allow a faster engine"
    for path in variables.generators:
        yield f"the code draws random numbers from {path}"
    for path in (*variables.caches, *variables.logs):
        yield f"the code changes the Python variable {path}"
    behaviors = {
        "the loss, prepare or augment refers to the model": reads_model,
        "the forward pass assigns to a parameter or buffer": observation.assigns,
        "the code draws random numbers from Python or numpy": observation.draws,
        "the code reads the clock or uses an unseeded generator": any(each.unpredictable for each in traces),
        "the code sets the state of a random number generator": any(each.reseeds for each in traces),
        "the code reads tensor values in Python, as .item() does": any(each.reads_values for each in traces),
    }
    yield from filter(behaviors.get, behaviors)
    per_node = {storage_of(named_tensors(module)[name]) for name, _ in model.shapes}
    for path, tensor in model.snapshot.unregistered:
        if storage_of(tensor) in per_node:
            yield f"{path} is a second reference to a parameter or buffer"
    if not observation.aliased.isdisjoint(dict(model.shapes)):
        yield "two tensors of the model share their memory"


def _find_batch_nonlinearity(operations: Sequence[Operation]) -> str | None:
    """Describe the first nonlinear operation on a scalar, such as clamping the loss of a whole batch.

    Return None if ``operations`` has no such operation.

    One of the faster training implementations computes the loss sample by sample, so it would get such an
    operation wrong. Comparing its first steps with PyTorch's is not enough to notice this: a clamp, for
    example, may have no effect in those steps.
    """
    for name, inputs, _ in operations:
        on_scalars = inputs and all(each.shape == () for each in inputs)
        if on_scalars and name.removesuffix("_") not in _ARITHMETIC | _RESHAPING:
            return f"the code applies {name} to a value of the whole batch"
    return None


def _is_per_sample(module: torch.nn.Module, steps: Steps) -> bool:
    indices = steps.sample_indices(max(8, steps.size))
    expected = steps.outputs(module, indices)
    try:
        return is_close(
            torch.cat([steps.outputs(module, part) for part in np.split(indices, [1, 4])]), expected
        )
    except Exception as error:  # the model may need more than one sample
        raise_if_out_of_memory(error)
        return False


def _loss_reads_activations(module: torch.nn.Module, steps: Steps) -> bool:
    """Return whether the loss depends on values that the module stored during its latest forward pass.

    An example is a penalty on activations that a forward hook saves.
    """
    indices = steps.sample_indices(steps.size)
    outputs = steps.outputs(module, indices)
    with RngScope():
        expected = steps.loss_of(outputs, indices)
    steps.outputs(module, steps.sample_indices(steps.size, seed=1))
    with RngScope():
        return bool(fingerprint(steps.loss_of(outputs, indices)) != fingerprint(expected))


def _max_samples_for_loss(module: torch.nn.Module, steps: Steps) -> int | None:
    """Return how many samples one call of the loss can take without using too much memory.

    This matters for losses that compare all pairs of samples. Return None, for no limit, if the memory grows
    only linearly with the number of samples.
    """
    indices = steps.sample_indices(steps.size)
    outputs, largest = steps.outputs(module, indices), []
    for copies in (2, 4):
        with Trace() as trace:
            steps.loss_of(torch.cat([outputs] * copies), np.tile(indices, copies))
        largest.append(max(prod(each.shape) for operation in trace.operations for each in operation.outputs))
    power = round(log2(largest[1] / largest[0]))
    if power < 2:
        return None
    growth: float = (_MAX_LOSS_VALUES / largest[1]) ** (1 / power)
    return round(4 * steps.size * max(1.0, growth))

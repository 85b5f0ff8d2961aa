"""Name the index or the label that PyTorch has rejected. Its own messages lack the value or the limit."""

# torch is imported lazily: the import takes a second, and validating an experiment does not need it.

from __future__ import annotations

import traceback
from collections.abc import Iterator
from contextlib import contextmanager

from decentral.errors import OutOfRange


@contextmanager
def name_bad_index() -> Iterator[None]:
    """Return a context that raises ``OutOfRange`` if an embedding or a loss rejects an index or a label."""
    try:
        yield
    except (IndexError, RuntimeError) as error:
        for named in _describe_bad_values(error):
            raise named from error
        raise


def _describe_bad_values(error: Exception) -> Iterator[OutOfRange]:
    """Yield an error for each bad value in the arguments of the call that has raised ``error``."""
    import torch

    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    arguments = frame.f_locals
    inputs = arguments.get("input")
    if frame.f_globals is not vars(torch.nn.functional) or not isinstance(inputs, torch.Tensor):
        return
    if inputs.device.type != "cpu":  # After a failed check, a GPU's memory cannot be read.
        return
    name = frame.f_code.co_name
    if name in ("embedding", "embedding_bag") and not inputs.is_floating_point():
        rows = len(arguments["weight"])
        for index in inputs[(inputs < 0) | (inputs >= rows)]:
            yield OutOfRange.for_index(int(index), rows)
    elif name in ("cross_entropy", "nll_loss") and "out of bounds" in str(error):
        classes = inputs.shape[min(1, inputs.ndim - 1)]
        labels = arguments["target"].long()
        labels = labels[labels != arguments["ignore_index"]]
        for label in labels[(labels < 0) | (labels >= classes)]:
            yield OutOfRange.for_label(int(label), classes)
    elif name == "binary_cross_entropy" and "target should be between" in str(error):
        targets = arguments["target"].detach()
        for target in targets[~((targets >= 0) & (targets <= 1))]:
            yield OutOfRange.for_probability(float(target))

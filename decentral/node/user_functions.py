"""Turn an algorithm's PyTorch functions and their arguments into calls for the model's process.

The model may live in a trainer. Both executors therefore pickle a function with its arguments, and
``decentral.training.function_runner`` calls it.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping
from fractions import Fraction
from math import isfinite
from numbers import Real
from typing import TYPE_CHECKING, Any, Literal, cast

import numpy as np

from decentral import FloatArray
from decentral.errors import RunFailed
from decentral.node.core import NodeCore
from decentral.node.local_steps import Batch, Compute, check_vector
from decentral.training.function_calls import FunctionCall, FunctionHost, Samples, TakesLoss, dump_call
from decentral.training.interfaces import Learner
from decentral.training.randomness.rng_state import derive_seed

if TYPE_CHECKING:
    from numpy.typing import ArrayLike


class UserFunctions:
    """Implements the methods of ``node`` that take a custom PyTorch function.

    Args:
        node: The node.
        learner: Trains the node's model.
        host: Runs the functions. It is None if the algorithm has not declared ``uses_torch``.
        sample_counts: The numbers of the node's own samples and of the public samples.
        compute: Runs a computation in the node's time.
    """

    def __init__(
        self,
        node: NodeCore,
        learner: Learner,
        host: FunctionHost | None,
        sample_counts: Mapping[str, int],
        compute: Compute,
    ) -> None:
        self._node = node
        self._learner = learner
        self._host = host
        self._sample_counts = sample_counts
        self._compute = compute
        self._has_loss = False
        self._calls_in_round = 0

    def start_round(self) -> None:
        """Start the random numbers of the node's current round."""
        self._calls_in_round = 0

    def select_samples(self, source: Literal["own", "public"], indices: ArrayLike | None) -> Samples:
        """Return a handle for the samples of ``source`` that ``indices`` selects, or for all of them."""
        self._get_host()
        count = self._sample_counts[source]
        if not count and source == "public":
            raise RunFailed("the experiment has no public samples; set for example data.public_samples = 200")
        if not count:
            raise RunFailed(
                "the server has no training samples; set for example data.public_samples = 200, and call "
                "public_samples() instead of samples()"
            )
        positions = np.arange(count)
        if indices is None:
            return Samples(source, positions)
        return Samples(source, positions[np.asarray(indices)].ravel() if np.size(indices) else positions[:0])

    def build_model(self, method: str, at: ArrayLike | None) -> FloatArray:
        """Return a copy of the node's whole model in which the vector ``at`` replaces the first values."""
        whole = self._node.model.whole.copy()
        if at is not None:
            vector = check_vector(self._node, method, at)
            whole[: len(vector)] = vector
        return whole

    def compute(
        self,
        function: Callable[..., Any],
        samples: Samples | Batch | None,
        cost: float,
        at: ArrayLike | None,
        arguments: Mapping[str, Any],
    ) -> Any:
        """Return the result of ``function``. ``Node.compute`` describes the arguments."""
        host = self._get_host()
        node = self._node
        if not isinstance(samples, Samples | Batch | None):
            raise RunFailed(
                f"node.compute() got an object of type {type(samples).__name__} as its samples; pass "
                "node.next_batch(), node.samples() or node.public_samples(), and give other arguments by name"
            )
        seed = derive_seed(node.rng("function", node.finished, self._calls_in_round))
        self._calls_in_round += 1

        def work(poll: Any) -> bytes:
            model = self.build_model("compute", at)  # The node may have been offline until now.
            call = FunctionCall(function, arguments, model, cast(Samples | None, samples), seed)
            return host.compute(self._dump(call), poll)

        return pickle.loads(self._compute(work, _convert_cost(cost)))

    def select_loss(
        self, loss: Callable[..., Any] | None, cost: float, arguments: Mapping[str, Any]
    ) -> int | Fraction:
        """Let the next local steps use ``loss``, or the task's loss. Return the cost of a step."""
        if loss is None and arguments:
            raise RunFailed(
                f"node.train() got the argument {next(iter(arguments))}, but no loss that takes it"
            )
        if loss is not None:
            self._get_host()
        if self._has_loss or (loss is not None and self._sample_counts["own"]):
            call = None if loss is None else self._dump(FunctionCall(loss, arguments))
            cast(TakesLoss, self._learner).set_loss(call)
            self._has_loss = loss is not None
        return 1 if cost == 1 else _convert_cost(cost)

    def prepare_prediction(self, function: Callable[..., Any], arguments: Mapping[str, Any]) -> bytes | None:
        """Return the call with which the node predicts. A job that trains nothing only tries it."""
        host = self._get_host()
        call = self._dump(FunctionCall(function, arguments))
        if not hasattr(host, "try_prediction"):
            return call
        host.try_prediction(call)
        return None

    def _get_host(self) -> FunctionHost:
        if self._host is None:
            raise RunFailed(
                "node.compute(), node.predict_with(), node.samples(), node.public_samples() and "
                "node.train(loss=...) need PyTorch; "
                "add `uses_torch: ClassVar[bool] = True` to the algorithm's class"
            )
        return self._host

    def _dump(self, call: FunctionCall) -> bytes:
        def reduce(value: object) -> object:
            return (Samples, ("own", value._samples, value._seed)) if isinstance(value, Batch) else None

        try:
            return dump_call(call, reduce)
        except (pickle.PicklingError, TypeError) as error:
            name = getattr(call.function, "__qualname__", type(call.function).__name__)
            raise RunFailed(
                f"the function {name} cannot be sent to the process that holds the model ({error}); pass the "
                "arrays and numbers that it needs as keyword arguments"
            ) from None


def _convert_cost(cost: object) -> Fraction:
    if not isinstance(cost, Real) or not isfinite(cost) or float(cost) < 0:
        raise RunFailed(f"cost = {cost!r} is not a number of local steps; pass a number from 0 up")
    return Fraction(float(cost)).limit_denominator()

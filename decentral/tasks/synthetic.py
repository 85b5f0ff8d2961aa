"""Tasks that need no dataset: quadratic losses, and a placeholder task without training.

The quadratic task uses only numpy, and consensus theory has closed-form results for it. All samples share one
matrix A, and sample r has the loss ``f_r(x) = 1/2 (x - o_r)' A (x - o_r)``. A node's loss is the mean over
its samples, so the node's optimum is the mean of their ``o_r``. The global optimum is the mean of all
``o_r``.

This matches the convex experiment of the Mosaic Learning paper (algorithms.md 3.6), with two differences. The
loss has the factor 1/2, so a gradient step is ``x - lr A (x - o)`` without the paper's factor 2. Also, the
optima may differ between nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from copy import deepcopy
from dataclasses import dataclass
from functools import lru_cache
from math import ceil, nan, prod
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Ge
from numpy.typing import NDArray

from decentral import AnyArray, FloatArray, IntArray, aligned_zeros
from decentral.data.examples import Examples
from decentral.errors import ConfigError, format_problem
from decentral.memory_limit import check_memory
from decentral.messages import Message
from decentral.mixing import Fragmenter
from decentral.seeding import Seeds
from decentral.training.batches import BatchSampler
from decentral.training.interfaces import Metric, Outline, Poll, Scores, Sgd, Shapes, Split, size_of
from decentral.training.task_operations import TaskOperations

PEAK_MATRIX_COUNT = 6
"""The measured number of d x d arrays that are in memory at once while a dense quadratic is generated."""
MAX_DENSE_D = 100_000
"""The largest dimension d of a dense quadratic. Generating a problem of this size takes 480 GB."""
MAX_SHARED_OPTIMA_D = 25_000
"""Up to this d, a diagonal quadratic has the same optima as the dense ones, which take 30 GB at this size.

The optima follow the d x d random numbers of the dense matrix in one stream, and stored runs depend on that.
"""


@dataclass(frozen=True, kw_only=True)
class Quadratic:
    """A synthetic problem that needs no dataset: minimize the mean of quadratic losses.

    Each sample r has its own optimum ``o_r``. All samples share the curvature matrix A.

    Args:
        d: the number of model parameters.
        rows: the number of training samples. The same samples are used for testing.
        heterogeneity: how much the samples differ. Each sample has a quadratic loss with its own optimum.
            ``heterogeneity`` is the standard deviation of these optima in each coordinate. With 0, all
            samples have the same loss function.
        condition: the condition number of the Hessian of the quadratic loss. The largest eigenvalue is 1, and
            the eigenvalues are evenly spaced on a logarithmic scale.
        correlation: which parameters are coupled by the Hessian of the quadratic loss. With ``all``, the
            eigenvectors of the Hessian are random. With ``neighbors``, the eigenvectors are cosine waves, and
            the lowest frequency has the largest eigenvalue. With ``none``, the Hessian is diagonal. ``all``
            and ``neighbors`` need memory for a ``d`` x ``d`` matrix.
        noise: the standard deviation of the Gaussian noise that is added to each coordinate of every
            gradient.
        data_seed: the random seed that generates the problem, which consists of the Hessian and the optimum
            of each sample. The experiment's ``seeds`` do not change the problem.
    """

    d: Annotated[int, Ge(2)] = 16
    rows: Annotated[int, Ge(1)] = 1024
    heterogeneity: Annotated[float, Ge(0)] = 1.0
    condition: Annotated[float, Ge(1)] = 10.0
    correlation: Literal["all", "neighbors", "none"] = "all"
    noise: Annotated[float, Ge(0)] = 0.0
    data_seed: Annotated[int, Ge(0)] = 0

    metric: ClassVar[Metric] = Metric("distance", higher_is_better=False)
    """Euclidean distance to the global optimum."""

    def check(self) -> None:
        """Raise ``ConfigError`` if the problem is too large. The data is generated, so it needs no files."""
        if self.correlation != "none":
            advice = 'use a smaller d, or correlation = "none"'
            if self.d > MAX_DENSE_D:
                problem = f"the limit for a dense matrix is {MAX_DENSE_D:,}"
                raise ConfigError(format_problem("data.d", self.d, problem, advice))
            check_memory(
                "data.d", self.d, "the d x d curvature matrix", PEAK_MATRIX_COUNT * 8 * self.d**2, advice
            )
        key, value = ("data.rows", self.rows) if self.rows > self.d else ("data.d", self.d)
        # Evaluation holds the optima, their differences from the model, and the product of these with A.
        needed_bytes = 3 * 8 * self.rows * self.d
        check_memory(
            key,
            value,
            "the optima of all samples (rows x d values)",
            needed_bytes,
            "use a smaller data.rows or data.d",
        )

    def shapes(self) -> Shapes:
        """Return the shapes of the model's two tensors.

        The parameters are divided into two tensors for algorithms that send each tensor separately.
        """
        return (("first", (self.d - self.d // 2,)), ("second", (self.d // 2,)))

    def load(self) -> LoadedQuadratic:
        """Generate the quadratic problem: the Hessian that all samples share, and each sample's optimum."""
        eigenvalues = np.geomspace(1 / self.condition, 1, self.d)
        if self.correlation == "none":
            skipped = self.d**2 if self.d <= MAX_SHARED_OPTIMA_D else 0
            matrix, rng = eigenvalues, deepcopy(_stream_after(self.data_seed, skipped))
        else:
            rng = Seeds(self.data_seed).rng("quadratic")
            eigenvectors, _ = np.linalg.qr(rng.standard_normal((self.d, self.d)))
            if self.correlation == "neighbors":
                from scipy.fft import idct  # takes a while to import

                eigenvectors = idct(np.eye(self.d), axis=0, norm="ortho")[:, ::-1]
            matrix = (eigenvectors * eigenvalues) @ eigenvectors.T
        center = rng.standard_normal(self.d)
        optima = center + self.heterogeneity * rng.standard_normal((self.rows, self.d))
        return LoadedQuadratic(matrix, optima, self.noise)


@lru_cache(maxsize=16)
def _stream_after(data_seed: int, count: int) -> np.random.Generator:
    """Return the random generator for ``data_seed``, advanced past its first ``count`` normal numbers.

    This is the generator that creates the quadratic problem. The result is cached, so copy it before drawing
    from it. The generator cannot jump ahead, because each normal number consumes an unpredictable number of
    random bits. So the skipped numbers are really drawn.
    """
    stream, block = Seeds(data_seed).rng("quadratic"), np.empty(1 << 16)
    for start in range(0, count, block.size):
        stream.standard_normal(out=block[: count - start])
    return stream


def _multiply(vectors: AnyArray, matrix: NDArray[np.float64]) -> AnyArray:
    """Multiply every row of ``vectors`` by ``matrix``. A one-dimensional ``matrix`` is a diagonal."""
    product: AnyArray = vectors * matrix if matrix.ndim == 1 else vectors @ matrix
    return product


def _quadratic_forms(vectors: AnyArray, matrix: NDArray[np.float64]) -> AnyArray:
    """Return the quadratic form ``v @ A @ v`` for every row v of ``vectors``.

    ``matrix`` is the matrix A. If A is diagonal, ``matrix`` may be just its diagonal.
    """
    forms: AnyArray
    if matrix.ndim == 1:
        # In this memory order, numpy sums in the same order as for a dense A, which gives the same bits.
        forms = np.einsum("ri,ri->r", np.multiply(vectors, matrix, order="F"), vectors, optimize=True)
    else:
        forms = np.einsum("ri,ij,rj->r", vectors, matrix, vectors, optimize=True)
    return forms


class LoadedQuadratic:
    """A generated dataset in which sample r has the loss ``1/2 (x - o_r)' A (x - o_r)`` for a model x.

    This class implements ``LoadedTask``.

    Args:
        matrix: the symmetric positive definite matrix A, shape (d, d). If A is diagonal, this can be its
            diagonal, shape (d,).
        optima: the optimum ``o_r`` of every sample, shape (samples, d).
        noise: the standard deviation of the gradient noise.

    Attributes:
        optima: the optimum of every sample, as float64.
        optimum: the global optimum, which is the mean of ``optima``, shape (d,).
    """

    def __init__(self, matrix: NDArray[np.float64], optima: NDArray[np.float64], noise: float) -> None:
        self._matrix, self.optima, self._noise = matrix, optima, noise
        self.optimum: NDArray[np.float64] = optima.mean(axis=0)

    @property
    def matrix(self) -> NDArray[np.float64]:
        """The Hessian of the quadratic loss as a dense matrix, shape (d, d)."""
        return np.diag(self._matrix) if self._matrix.ndim == 1 else self._matrix

    @property
    def examples(self) -> Examples:
        """The description of the training samples, which have neither labels nor client IDs."""
        return Examples(count=len(self.optima))

    def count_learner_bytes(self, nodes: int) -> int:
        """Return the mean memory of a node's samples, momentum and float32 matrix."""
        return self.optima.nbytes // nodes + (self.optimum.nbytes + self._matrix.nbytes) // 2

    def initial(self, seed: int) -> FloatArray:
        """Return an initial model with standard normal values, shape (d,)."""
        x = aligned_zeros(len(self.optimum))
        x[:] = Seeds(seed).rng("model").standard_normal(len(x))
        return x

    def learner(self, shard: IntArray, sgd: Sgd) -> QuadraticLearner:
        """Return an object that trains one node's model. ``shard`` holds the node's sample indices."""
        return QuadraticLearner(self._matrix, self.optima[shard], sgd, self._noise)

    def rows(self, split: Split) -> int:
        """Return the number of samples. The training set and the test set consist of the same samples."""
        return len(self.optima)

    def local_rows(self, split: Split, shard: IntArray) -> IntArray:
        """Raise ``ConfigError``, because this task cannot give each node its own test set.

        A node's test set consists of the samples of the node's clients, and these samples have no client IDs.
        """
        raise ConfigError(
            'evaluate.scope = "local": per-node test sets need client IDs, which quadratic does not have; '
            'use evaluate.scope = "global"'
        )

    def evaluate(self, x: FloatArray, split: Split, rows: IntArray | None = None) -> Scores:
        """Return the loss of model ``x`` and its Euclidean distance to the global optimum.

        ``loss`` is the mean over the samples with the indices ``rows``, or over all samples if ``rows`` is
        None. ``distance`` does not depend on ``rows``.
        """
        differences = x - (self.optima if rows is None else self.optima[rows])
        loss = 0.5 * _quadratic_forms(differences, self._matrix).mean()
        return {"loss": float(loss), "distance": float(np.linalg.norm(x - self.optimum))}


class QuadraticLearner:
    """Runs SGD on one node's samples, each of which has a quadratic loss with its own optimum.

    For a model x, the gradient of a batch is ``A (x - m)``. Here, A is the Hessian and m is the mean of the
    batch's optima. The terms that do not depend on x are computed in advance for all steps of a ``train``
    call, so each step needs only one product of A with x. The steps use float32, and losses are summed in
    float64.

    Args:
        matrix: the matrix A, shape (d, d), or its diagonal, shape (d,).
        optima: the optima of this node's samples, shape (samples, d).
        sgd: the learning rate, batch size, momentum and weight decay.
        noise: the standard deviation of the gradient noise.
    """

    def __init__(
        self, matrix: NDArray[np.float64], optima: NDArray[np.float64], sgd: Sgd, noise: float
    ) -> None:
        self._matrix, self._optima, self._sgd, self._noise = matrix, optima, sgd, noise
        self.x = aligned_zeros(len(matrix))
        self._velocity = np.zeros_like(self.x)
        self._sampler = BatchSampler(np.arange(len(optima)), sgd.batch)
        self._rng: np.random.Generator | None = None
        # Weight decay adds wd * x to the gradient, which is a shift of A.
        identity = 1.0 if matrix.ndim == 1 else np.eye(len(matrix))
        self._step_matrix = (sgd.lr * (matrix + sgd.weight_decay * identity)).astype(np.float32)
        self._sample_terms = _quadratic_forms(optima, matrix)

    def state(self) -> dict[str, AnyArray]:
        """Return a copy of the optimizer state, which is the momentum buffer."""
        return {"velocity": self._velocity.copy()}

    def restore(self, state: Mapping[str, AnyArray]) -> None:
        """Restore the momentum buffer from ``state``."""
        np.copyto(self._velocity, state["velocity"])

    def train(self, steps: int, rng: np.random.Generator, poll: Poll | None = None) -> float:
        """Run ``steps`` SGD steps on this learner's model, and return the mean loss of the batches."""
        indices, sizes = self._take_batches(steps, rng)
        starts = np.cumsum([0, *sizes[:-1]])
        counts = np.asarray(sizes)
        batch_optima = np.add.reduceat(self._optima[indices], starts, axis=0) / counts[:, None]
        linear_coefficients = _multiply(batch_optima, self._matrix)
        shifts = (
            linear_coefficients - self._noise * self._noise_rng.standard_normal(linear_coefficients.shape)
            if self._noise
            else linear_coefficients
        )
        iterates = np.empty(batch_optima.shape, dtype=np.float32)
        self._run_steps((self._sgd.lr * shifts).astype(np.float32), iterates)
        # The loss is the batch mean of 1/2 (x - o)' A (x - o), expanded into its three terms.
        constants = np.add.reduceat(self._sample_terms[indices], starts) / counts
        quadratic_terms = np.einsum("ti,ti->t", _multiply(iterates, self._matrix), iterates)
        if poll is not None:
            poll()
        return float(
            0.5
            * (quadratic_terms - 2 * np.einsum("ti,ti->t", iterates, linear_coefficients) + constants).mean()
        )

    def gradient(
        self, x: FloatArray, samples: IntArray, seed: int, poll: Poll | None = None
    ) -> tuple[float, FloatArray]:
        """Return the mean loss of the model ``x`` on a batch, and its gradient with the gradient noise."""
        gradient = _multiply(x - self._optima[samples].mean(axis=0), self._matrix)
        if self._noise:
            gradient += self._noise * Seeds(seed).rng("gradient-noise").standard_normal(len(x))
        return self.loss(x, samples, seed), gradient.astype(np.float32)

    def loss(self, x: FloatArray, samples: IntArray, seed: int, poll: Poll | None = None) -> float:
        """Return the mean loss of the model ``x`` on a batch."""
        differences = x - self._optima[samples]
        return float(0.5 * (_multiply(differences, self._matrix) * differences).sum(axis=1).mean())

    def skip(self, steps: int, rng: np.random.Generator) -> None:
        """Pass over the batches that ``train(steps, rng)`` would use."""
        self._take_batches(steps, rng)

    def _take_batches(self, steps: int, rng: np.random.Generator) -> tuple[IntArray, list[int]]:
        """Return the samples of the next ``steps`` batches in one array, and the size of each batch."""
        batches = self._sampler.take(steps, rng)
        if self._noise and rng is not self._rng:
            # Draw the noise from a copy of the generator, so that it does not affect later batches.
            self._rng, self._noise_rng = rng, deepcopy(rng)
        return batches

    def _run_steps(self, shifts: FloatArray, iterates: FloatArray) -> None:
        """Take one SGD step per row of ``shifts``, and store the model before each step in ``iterates``.

        The gradient of a quadratic loss is a matrix times the model, minus a constant vector. Each row of
        ``shifts`` is that vector for one batch, multiplied by the learning rate.
        """
        x, step_matrix, velocity, momentum = self.x, self._step_matrix, self._velocity, self._sgd.momentum
        step = np.empty_like(x)
        product, subtract = np.multiply if step_matrix.ndim == 1 else np.dot, np.subtract
        for shift, iterate in zip(shifts, iterates, strict=True):
            iterate[:] = x
            product(step_matrix, x, step)
            subtract(step, shift, step)
            if momentum:
                velocity *= momentum
                velocity += step
                subtract(x, velocity, x)
            else:
                subtract(x, step, x)


# The task without training (``train.mode = "none"``), which emulates only the network.
#
# In place of its model, every node holds a short random vector with the same number of fragments. Algorithms
# exchange these fragments like those of a model. On the emulated network and in all byte counts, each
# fragment has the size of the model's fragment. An algorithm that may send anything other than models and
# their fragments gets vectors as long as the model, and its messages count with their actual size. Emulated
# time does not depend on the results of training, so the schedule and the traffic equal those of a job with
# training, without its data, memory and CPU time.

MIN_VECTOR_LENGTH = 64
"""The minimum length of a placeholder vector. Consensus distances then vary by about 10 % between seeds."""
_NEGLIGIBLE_GRADIENT = 1e-12
"""The size of a gradient that must not move a placeholder vector. It is not 0, so it can be normalized."""


@dataclass(frozen=True, kw_only=True)
class Untrained:
    """The task of a run without training, in which nodes exchange random vectors instead of models.

    It needs no dataset.

    Args:
        model: the description of the real model, which a run with training would use.
        n: the number of nodes.
        fragmenter: splits the model into fragments.
        seeds: the job's random streams. Node i draws its standard normal vector from ``seeds.rng("vector",
            i)``.
        full: whether the vectors are as long as the real model and are divided into the same tensors. This is
            needed if a message may hold any subset of the parameters. Otherwise, short vectors are used.
        drift: the standard deviation of the noise that is added to every entry in place of training, for
            algorithms that need nonzero updates.
        personal_size: the number of further entries of a full vector, which stay on the node.
    """

    model: Outline
    n: int
    fragmenter: Fragmenter
    seeds: Seeds
    full: bool = False
    drift: float = 0.0
    personal_size: int = 0

    metric: ClassVar[Metric] = Metric("distance", higher_is_better=False)
    """The Euclidean distance between a vector and the mean of all nodes' initial vectors."""

    def check(self) -> None:
        """Do nothing, because this task needs no files."""

    def shapes(self) -> Shapes:
        """Return the tensor shapes of the real model, which this task replaces by a random vector."""
        return self.model.shapes

    def load(self) -> LoadedUntrained:
        """Draw a random vector for every node, which the node uses in place of a real model.

        Raises:
            ConfigError: the real model cannot be split into the configured fragments.
        """
        model_sizes, value_bytes = tuple(prod(shape) for _, shape in self.shapes()), self.model.value_bytes
        count = self.fragmenter.count
        length = ceil(MIN_VECTOR_LENGTH / count)
        # With a single tensor, maps that split each tensor give fragments of equal size. The per_layer map
        # assigns whole tensors, so it needs one tensor per fragment.
        short_sizes = (length,) * count if self.fragmenter.map == "per_layer" else (count * length,)
        sizes = model_sizes if self.full else short_sizes
        vectors = np.stack(
            [
                self.seeds.rng("vector", node).standard_normal(sum(sizes)).astype(np.float32)
                for node in range(self.n)
            ]
        )
        if self.full:
            vectors = np.pad(vectors, ((0, 0), (0, self.personal_size)))
            return LoadedUntrained(vectors, sizes, None, value_bytes * sum(sizes), self.drift)
        fragments = self.fragmenter.split(model_sizes)
        fragment_bytes = [value_bytes * fragments.indices(k).size for k in range(len(fragments))]
        return LoadedUntrained(vectors, sizes, fragment_bytes, value_bytes * size_of(self.shapes()))


class LoadedUntrained(TaskOperations):
    """Holds the random vectors that nodes exchange instead of models in a run without training.

    This class implements ``LoadedTask``, and has no samples.

    Args:
        vectors: each node's initial vector as float32, shape (nodes, entries).
        sizes: the sizes of the tensors that make up a vector.
        fragment_bytes: the payload size of each fragment of the real model, or None if the vectors are as
            long as the real model.
        model_bytes: the payload size of the whole real model.
        drift: the standard deviation of the noise that is added to every entry in place of training.
    """

    def __init__(
        self,
        vectors: FloatArray,
        sizes: tuple[int, ...],
        fragment_bytes: list[int] | None,
        model_bytes: int,
        drift: float = 0.0,
    ) -> None:
        self.sizes = sizes
        self.vectors = vectors
        self._entries = sum(sizes)
        self._fragment_bytes = fragment_bytes
        self._model_bytes = model_bytes
        self._drift = drift
        self._mean: NDArray[np.float64] = vectors.mean(axis=0, dtype=np.float64)

    @property
    def examples(self) -> Examples:
        """The description of an empty training set."""
        return Examples(count=0)

    @property
    def placeholders(self) -> LoadedUntrained:
        """This object itself, because it holds the random vectors that replace the nodes' models."""
        return self

    def payload_bytes(self, message: Message) -> int:
        """Return the payload size that ``message`` would have if it carried values of the real model.

        In a run without training, nodes send random placeholder vectors, which may be much shorter than the
        model. The emulated network must still count the model's size.
        """
        if self._fragment_bytes is None:
            return message.weight(self._model_bytes // self._entries)
        if message.values.size == self._entries:
            return self._model_bytes
        return self._fragment_bytes[message.fragment]

    def initial(self, seed: int) -> FloatArray:
        """Return a standard normal vector in place of an initial model.

        Nodes do not start from this vector. Each node starts from its own row of ``self.vectors``.
        """
        return Seeds(seed).rng("vector").standard_normal(self._entries).astype(np.float32)

    def learner(self, shard: IntArray, sgd: Sgd, sizes: Collection[int] = ()) -> UntrainedLearner:
        """Return a stand-in for a node's training, which holds a random vector instead of a model."""
        return UntrainedLearner(self._entries, self._drift, self.vectors.shape[1] - self._entries)

    def rows(self, split: Split) -> int:
        """Return 0, because this task has no samples."""
        return 0

    def local_rows(self, split: Split, shard: IntArray) -> IntArray:
        """Return an empty array, because this task has no samples."""
        return np.empty(0, dtype=np.int64)

    def evaluate(self, x: FloatArray, split: Split, rows: IntArray | None = None) -> Scores:
        """Return the Euclidean distance from ``x`` to the mean of all nodes' initial vectors.

        A run without training has no real loss, so the result has this value as both ``distance`` and
        ``loss``.
        """
        distance = float(np.sqrt(np.square(x - self._mean).sum()))
        return {"loss": distance, "distance": distance}


class UntrainedLearner:
    """Stands in for a node's training in a run without training. It holds a vector instead of a model.

    Args:
        entries: the length of the vector.
        drift: the standard deviation of the noise that each call of ``train`` adds to every entry. With 0,
            ``train`` leaves the vector unchanged.
        personal_size: the number of further entries, which stay on the node and get no noise.

    Attributes:
        try_loss: tries a loss function of the algorithm on the real task, if this node is to do so.
    """

    try_loss: Callable[[bytes], None] | None = None

    def __init__(self, entries: int, drift: float = 0.0, personal_size: int = 0) -> None:
        self.x = aligned_zeros(entries + personal_size)
        self._entries = entries
        self._drift = drift

    def state(self) -> dict[str, AnyArray]:
        """Return an empty dictionary, because there is no optimizer state."""
        return {}

    def restore(self, state: Mapping[str, AnyArray]) -> None:
        """Do nothing, because there is no optimizer state."""

    def train(self, steps: int, rng: np.random.Generator, poll: Poll | None = None) -> float:
        """Imitate training by adding Gaussian noise to the vector that stands in for the model.

        The standard deviation is the learner's ``drift``, which may be 0. The result is NaN, because there is
        no loss.
        """
        if self._drift:
            noise = rng.standard_normal(self._entries, dtype=np.float32)
            self.x[: self._entries] += np.float32(self._drift) * noise
        return nan

    def gradient(
        self, x: FloatArray, samples: IntArray, seed: int, poll: Poll | None = None
    ) -> tuple[float, FloatArray]:
        """Return NaN as the training loss, and Gaussian noise in place of a gradient."""
        noise = Seeds(seed).rng("gradient").standard_normal(x.size, dtype=np.float32)
        return nan, np.float32(self._drift or _NEGLIGIBLE_GRADIENT) * noise

    def loss(self, x: FloatArray, samples: IntArray, seed: int, poll: Poll | None = None) -> float:
        """Return the mean square of ``x`` in place of a loss, so that an algorithm can compare models."""
        return float(np.square(x, dtype=np.float64).mean())

    def skip(self, steps: int, rng: np.random.Generator) -> None:
        """Do nothing, because there are no batches."""

    def set_loss(self, call: bytes | None) -> None:
        """Try the algorithm's loss, which has no effect on the vector."""
        if call is not None and self.try_loss is not None:
            self.try_loss(call)


TASKS = {"quadratic": Quadratic}

"""MovieLens ratings predicted by matrix factorization, trained without autograd (algorithms.md 9.2, 9.4)."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal, NamedTuple

import numpy as np
from annotated_types import Ge, Gt, Lt

from decentral import AnyArray, FloatArray, IntArray, aligned_zeros
from decentral.compiler.cpu_support import unsupported_cpu_reason
from decentral.data.download import PublishedDataset
from decentral.data.examples import Examples
from decentral.data.storage import load_cached_arrays
from decentral.errors import ConfigError, OutOfRange
from decentral.seeding import Seeds
from decentral.training.factorization import FactorizationGradients
from decentral.training.interfaces import (
    Engine,
    Metric,
    PartlyExchanged,
    Poll,
    Scores,
    Sgd,
    Shapes,
    Split,
    size_of,
)

_USERS, _ITEMS = "users.weight", "items.weight"
_STEPS_PER_POLL = 128
"""The number of SGD steps between two calls of ``poll``. These steps take about a millisecond in total."""
_MAX_BATCHED_NODES = 64
"""The maximum number of nodes in one batched call. A batched step costs little more than one node's step."""

if TYPE_CHECKING:
    from decentral.training.codegen.matrix_factorization import CompiledFactorization


class Ratings(NamedTuple):
    """Ratings as three arrays of equal length: the user, the item and the value. IDs start at 0."""

    users: IntArray
    items: IntArray
    values: FloatArray

    def take(self, indices: IntArray) -> Ratings:
        """Return the ratings with the given ``indices``, in that order."""
        return Ratings(self.users[indices], self.items[indices], self.values[indices])


def _table_layout(shapes: Shapes) -> tuple[int, int, int]:
    """Find where the user vectors and the item vectors start in a matrix factorization model.

    The model is viewed as one table with a row for each user and a row for each item.

    Returns:
        The row of the first user, the row of the first item, and the length of a row.
    """
    (first, (rows, factors)), _ = shapes
    return (0, rows, factors) if first == _USERS else (rows, 0, factors)


def _find_rows(ratings: Ratings, shapes: Shapes) -> tuple[IntArray, IntArray]:
    """Return the rows of each rating's user and item in the model's table.

    Raises:
        OutOfRange: the model lacks a user or an item. The steps rely on this check, and have none.
    """
    for name, ids in ((_USERS, ratings.users), (_ITEMS, ratings.items)):
        count, _ = dict(shapes)[name]
        for extreme in (ids.min(initial=0), ids.max(initial=0)):
            if not 0 <= extreme < count:
                raise OutOfRange.for_index(int(extreme), count)
    users, items, _ = _table_layout(shapes)
    return users + ratings.users, items + ratings.items


class MatrixFactorization(FactorizationGradients):
    """A learner that trains one node's user and item vectors by SGD, using numpy.

    The loss is the batch mean of (u_i . v_j - r)^2. The gradient of a batch of size b touches at most 2 b
    rows of the model, so a step of plain SGD reads and writes only these rows. A row that occurs twice in a
    batch gets the sum of its gradients, as in a dense gradient. Momentum and weight decay change all
    parameters, so with either of them a step is dense and 10 to 100 times slower.

    Args:
        ratings: this node's training ratings.
        shapes: the shapes of the two factor matrices, in the model's order.
        sgd: the optimizer settings. The momentum buffer starts at zero and stays on this node.
    """

    def __init__(self, ratings: Ratings, shapes: Shapes, sgd: Sgd) -> None:
        _, _, factors = _table_layout(shapes)
        self.x = aligned_zeros(size_of(shapes))
        self._table = self.x.reshape(-1, factors)
        pairs = np.stack(_find_rows(ratings, shapes))
        super().__init__(pairs, np.ascontiguousarray(ratings.values), factors, sgd.batch)
        self._sgd = sgd
        self._velocity = np.zeros_like(self._table) if sgd.momentum or sgd.weight_decay else None
        self.lanes = (
            _MAX_BATCHED_NODES if self._velocity is None else 1
        )  # batching does not speed up dense steps

    def state(self) -> dict[str, AnyArray]:
        """Return a copy of the optimizer state: the momentum buffer, if there is one."""
        return {} if self._velocity is None else {"velocity": self._velocity.copy()}

    def restore(self, state: Mapping[str, AnyArray]) -> None:
        """Restore the momentum buffer from ``state``."""
        if self._velocity is not None:
            np.copyto(self._velocity, state["velocity"])

    def train(self, steps: int, rng: np.random.Generator, poll: Poll | None = None) -> float:
        """Run ``steps`` SGD steps in place and return the mean of the batches' MSE.

        If the model diverges, its values and the loss become inf or nan.
        """
        if self._velocity is None:
            return self.train_together([self], steps, [rng], poll)[0]
        indices, sizes = self._sampler.take(steps, rng)
        total = 0.0
        with np.errstate(over="ignore", invalid="ignore"):
            for batch in np.split(indices, np.cumsum(sizes)[:-1]):
                total += self._dense_step(self._pairs[:, batch], self._values[batch])
                if poll is not None:
                    poll()
        return total / steps

    def train_together(
        self,
        learners: Sequence[MatrixFactorization],
        steps: int,
        rngs: Sequence[np.random.Generator],
        poll: Poll | None = None,
    ) -> list[float]:
        """Train the models of several nodes at once with plain SGD, and return each node's mean loss.

        Each of the ``learners`` trains one node's model, and gets the same result as if it had trained alone.
        To need fewer numpy calls, the user and item vectors that the batches touch are copied into one table.
        The table's first row stays zero, and is used to pad incomplete batches.
        """
        size, learner_count = self._sgd.batch, len(learners)
        rows = np.zeros((steps, 2, learner_count, size), dtype=np.int64)
        targets = np.zeros((steps, learner_count, size), dtype=np.float32)
        sizes = np.empty((steps, learner_count, 1))
        touched, tables, length = [], [np.zeros_like(self._table[:1])], 1
        for position, (learner, rng) in enumerate(zip(learners, rngs, strict=True)):
            indices, batch_sizes = learner._sampler.take(steps, rng)
            sizes[:, position, 0] = batch_sizes
            in_batch = np.arange(size) < sizes[:, position]
            model_rows, inverse = np.unique(learner._pairs[:, indices], return_inverse=True)
            for side, table_rows in zip((0, 1), length + inverse.reshape(2, -1), strict=True):
                rows[:, side, position][in_batch] = table_rows
            targets[:, position][in_batch] = learner._values[indices]
            touched.append(model_rows)
            tables.append(learner._table[model_rows])
            length += len(model_rows)
        table = np.concatenate(tables)
        rates = np.broadcast_to((2.0 * self._sgd.lr / sizes).astype(np.float32), targets.shape)
        with np.errstate(over="ignore", invalid="ignore"):
            errors = _run_sparse_steps(
                table, rows.reshape(steps, -1), targets.reshape(steps, -1), rates, poll
            )
            squares = errors.reshape(targets.shape).astype(np.float64) ** 2
            step_losses = np.ascontiguousarray((squares.sum(axis=2) / sizes[:, :, 0]).T)
        ends = np.cumsum([1, *map(len, touched)])
        for learner, model_rows, start, end in zip(learners, touched, ends[:-1], ends[1:], strict=True):
            learner._table[model_rows] = table[start:end]
        return step_losses.mean(axis=1).tolist()  # type: ignore[no-any-return]

    def _dense_step(self, pairs: IntArray, targets: FloatArray) -> float:
        """Take one SGD step with momentum and weight decay, and return the batch's MSE.

        The momentum buffer follows the convention of ``torch.optim.SGD``.

        Args:
            pairs: the model's row indices for the users and for the items, shape (2, size).
            targets: the ratings, shape (size,).
        """
        table, velocity, sgd = self._table, self._velocity, self._sgd
        assert velocity is not None
        vectors = table[pairs]
        errors = _row_dots(vectors[0], vectors[1]) - targets
        gradient = table * np.float32(sgd.weight_decay)
        partial = vectors[::-1] * (np.float32(2.0 / len(targets)) * errors)[:, None]
        np.add.at(gradient, pairs, partial)
        velocity *= np.float32(sgd.momentum)
        velocity += gradient
        table -= np.float32(sgd.lr) * velocity
        return float(np.mean(errors.astype(np.float64) ** 2))


def _row_dots(rows: FloatArray, others: FloatArray) -> FloatArray:
    """Return the dot product of each pair of corresponding rows of two matrices.

    The result is bit-identical to ``np.vecdot``, which requires numpy 2.0.
    """
    return np.matmul(rows[:, None, :], others[:, :, None])[:, 0, 0]  # type: ignore[no-any-return]


def _run_sparse_steps(
    table: FloatArray, rows: IntArray, targets: FloatArray, rates: FloatArray, poll: Poll | None
) -> FloatArray:
    """Run steps of plain SGD on the rows of ``table``, in place.

    A step takes about 9 microseconds for one node's batch of 2, so the overhead of every numpy call matters.

    Args:
        table: the user and item vectors.
        rows: the indices into ``table`` for each step, users before items, shape (steps, 2 * count). A row
            that occurs several times in a step gets the sum of its updates.
        targets: the ratings, shape (steps, count).
        rates: for each rating, twice the learning rate divided by the size of its batch.
        poll: a function that is called about every millisecond.

    Returns:
        The prediction minus the rating before each step, shape (steps, count).
    """
    steps, count = targets.shape
    errors = np.empty_like(targets)
    order = np.argsort(rows, axis=1, kind="stable")
    ordered = np.take_along_axis(rows, order, axis=1)
    same = np.pad(ordered[:, 1:] == ordered[:, :-1], ((0, 0), (1, 1)))
    is_repeated = same[:, 1:] | same[:, :-1]
    repeats = np.split(order[is_repeated], np.cumsum(is_repeated.sum(axis=1))[:-1])
    old = np.empty((2 * count, table.shape[1]), dtype=np.float32)
    change = np.empty_like(old)
    vectors = old.reshape(2, count, -1)
    users, items = vectors[0][:, None, :], vectors[1][:, :, None]  # the same shapes as in ``_row_dots``
    partners, changes = vectors[::-1], change.reshape(2, count, -1)
    factor = np.empty((count, 1), dtype=np.float32)
    flat_factor = factor[:, 0]
    take, dot, multiply, subtract = table.take, np.matmul, np.multiply, np.subtract
    subtract_at = subtract.at
    products = errors[:, :, None, None]
    per_step = zip(rows, targets, rates.reshape(steps, -1), errors, products, repeats, strict=True)
    for number, (step_rows, target, rate, error, product, repeated) in enumerate(per_step):
        take(step_rows, 0, old, "clip")
        dot(users, items, product)
        subtract(error, target, error)
        multiply(error, rate, flat_factor)
        multiply(partners, factor, changes)
        if len(repeated):
            before, repeated_rows = old[repeated], step_rows[repeated]
            subtract(old, change, old)
            table[step_rows] = old
            table[repeated_rows] = before
            subtract_at(table, repeated_rows, change[repeated])
        else:
            subtract(old, change, old)
            table[step_rows] = old
        if poll is not None and number % _STEPS_PER_POLL == 0:
            poll()
    return errors


class _Release(NamedTuple):
    """One published version of MovieLens. Only users and items that occur in a rating are counted."""

    original: PublishedDataset
    users: int
    items: int
    scale: tuple[float, float]
    delimiter: str
    header_lines: int


_RELEASES = {
    "latest-small": _Release(
        PublishedDataset(
            name="movielens",
            url="https://files.grouplens.org/datasets/movielens/ml-latest-small.zip",
            folder="ml-latest-small",
            files={"ratings.csv": ("325a6f09399d1c45671f187505e1a100", 2_483_723)},
        ),
        users=610,
        items=9_724,
        scale=(0.5, 5.0),
        delimiter=",",
        header_lines=1,
    ),
    "100k": _Release(
        PublishedDataset(
            name="movielens --set version=100k",
            url="https://files.grouplens.org/datasets/movielens/ml-100k.zip",
            folder="ml-100k",
            files={"u.data": ("6e47046882bad158b0efbb84cd5cb987", 1_979_173)},
        ),
        users=943,
        items=1_682,
        scale=(1.0, 5.0),
        delimiter="\t",
        header_lines=0,
    ),
}


@dataclass(frozen=True, kw_only=True)
class MovieLens(PartlyExchanged):
    """MovieLens: predict movie ratings by matrix factorization.

    The predicted rating of user i for item j is the dot product u_i . v_j, without biases or a global mean.
    The dataset that the DivShare paper calls "MovieLens 100K", with 70,000 training samples, is
    ``latest-small`` (algorithms.md 9.4).

    Args:
        version: the version of the MovieLens dataset. ``latest-small`` has 610 users, 9,724 items and 100,836
            ratings. ``100k``, from 1998, has 943 users, 1,682 items and 100,000 ratings. decentral does not
            use the official train/test splits of ``100k``.
        factors: the number of latent factors in the matrix factorization, which is the length of each user
            vector and item vector.
        test_fraction: the fraction of each user's ratings that is held out for testing.
        data_seed: the random seed that selects the test ratings. The experiment's ``seeds`` do not change the
            test ratings.
        exchange: the names of the tensors that nodes exchange. With ``"items.weight"``, nodes exchange only
            the item vectors and keep the user vectors local.
    """

    version: Literal["latest-small", "100k"] = "latest-small"
    factors: Annotated[int, Ge(1)] = 20
    test_fraction: Annotated[float, Gt(0), Lt(1)] = 0.3
    data_seed: Annotated[int, Ge(0)] = 1

    metric: ClassVar[Metric] = Metric("rmse", higher_is_better=False)
    """The root mean squared error (algorithms.md 9.2)."""

    def check(self) -> None:
        """Raise ``DataError`` unless the ratings file exists and has its published size."""
        _RELEASES[self.version].original.find()

    def list_data_files(self) -> list[Path]:
        """Return the files of the dataset, which a run copies to the hosts that lack them."""
        original = _RELEASES[self.version].original
        return [original.find() / name for name in original.files]

    def parameters(self) -> Shapes:
        """Return the shapes of the user matrix and the item matrix.

        With ``latest-small`` and 20 factors, they have 206,680 parameters in total.
        """
        release = _RELEASES[self.version]
        return (
            (_USERS, (release.users, self.factors)),
            (_ITEMS, (release.items, self.factors)),
        )

    def fetch(self) -> Path:
        """Download the ratings into the data folder, unless they are already there."""
        return _RELEASES[self.version].original.fetch()

    def load(self) -> LoadedMovieLens:
        """Verify and load the ratings, and split them into a training set and a test set.

        The file is parsed only once per host.

        Raises:
            DataError: the file is missing or differs from the published one.
        """
        release = _RELEASES[self.version]
        folder = release.original.find(contents=True)
        arrays = load_cached_arrays(
            f"movielens-{self.version}-v1", lambda: _read_ratings(folder, release)._asdict()
        )
        ratings = Ratings(arrays["users"], arrays["items"], arrays["values"])
        train, test = self._split(ratings.users)
        splits: dict[Split, Ratings] = {"train": ratings.take(train), "test": ratings.take(test)}
        return LoadedMovieLens(splits, (*self.shapes(), *self.personal()), release.scale)

    def _split(self, users: IntArray) -> tuple[IntArray, IntArray]:
        """Return the sorted indices of the training ratings and of the test ratings."""
        shuffled = Seeds(self.data_seed).rng("data").permutation(len(users))
        by_user = shuffled[np.argsort(users[shuffled], kind="stable")]
        counts = np.bincount(users)
        held_out = np.minimum(np.rint(self.test_fraction * counts), counts - 1)
        rank = np.arange(len(users)) - np.repeat(np.cumsum(counts) - counts, counts)
        is_test = rank < np.repeat(held_out, counts)
        return np.sort(by_user[~is_test]), np.sort(by_user[is_test])


@dataclass(eq=False)
class LoadedMovieLens:
    """The MovieLens task with its training and test ratings in memory.

    Args:
        splits: the ratings of each split. Sample indices start at 0 in each split.
        shapes: the shapes of the two factor matrices, in the model's order.
        scale: the lowest and the highest possible rating.
    """

    splits: dict[Split, Ratings]
    shapes: Shapes
    scale: tuple[float, float]
    compiled: bool = True
    """Whether steps of plain SGD are compiled."""

    @property
    def examples(self) -> Examples:
        """The number of training ratings and the user of each, for partitioning the ratings among nodes."""
        train = self.splits["train"]
        return Examples(count=len(train.users), groups=train.users)

    def initial(self, seed: int) -> FloatArray:
        """Return the parameter vector of an initial model, with all values drawn from U(-0.05, 0.05)."""
        users, _, factors = _table_layout(self.shapes)
        x = aligned_zeros(size_of(self.shapes))
        x[:] = np.roll(Seeds(seed).rng("model").uniform(-0.05, 0.05, x.size), users * factors)
        return x

    def engine(self, sgd: Sgd, sizes: Collection[int]) -> Engine:
        """Choose whether to train with compiled machine code or with this task's numpy code.

        Compiled code is chosen if it is enabled and supports both this CPU and the optimizer settings
        ``sgd``.
        """
        if not self.compiled:
            return Engine("task")
        missing_support = (
            "momentum and weight decay for this task"
            if sgd.momentum or sgd.weight_decay
            else unsupported_cpu_reason()
        )
        return (
            Engine("compiled")
            if missing_support is None
            else Engine("task", f"the compiler does not support {missing_support}")
        )

    def learner(self, shard: IntArray, sgd: Sgd) -> CompiledFactorization | MatrixFactorization:
        """Return the object that trains a node's model on the ratings whose indices are in ``shard``."""
        ratings = self.splits["train"].take(shard)
        if not len(shard):
            raise ConfigError(
                "movielens: a node has no training ratings; use fewer nodes or another partition"
            )
        if self.engine(sgd, ()).name != "compiled":
            return MatrixFactorization(ratings, self.shapes, sgd)
        from decentral.training.codegen.matrix_factorization import (
            CompiledFactorization,
            compile_factorization_step,
        )

        _, _, factors = _table_layout(self.shapes)
        pairs = np.column_stack(_find_rows(ratings, self.shapes))
        shape = size_of(self.shapes) // factors, factors
        return CompiledFactorization(
            pairs, ratings.values, shape, sgd, compile_factorization_step(factors, sgd.batch)
        )

    def rows(self, split: Split) -> int:
        """Return the number of ratings in ``split``."""
        return len(self.splits[split].users)

    def local_rows(self, split: Split, shard: IntArray) -> IntArray:
        """Return the indices of the ratings in ``split`` that were made by one node's users.

        ``shard`` holds the indices of that node's training ratings, which determine its users. The DivShare
        paper evaluates each node on these ratings.
        """
        clients = np.unique(self.splits["train"].users[shard])
        return np.flatnonzero(np.isin(self.splits[split].users, clients))

    def losses(self, x: FloatArray, split: Split, rows: IntArray) -> FloatArray:
        """Return the squared error of each selected rating, as predicted by the parameter vector ``x``.

        ``rows`` holds the indices of the selected ratings within ``split``, such as the test set.
        """
        errors: FloatArray = self._predict_with_errors(x, self.splits[split].take(rows))[1] ** 2
        return errors

    def classes(self, split: Split) -> None:
        """Return None, because ratings have no classes."""

    def _predict_with_errors(self, x: FloatArray, ratings: Ratings) -> tuple[AnyArray, AnyArray]:
        """Return the predictions of model ``x`` for ``ratings``, and their errors (predicted - true)."""
        _, _, factors = _table_layout(self.shapes)
        users, items = _find_rows(ratings, self.shapes)
        table = x.reshape(-1, factors)
        predicted = _row_dots(table[users], table[items]).astype(np.float64)
        return predicted, predicted - ratings.values

    def evaluate(self, x: FloatArray, split: Split, rows: IntArray | None = None) -> Scores:
        """Return the error metrics of the model with the parameter vector ``x`` on the ratings of ``split``.

        * ``loss`` (the same as ``mse``), ``rmse`` and ``mae`` use the unclipped predictions.
        * ``rmse_clipped`` first clips the predictions to the rating scale. Training never clips them.
        * ``half_star_acc`` is the fraction of ratings that equal the clipped prediction rounded to half a
          star. DecentralizePy reports this metric as accuracy.

        All means are taken over individual ratings. The code of the DivShare paper averages over batches
        instead, which gives the same RMSE if all batches have the same size (algorithms.md 9.2). A diverged
        model gives inf or nan.

        Raises:
            ConfigError: there are no ratings to evaluate.
        """
        ratings = self.splits[split] if rows is None else self.splits[split].take(rows)
        if not len(ratings.users):
            raise ConfigError(
                f"movielens: there are no {split} samples to evaluate; raise data.test_fraction"
            )
        with np.errstate(over="ignore", invalid="ignore"):
            predicted, errors = self._predict_with_errors(x, ratings)
            mse = float(np.mean(errors**2))
            clipped = np.clip(predicted, *self.scale)
            return {
                "loss": mse,
                "mse": mse,
                "rmse": mse**0.5,
                "mae": float(np.mean(np.abs(errors))),
                "rmse_clipped": float(np.mean((clipped - ratings.values) ** 2)) ** 0.5,
                "half_star_acc": float(np.mean(np.rint(2 * clipped) / 2 == ratings.values)),
            }


def _read_ratings(folder: Path, release: _Release) -> Ratings:
    """Read all ratings in file order, renumbering users and items from 0 in the order of their IDs."""
    (file,) = release.original.files
    columns = np.loadtxt(
        folder / file, delimiter=release.delimiter, skiprows=release.header_lines, usecols=(0, 1, 2)
    )
    _, users = np.unique(columns[:, 0], return_inverse=True)
    _, items = np.unique(columns[:, 1], return_inverse=True)
    return Ratings(users, items, columns[:, 2].astype(np.float32))


TASKS = {"movielens": MovieLens}

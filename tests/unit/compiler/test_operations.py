"""Tests that compiled operations match torch for various shapes and batch sizes."""

from types import SimpleNamespace

import llvmlite.binding as llvm
import numpy as np
import pytest
import torch
from torch.nn import functional

from decentral.compiler.elementwise import identity
from decentral.compiler.loops import INTEGER
from decentral.compiler.machine_code import compile_program
from decentral.compiler.operations import LLVM_TYPES
from decentral.compiler.tensors import PerSample, UnsupportedError
from decentral.compiler.translation import Recording

BATCH_SIZE = 7


def strides(tensor):
    return tuple(tensor.stride())


def assert_matches_torch(folder, function, *tensors, unbatched=(), tolerance=2e-5, sizes=(BATCH_SIZE, 4, 1)):
    """Compile ``function`` and compare it with torch, for a full batch and for shorter ones.

    Each tensor in ``tensors`` has a batch dimension of size ``BATCH_SIZE``, unless its index is in
    ``unbatched``. Return the bytes of all results.
    """

    def take_batch(count):
        return [each if number in unbatched else each[:count] for number, each in enumerate(tensors)]

    recording = Recording(function, take_batch)
    expected = function(*tensors)
    arrays = [*tensors, *(torch.empty(each.shape) for each in expected), *recording.constants]

    def write(program):
        inputs = [
            program.external(
                number,
                tuple(each.shape) if number in unbatched else (PerSample(1), *each.shape[1:]),
                strides(each),
                dtype=LLVM_TYPES[each.dtype],
            )
            for number, each in enumerate(tensors)
        ]
        constants = [
            program.external(number, tuple(each.shape), strides(each))
            for number, each in enumerate(recording.constants, len(arrays) - len(recording.constants))
        ]
        for number, actual in enumerate(recording.emit(program, inputs, constants), len(tensors)):
            program.map(
                identity, actual, into=program.external(number, actual.shape, strides(arrays[number]))
            )

    moves = [0] * len(arrays)
    code = compile_program(
        f"{recording} {write}", write, max_batch_size=BATCH_SIZE, advances=moves, folder=folder
    )
    results = []
    for count in sizes:
        code(np.array([count]), *(each.numpy() for each in arrays))
        for actual, reference in zip(arrays[len(tensors) :], function(*take_batch(count)), strict=False):
            part = actual[: len(reference)] if reference.ndim and reference.shape != actual.shape else actual
            torch.testing.assert_close(part, reference, rtol=tolerance, atol=tolerance)
            results.append(part.numpy().tobytes())
    return results


def add_gradients(function):
    """Wrap ``function`` to return its result and the gradients for all floating-point inputs.

    The gradients are those of the sum of the squared result.
    """

    def forward_and_backward(*tensors):
        tensors = [each.detach().requires_grad_(each.is_floating_point()) for each in tensors]
        result = function(*tensors)
        total = (result * result).sum()
        return [
            result.detach(),
            *torch.autograd.grad(total, [each for each in tensors if each.requires_grad]),
        ]

    return forward_and_backward


def random_sizes(seed, *ranges):
    """Return a random size from each inclusive range. The sizes depend on ``seed``."""
    rng = np.random.default_rng(seed)
    return [int(rng.integers(low, high + 1)) for low, high in ranges]


def normal(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(len(shape) + sum(shape)))


SEEDS = pytest.mark.parametrize("seed", range(3))

ELEMENTWISE = {
    "relu": torch.relu,
    "tanh": torch.tanh,
    "sigmoid": torch.sigmoid,
    "exp": torch.exp,
    "square": torch.square,
    "leaky mean": lambda x: x * 0.1 + x.mean(),
    "mean of rows": lambda x: (x - 1).mean(0) / 2,
    "sum along": lambda x: -x.sum(1),
    "absolute": lambda x: x.abs().sum(),
    "log": lambda x: (x.square() + 0.1).log(),
    "root": lambda x: (x.square() + 0.1).sqrt(),
    "cube": lambda x: x.pow(3) - x,
    "log_softmax": lambda x: functional.log_softmax(x, 1),
    "in place": lambda x: (x * 2).mul_(3).relu_(),
    "expanded": lambda x: x.sum(1, keepdim=True).expand(-1, 3) * 2,
    "leaky": functional.leaky_relu,
    "silu": functional.silu,
    "where": lambda x: torch.where(x > 0.5, x, x * x).masked_fill(x < -1, 2.0),
    "clamped": lambda x: x.clamp_min(0.3) + (x <= 1) * x,
    "full slice": lambda x: torch.ops.aten.slice.Tensor(x * 2, 0, 0, 2**63 - 1)[:, 0],  # torch 2.3 to 2.8
    "transposed": lambda x: x.t().contiguous().t() + 1,
}


@pytest.mark.slow_repeats
@SEEDS
@pytest.mark.parametrize("name", ELEMENTWISE)
def test_elementwise_operations_and_reductions(tmp_path, name, seed):
    (columns,) = random_sizes(seed, (1, 40))
    assert_matches_torch(tmp_path, add_gradients(ELEMENTWISE[name]), normal(BATCH_SIZE, columns) * 3)


@SEEDS
def test_linear(tmp_path, seed):
    inputs, outputs = random_sizes(seed, (1, 70), (1, 40))
    tensors = normal(BATCH_SIZE, inputs), normal(outputs, inputs), normal(outputs)
    assert_matches_torch(
        tmp_path, add_gradients(functional.linear), *tensors, unbatched=(1, 2), tolerance=1e-4
    )


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@SEEDS
@pytest.mark.parametrize(("stride", "padding", "dilation"), [(1, 0, 1), (1, 1, 1), (2, 1, 1), (1, 2, 2)])
def test_convolution(tmp_path, seed, stride, padding, dilation):
    inputs, outputs, kernel, height, width = random_sizes(seed, (1, 20), (1, 40), (1, 3), (5, 9), (5, 9))
    if padding > dilation * (kernel - 1):
        padding = 0

    def convolution(x, weight, bias):
        return functional.conv2d(x, weight, bias, stride, padding, dilation)

    tensors = (
        normal(BATCH_SIZE, inputs, height, width),
        normal(outputs, inputs, kernel, kernel),
        normal(outputs),
    )
    assert_matches_torch(tmp_path, add_gradients(convolution), *tensors, unbatched=(1, 2), tolerance=2e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("channels", "kernel", "stride", "padding", "dilation"),
    [(17, (3, 2), (2, 3), (1, 0), 1), (1, (1, 1), 2, 0, 1), (3, (4, 4), 4, 0, 1), (8, (2, 3), (1, 2), 3, 2)],
)
def test_strided_convolution(tmp_path, *, channels, kernel, stride, padding, dilation):
    def convolution(x, weight):
        return functional.conv2d(x, weight, None, stride, padding, dilation)

    tensors = normal(BATCH_SIZE, channels, 7, 10), normal(6, channels, *kernel)
    assert_matches_torch(tmp_path, add_gradients(convolution), *tensors, unbatched=(1,), tolerance=2e-4)


POOLING = {
    "max 2": lambda x: functional.max_pool2d(x, 2),
    "max 3 overlapping": lambda x: functional.max_pool2d(x, 3, 2, 1),
    "mean 2": lambda x: functional.avg_pool2d(x, 2),
    "mean 3 overlapping": lambda x: functional.avg_pool2d(x, 3, 2, 1),
    "all": lambda x: functional.adaptive_avg_pool2d(x, 1),
}


@pytest.mark.slow_repeats
@SEEDS
@pytest.mark.parametrize("name", POOLING)
def test_pooling(tmp_path, name, seed):
    channels, height, width = random_sizes(seed, (1, 20), (4, 9), (4, 9))
    assert_matches_torch(tmp_path, add_gradients(POOLING[name]), normal(BATCH_SIZE, channels, height, width))


@pytest.mark.slow_repeats
@SEEDS
@pytest.mark.parametrize("groups", [1, 2, 4])
def test_group_norm(tmp_path, seed, groups):
    width, height = random_sizes(seed, (1, 9), (2, 5))
    channels = groups * width

    def norm(x, weight, bias):
        return functional.group_norm(x, groups, weight, bias)

    tensors = normal(BATCH_SIZE, channels, height, 3), normal(channels), normal(channels)
    assert_matches_torch(tmp_path, add_gradients(norm), *tensors, unbatched=(1, 2), tolerance=1e-4)


@SEEDS
def test_layer_norm(tmp_path, seed):
    (features,) = random_sizes(seed, (2, 40))

    def norm(x, weight, bias):
        return functional.layer_norm(x, (features,), weight, bias)

    tensors = normal(BATCH_SIZE, features), normal(features), normal(features)
    assert_matches_torch(tmp_path, add_gradients(norm), *tensors, unbatched=(1, 2), tolerance=2e-4)


@pytest.mark.parametrize("shape", [(5, 3, 4), (18, 2, 2)])
@pytest.mark.parametrize("training", [True, False])
def test_batch_norm(tmp_path, shape, training):
    channels = shape[0]

    def norm(x, weight, bias, mean, variance):
        mean, variance = mean.clone(), variance.clone()
        return [functional.batch_norm(x, mean, variance, weight, bias, training), mean, variance]

    def with_gradients(x, weight, bias):
        return functional.batch_norm(x, None, None, weight, bias, training=True)

    tensors = normal(BATCH_SIZE, *shape), normal(channels), normal(channels)
    statistics = normal(channels), normal(channels).square() + 1
    assert_matches_torch(tmp_path, norm, *tensors, *statistics, unbatched=(1, 2, 3, 4), tolerance=1e-4)
    assert_matches_torch(tmp_path, add_gradients(with_gradients), *tensors, unbatched=(1, 2), tolerance=2e-4)


@pytest.mark.slow_repeats
@SEEDS
@pytest.mark.parametrize("weighed", [False, True])
def test_cross_entropy(tmp_path, seed, weighed):
    (classes,) = random_sizes(seed, (2, 40))
    weight = torch.linspace(1, 2, classes) if weighed else None

    def loss(x, targets):
        return functional.cross_entropy(x, targets, weight if weight is None else weight.clone())

    targets = torch.arange(BATCH_SIZE) % classes
    assert_matches_torch(tmp_path, add_gradients(loss), normal(BATCH_SIZE, classes) * 5, targets)


@SEEDS
def test_embedding(tmp_path, seed):
    rows, columns = random_sizes(seed, (2, 20), (1, 20))
    indices = torch.arange(3 * BATCH_SIZE).reshape(BATCH_SIZE, 3) % rows

    def embedding(indices, table):
        return functional.embedding(indices, table).sum(1)

    assert_matches_torch(tmp_path, add_gradients(embedding), indices, normal(rows, columns), unbatched=(1,))


def test_dropout(tmp_path):
    x = torch.ones(64, 50)

    def dropped(x):
        x = x.detach().requires_grad_()
        result = functional.dropout(x, 0.2) + functional.dropout(x, 0.7)
        return [result.detach(), *torch.autograd.grad(result.sum(), [x])]

    recording = Recording(dropped, lambda rows: [x[:rows]])
    assert recording.draws

    def write(program):
        source, *results = (program.external(number, (PerSample(1), 50), (50, 1)) for number in range(3))
        program.seed = program.external(3, (), (), dtype=INTEGER)
        for into, found in zip(results, recording.emit(program, [source], []), strict=True):
            program.map(identity, found, into=into)

    found = []
    code = compile_program("dropout", write, max_batch_size=64, advances=[0] * 4, folder=tmp_path)
    for seed in 1, 2, 1:
        result, gradient = np.empty((64, 50), np.float32), np.empty((64, 50), np.float32)
        code(np.array([64]), x.numpy(), result, gradient, np.array([seed]))
        np.testing.assert_array_equal(result, gradient)
        kept = np.isclose(result, 1 / 0.8) | np.isclose(result, 1 / 0.8 + 1 / 0.3)
        assert kept.mean() == pytest.approx(0.8, abs=0.03)
        assert (result > 3).mean() == pytest.approx(0.3, abs=0.03), (
            "the second dropout must use a different mask"
        )
        found.append(result.tobytes())
    assert found[0] == found[2] != found[1]


def test_extreme_values_match_torch(tmp_path):
    x = torch.tensor([[0.0, -0.0, 1e-40, -1e-40, 87.5, 88.8, -87.5, -103.0, -110.0, 300.0]])
    x = torch.cat(
        [x, torch.tensor([[float("inf"), -float("inf"), float("nan"), 1e30, -1e30, 1, 2, 3, 4, 5]])]
    )
    x = x.repeat(4, 1)[:BATCH_SIZE]

    def functions(x):
        return [torch.exp(x), torch.tanh(x), torch.sigmoid(x), torch.log(x), torch.relu(x)]

    recording = Recording(functions, lambda rows: [x[:rows]])
    outputs = [torch.empty_like(x) for _ in range(5)]

    def write(program):
        places = [program.external(number, (PerSample(1), 10), (10, 1)) for number in range(6)]
        for into, each in zip(places[1:], recording.emit(program, places[:1], []), strict=True):
            program.map(identity, each, into=into)

    code = compile_program("extreme", write, max_batch_size=BATCH_SIZE, advances=[0] * 6, folder=tmp_path)
    code(np.array([BATCH_SIZE]), x.numpy(), *(each.numpy() for each in outputs))
    for one, other in zip(outputs, functions(x), strict=True):
        torch.testing.assert_close(one, other, equal_nan=True)


@pytest.mark.slow
@pytest.mark.skipif(not llvm.get_host_cpu_features().get("avx2"), reason="this CPU cannot run AVX2 code")
def test_another_processor_gives_the_same_bits(tmp_path, monkeypatch):
    """LLVM generates different loops for another CPU, but the results must be bit-identical."""
    x, weight = normal(BATCH_SIZE, 9, 6, 6), normal(21, 9, 3, 3)

    def function(x, weight):
        output = functional.conv2d(x, weight, padding=1)
        output = functional.group_norm(output.tanh(), 3).flatten(1)
        return [functional.log_softmax(output, 1), output.exp().mean(1)]

    recording = Recording(function, lambda rows: [x[:rows], weight])

    def write(program):
        inputs = (
            program.external(0, (PerSample(1), 9, 6, 6), strides(x)),
            program.external(1, (21, 9, 3, 3), strides(weight)),
        )
        for number, output in enumerate(recording.emit(program, inputs, []), 2):
            shape = tuple(size for size in output.shape if isinstance(size, int))
            program.map(
                identity,
                output,
                into=program.external(number, output.shape, (*shape, 1)[: len(output.shape)]),
            )

    def results(folder):
        output = np.empty((BATCH_SIZE, 21 * 36), np.float32), np.empty(BATCH_SIZE, np.float32)
        code = compile_program("two", write, max_batch_size=BATCH_SIZE, advances=[0] * 4, folder=folder)
        code(np.array([BATCH_SIZE]), x.numpy(), weight.numpy(), *output)
        return [each.tobytes() for each in output]

    here = results(tmp_path / "here")
    monkeypatch.setattr(llvm, "get_host_cpu_name", lambda: "haswell")
    monkeypatch.setattr(llvm, "get_host_cpu_features", lambda: SimpleNamespace(flatten=lambda: "+avx2,+fma"))
    assert results(tmp_path / "there") == here


def test_unsupported_operations_are_refused(tmp_path):
    def random_scale(x):
        return [x * torch.rand(1)]

    def scale_by_batch_size(x):
        return [x * x.shape[0] ** 2]

    def unknown(x):
        return [torch.erfinv(x)]

    x = normal(BATCH_SIZE, 3)
    for function, message in (
        (random_scale, "differs between calls|rand"),
        (scale_by_batch_size, "batch size"),
        (unknown, "erfinv"),
    ):
        with pytest.raises(UnsupportedError, match=message):
            assert_matches_torch(tmp_path, function, x)


def test_integer_arithmetic_is_not_compiled(tmp_path):
    with pytest.raises(UnsupportedError):
        assert_matches_torch(
            tmp_path,
            lambda x, y: [x * y],
            normal(BATCH_SIZE, 3),
            torch.arange(3 * BATCH_SIZE).reshape(BATCH_SIZE, 3),
        )
    with pytest.raises(UnsupportedError):
        assert_matches_torch(
            tmp_path, lambda x: [(x * 2).float()], torch.arange(3 * BATCH_SIZE).reshape(BATCH_SIZE, 3)
        )
    with pytest.raises(UnsupportedError):
        assert_matches_torch(
            tmp_path,
            lambda x: [(x > 200) * 1.0],
            torch.arange(3 * BATCH_SIZE, dtype=torch.uint8).reshape(BATCH_SIZE, 3),
        )


def test_a_tensor_that_was_changed_in_place_is_refused(tmp_path):
    def modify_through_view(x):
        doubled = x * 2
        doubled[:, 0].zero_()
        return [doubled + 1]

    with pytest.raises(UnsupportedError):
        assert_matches_torch(tmp_path, modify_through_view, normal(BATCH_SIZE, 3))


def test_compiled_code_is_cached(tmp_path):
    def write(program):
        program.map(identity, 2.0, into=program.external(0, (PerSample(3),), (1,)))

    def wrong(program):
        raise AssertionError("the cached program was generated again")

    for writer in write, wrong:
        output = np.zeros(9, dtype=np.float32)
        compile_program("twos", writer, max_batch_size=3, advances=[PerSample(12)], folder=tmp_path)(
            np.array([2, 1]), output
        )
        assert output.tolist() == [2] * 9

"""The generated code can be compiled and linked on macOS and Windows."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from pathlib import Path

import llvmlite.binding as llvm
import numpy as np
import pytest
from torch import nn
from torch.nn import functional

from decentral.compiler import cpu_support, machine_code
from decentral.compiler.machine_code import CompiledProgram, compile_program
from decentral.training.codegen.module_step import compile_training_step
from decentral.training.flat_model import FlatModel
from decentral.training.interfaces import Sgd, TorchClass

MEMORY_FUNCTIONS = {"memcpy", "memmove", "memset"}
APPLE_FUNCTIONS = {f"_{name}" for name in (*MEMORY_FUNCTIONS, "bzero", "__bzero", "memset_pattern16")}
TARGETS = {
    # llvmlite's JIT uses ELF objects on Windows too. Every Windows process has __chkstk, from ntdll.
    "x86_64-pc-windows-msvc-elf": ("haswell", "batches", {*MEMORY_FUNCTIONS, "__chkstk"}),
    "x86_64-apple-darwin": ("haswell", "_batches", APPLE_FUNCTIONS),
    "arm64-apple-darwin": ("apple-m1", "_batches", APPLE_FUNCTIONS),
}
"""By target triple: a CPU, the symbol of the entry point, and the functions that the system provides."""

LARGE_FRAME = """
define void @batches(i64 %count, ptr %sizes, ptr %memory, ptr %array) {
  %frame = alloca [65536 x i8]
  call void @llvm.memset.p0.i64(ptr %frame, i8 7, i64 65536, i1 true)
  %size = load i64, ptr %sizes
  call void @llvm.memcpy.p0.p0.i64(ptr %array, ptr %frame, i64 %size, i1 true)
  ret void
}
"""
"""A program that calls the C library, and whose stack frame needs probing on Windows."""


def read_symbols(code: bytes) -> Iterator[tuple[str, bool]]:
    """Yield the name of each symbol in a 64-bit ELF or Mach-O object, and whether the object defines it."""

    def read_name(offset: int) -> str:
        return code[offset : code.index(0, offset)].decode()

    if code.startswith(b"\x7fELF"):
        start, count = struct.unpack_from("<Q12xH", code, 40)
        sections = [struct.unpack_from("<4xI16xQQI", code, start + 64 * index) for index in range(count)]
        ((_, offset, size, strings),) = (section for section in sections if section[0] == 2)  # SHT_SYMTAB
        for name, section in struct.iter_unpack("<I2xH16x", code[offset + 24 : offset + size]):
            yield read_name(sections[strings][1] + name), section != 0
        return
    position = 32
    while (command := struct.unpack_from("<6I", code, position))[0] != 2:  # LC_SYMTAB
        position += command[1]
    _, _, offset, count, strings, _ = command
    for name, kind in struct.iter_unpack("<IB11x", code[offset : offset + 16 * count]):
        yield read_name(strings + name), kind & 0x0E != 0


def cross_compile(text: str, triple: str) -> dict[str, bool]:
    """Compile the IR ``text`` as a process of the target ``triple`` would, and return the symbols."""
    llvm.initialize_all_targets()
    llvm.initialize_all_asmprinters()
    try:
        target = llvm.Target.from_triple(triple)
    except RuntimeError:
        pytest.skip(f"this build of LLVM cannot compile for {triple}")
    machine = target.create_target_machine(cpu=TARGETS[triple][0], opt=3, codemodel="large", jit=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(llvm, "get_process_triple", lambda: triple.removesuffix("-elf"))
        return dict(read_symbols(machine_code._compile_ir(text, machine)))


def build_network() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 4, 3, padding=1),
        nn.GroupNorm(2, 4),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(64, 40),
        nn.Tanh(),
        nn.Dropout(0.1),
        nn.Linear(40, 10),
    )


@pytest.fixture(scope="module")
def training_step() -> str:
    """The IR of a training step with convolution, normalization, dropout, clipping and Adam."""
    texts: list[str] = []
    shapes = tuple((name, tuple(each.shape)) for name, each in build_network().named_parameters())
    examples = np.ones((4, 1, 8, 8), dtype=np.float32), np.arange(4)
    sgd = Sgd(lr=0.1, batch=8, clip_norm=1.0, optimizer=TorchClass("Adam", {}))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("decentral.training.codegen.module_step.code_folder", lambda: None)
        patch.setattr(machine_code, "_compile_ir", lambda text, machine: texts.append(text) or b"")
        patch.setattr(machine_code, "CompiledProgram", lambda *arguments: None)
        model = FlatModel(build_network, shapes)
        compile_training_step(model, examples, sgd, functional.cross_entropy, lambda inputs: inputs)
    (text,) = texts
    return text


@pytest.mark.slow
@pytest.mark.parametrize("triple", TARGETS)
def test_a_training_step_needs_only_functions_that_the_system_has(training_step: str, triple: str) -> None:
    """In particular, it needs no mathematical function, whose results would differ between systems."""
    _, entry_point, provided = TARGETS[triple]
    symbols = cross_compile(training_step, triple)
    assert symbols[entry_point]
    assert {name for name, is_defined in symbols.items() if not is_defined} <= provided


def test_a_large_stack_frame_needs_a_probe_on_windows() -> None:
    symbols = cross_compile(LARGE_FRAME, "x86_64-pc-windows-msvc-elf")
    assert {name for name in symbols if not symbols[name]} == {"__chkstk", "memset", "memcpy"}


def test_this_system_links_the_stack_probe_and_the_memory_functions() -> None:
    machine, _ = machine_code._create_target_machine()
    result = np.zeros(6, dtype=np.uint8)
    CompiledProgram(machine_code._compile_ir(LARGE_FRAME, machine), 0, 1)(np.array([5]), result)
    assert result.tolist() == [7, 7, 7, 7, 7, 0]


def test_two_systems_do_not_share_cached_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    native = llvm.get_process_triple()
    architecture, _, system = native.split("-", 2)
    for triple in (native, f"{architecture}-ibm-{system}", native):
        monkeypatch.setattr(llvm, "get_process_triple", lambda triple=triple: triple)
        compile_program("empty", lambda program: None, max_batch_size=1, advances=[], folder=tmp_path)
    assert len([*tmp_path.iterdir()]) == 2


@pytest.fixture
def without_cpuinfo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cpu_support, "Path", lambda name: tmp_path / "missing")


@pytest.mark.usefixtures("without_cpuinfo")
@pytest.mark.parametrize(
    ("features", "is_supported"), [({"fma": True}, True), ({"fma": False}, False), ({}, True)]
)
def test_llvm_is_asked_for_fma(
    monkeypatch: pytest.MonkeyPatch, features: dict[str, bool], is_supported: bool
) -> None:
    monkeypatch.setattr(llvm, "get_host_cpu_features", lambda: features)
    assert (cpu_support.unsupported_cpu_reason.__wrapped__() is None) == is_supported


@pytest.mark.usefixtures("without_cpuinfo")
def test_a_system_that_forbids_executable_memory_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise OSError("cannot allocate\nexecutable memory")

    monkeypatch.setattr(llvm, "check_jit_execution", refuse)
    assert cpu_support.unsupported_cpu_reason.__wrapped__() == (
        "this machine, on which llvmlite fails (cannot allocate executable memory)"
    )

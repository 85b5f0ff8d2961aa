"""Check whether the CPU can run compiled code. On Linux, this avoids the slow import of LLVM."""

from __future__ import annotations

from functools import cache
from pathlib import Path

_NO_FMA = "a processor without fused multiply-add (FMA) instructions"


@cache
def unsupported_cpu_reason() -> str | None:
    """Return why the compiler does not support this CPU, or None if the CPU is supported.

    Compiled code needs fused multiply-add (FMA), which takes 20 times as long in software. Only some x86 CPUs
    lack the instruction, and some emulators of x86, such as Apple's Rosetta. On x86, Linux lists the CPU's
    features as ``flags``.
    """
    try:
        with Path("/proc/cpuinfo").open(encoding="utf-8", errors="replace") as lines:
            flags = next((line.split() for line in lines if line.startswith("flags")), None)
    except OSError:
        return _ask_llvm()
    return None if flags is None or "fma" in flags else _NO_FMA


def _ask_llvm() -> str | None:
    """Return why compiled code cannot run on this machine according to LLVM, or None if it can run."""
    try:
        import llvmlite.binding as llvm

        llvm.check_jit_execution()
    except OSError as error:  # LLVM's library cannot be loaded, or the system forbids executable memory
        return f"this machine, on which llvmlite fails ({' '.join(str(error).split())})"
    # LLVM lists no features of Apple's processors, and has no feature "fma" on ARM, which always has FMA.
    return None if llvm.get_host_cpu_features().get("fma", True) else _NO_FMA

"""Describe the CPU and libraries that determine floating-point rounding, and pin the CPU kernels."""

from __future__ import annotations

import platform
from collections.abc import Mapping
from functools import cache
from importlib.metadata import version
from pathlib import Path

from tests.regression.cases import Match

_AVX2_DISPATCH = {
    "ATEN_CPU_CAPABILITY": "avx2",
    "MKL_CBWR": "COMPATIBLE",  # The only setting that MKL also accepts on AMD CPUs.
    "ONEDNN_MAX_CPU_ISA": "AVX2",
    "NPY_DISABLE_CPU_FEATURES": "X86_V4 AVX512_ICL AVX512_SPR",
    "OPENBLAS_CORETYPE": "Haswell",
}
_CPU_KEYS = ("vendor_id", "cpu family", "model", "stepping", "model name", "cache size", "CPU part")


@cache
def _read_cpuinfo() -> dict[str, str]:
    """Return the properties of the first CPU. Only Linux lists them, so the result is empty elsewhere."""
    path = Path("/proc/cpuinfo")
    first = path.read_text(encoding="utf-8").partition("\n\n")[0] if path.exists() else ""
    return {
        key.strip(): value.strip() for key, _, value in (line.partition(":") for line in first.split("\n"))
    }


def has_avx512() -> bool:
    """Return whether torch and numpy use AVX-512 kernels on this CPU, unless they are pinned."""
    return {"avx512f", "avx512bw", "avx512dq", "avx512vl"} <= {*_read_cpuinfo().get("flags", "").split()}


def pin_dispatch() -> dict[str, str]:
    """Return environment variables that limit torch and numpy to AVX2 kernels, or none without AVX2."""
    return _AVX2_DISPATCH if {"avx2", "fma"} <= {*_read_cpuinfo().get("flags", "").split()} else {}


def describe_platform() -> dict[str, str]:
    """Return the platform of processes that run with ``pin_dispatch()``."""
    cpu = _read_cpuinfo()
    libraries = [f"{name} {version(name)}" for name in ("torch", "numpy")]
    return {
        "libraries": ", ".join([*libraries, platform.machine(), "AVX2" if pin_dispatch() else "not pinned"]),
        "cpu": ", ".join(f"{key} {cpu[key]}" for key in _CPU_KEYS if key in cpu),
    }


def match_platform(stored: Mapping[str, str], current: Mapping[str, str]) -> Match:
    """Return how much two platforms have in common."""
    if stored["libraries"] != current["libraries"]:
        return Match.ANY
    if stored["cpu"] == current["cpu"]:
        return Match.CPU
    return Match.LIBRARIES if current["libraries"].endswith("AVX2") else Match.ANY

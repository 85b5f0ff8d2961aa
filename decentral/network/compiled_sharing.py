"""Update the rates of all transfers with machine code, once a process has enough work to gain from it.

Loading LLVM takes longer than a small job spends on its rates. So each process starts with NumPy, and
switches to machine code when NumPy has used about as much time as the loading takes. Both give bit-identical
results, so the moment of the switch has no effect on a job.
"""

from __future__ import annotations

from collections.abc import Callable
from ctypes import c_void_p
from functools import cache
from operator import is_
from typing import ClassVar

import numpy as np

from decentral import AnyArray

WORK_BEFORE_COMPILING = 200_000
"""How much work a process does with NumPy. One update counts as its number of flows plus ``UPDATE_WORK``."""
UPDATE_WORK = 200
"""The fixed cost of one update with NumPy, as a number of flows that cost the same time."""


@cache
def load_code(*, proportional: bool) -> tuple[Callable[..., None], int] | None:
    """Return the compiled ``RateUpdate`` and its number of scratch arrays, or None if it cannot run here."""
    from decentral.data.storage import code_folder

    try:
        from decentral.compiler.machine_code import compile_function
        from decentral.network.sharing_code import RateUpdate

        function = RateUpdate(proportional=proportional)
        return compile_function(function, code_folder()), function.scratch_arrays
    except OSError:  # LLVM's library cannot be loaded, or the system forbids executable memory
        return None


class CompiledSharing:
    """Calls the machine code for one ``NetworkWideSharing``. It holds nothing that a checkpoint needs.

    Args:
        proportional: whether the rates are proportionally fair. Otherwise, they are max-min fair.
    """

    work_in_process: ClassVar[int] = 0

    def __init__(self, *, proportional: bool) -> None:
        self._proportional = proportional
        self._arrays: tuple[AnyArray, ...] = ()
        self._call: Callable[[int, int], None] | None = None

    def update_rates(self, now_ns: int, count: int, *arrays: AnyArray) -> bool:
        """Recompute the rates and end times of the first ``count`` flows in place, if machine code is used.

        Args:
            now_ns: the time from which the new rates apply.
            count: the number of flows.
            arrays: the integer array and the float array of the flows, followed by the link owner, the uplink
                and the downlink of each node. The last three must not be changed in place between calls.

        Returns:
            Whether the rates were updated. If not, the caller must update them with NumPy.
        """
        if self._call is None or not all(map(is_, arrays, self._arrays)):
            if CompiledSharing.work_in_process < WORK_BEFORE_COMPILING:
                CompiledSharing.work_in_process += count + UPDATE_WORK
                return False
            if (code := load_code(proportional=self._proportional)) is None:
                return False
            self._arrays, self._call = arrays, _bind(*code, *arrays)
        self._call(now_ns, count)
        return True


def _bind(
    code: Callable[..., None], scratch_arrays: int, integers: AnyArray, floats: AnyArray, *nodes: AnyArray
) -> Callable[[int, int], None]:
    """Return a function of the time and the number of flows that runs ``code`` on the given arrays."""
    assert integers.flags.c_contiguous
    assert floats.flags.c_contiguous
    owner, uplink, downlink = nodes
    n = owner.size
    arrays = [
        *integers,
        *floats,
        np.ascontiguousarray(owner, np.int64),
        np.ascontiguousarray(uplink, np.float64),
        np.ascontiguousarray(downlink, np.float64),
        np.empty(scratch_arrays * (integers.shape[1] + n)),
    ]
    pointers = [array.ctypes.data_as(c_void_p) for array in arrays]  # Each pointer keeps its array alive.
    return lambda now_ns, count: code(now_ns, count, n, *pointers)

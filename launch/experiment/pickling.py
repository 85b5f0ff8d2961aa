"""Pickle a job's components, such as its task, to send them from the launcher to other processes.

Unpickling can run arbitrary code. It is safe here because the data always comes from the launcher, which
already decides what code these processes run.
"""

from __future__ import annotations

import io
import pickle
import zlib
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from decentral import AnyArray
from decentral.errors import ConfigError
from decentral.launch.experiment.registry import RECIPE_ATTRIBUTE, custom_class_names, import_custom_class
from decentral.network.model import without_repeats

copied_definitions: dict[tuple[str, str], Any] = {}
"""The classes and functions that this process has received with a script's objects, by module and name.

A setting such as a member of an enum must belong to the copy that the script's classes use.
"""


def serialize(value: object, files: Collection[str] = ()) -> bytes:
    """Pickle and compress ``value``, to send it to a process that may be on another host.

    ``files`` lists the file paths that may occur in ``value``. They are marked, so that ``deserialize`` can
    replace them with the paths on the receiving host.

    Raises:
        ConfigError: a custom component holds an object that cannot be pickled.
    """
    buffer = io.BytesIO()
    try:
        _PortablePickler(buffer, files).dump(value)
    except (pickle.PicklingError, TypeError, AttributeError) as error:
        advice = (
            "create the object that cannot be pickled on first use instead of in the constructor, or use "
            "--executor inline"
        )
        raise ConfigError(
            f"one of your classes cannot be pickled and sent to the node processes ({error}); {advice}"
        ) from error
    return zlib.compress(buffer.getbuffer(), level=1)


def deserialize(data: bytes, files: Mapping[str, str] | None = None) -> Any:
    """Restore an object from the result of ``serialize``.

    ``files`` maps file paths on the launcher's machine to the corresponding paths on this host.
    """
    return _PortableUnpickler(io.BytesIO(zlib.decompress(data)), files or {}).load()


class _PortablePickler(pickle.Pickler):
    """A pickler whose output can be loaded on another host.

    * The file paths in ``files`` are marked, so that the other host can substitute its own paths.
    * A user's class is stored as its name ``module:Class``, and an instance as its constructor arguments.
    * Arrays are stored as raw bytes, because NumPy's own pickle format differs between versions.
    * Paths are stored as text, because older Pythons cannot load a path that Python 3.13 has pickled.
    """

    def __init__(self, buffer: io.BytesIO, files: Collection[str]) -> None:
        super().__init__(buffer, protocol=5)
        self._files = files

    def persistent_id(self, value: Any) -> str | None:
        return value if type(value) is str and value in self._files else None

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, type) and value in custom_class_names:
            return import_custom_class, ("", custom_class_names[value])
        if type(value) in custom_class_names and (recipe_call := getattr(value, RECIPE_ATTRIBUTE, None)):
            recipe, arguments = recipe_call
            return recipe.build, (arguments,)
        if isinstance(value, Path) and type(value).__module__.startswith("pathlib"):
            return _rebuild_path, (str(value),)
        if type(value) is not np.ndarray or value.dtype.hasobject or value.dtype.names:
            return NotImplemented
        # A broadcast array repeats its values along axes with stride 0, so store those values only once.
        compact = without_repeats(value)
        if not compact.flags.c_contiguous:
            return NotImplemented
        return _rebuild_array, (compact.tobytes(), value.dtype.str, compact.shape, value.shape)


class _PortableUnpickler(pickle.Unpickler):
    """An unpickler that replaces the launcher's file paths with the paths on this host."""

    def __init__(self, data: io.BytesIO, files: Mapping[str, str]) -> None:
        super().__init__(data)
        self._files = files

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) in copied_definitions:
            return copied_definitions[module, name]
        return super().find_class(module, name)

    def persistent_load(self, path: Any) -> str:
        return self._files.get(path, path)


def _rebuild_path(text: str) -> Path:
    return Path(text)


def _rebuild_array(
    content: bytes, dtype: str, stored_shape: tuple[int, ...], shape: tuple[int, ...]
) -> AnyArray:
    """Rebuild an array from its raw bytes, and broadcast it from ``stored_shape`` to ``shape``."""
    compact = np.frombuffer(bytearray(content), dtype=dtype).reshape(stored_shape)
    return compact if stored_shape == shape else np.broadcast_to(compact, shape)

"""Encode and decode the control messages that processes send each other.

A control message is a named tuple. It is encoded with msgpack as its class name followed by its fields.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, Generic, TypeVar, get_args

import msgpack
from pydantic import TypeAdapter, ValidationError

from decentral.errors import WireError

MessageT = TypeVar("MessageT")


def encode(message: tuple[Any, ...], *prefix: int) -> bytes:
    """Encode the named tuple ``message`` as bytes that a ``Codec`` can decode.

    The bytes hold a msgpack list: the optional integers in ``prefix``, the message's class name, and its
    fields. If there is a prefix, the receiver must unpack the list, remove the prefix, and pass the rest to
    ``Codec.parse``.
    """
    packed: bytes = msgpack.packb((*prefix, type(message).__name__, *message), default=_to_builtin)
    return packed


def _to_builtin(value: Any) -> Any:
    """Convert a value that msgpack cannot encode: a NumPy scalar, a path or a dataclass."""
    if isinstance(value, Path):
        return str(value)
    return value.item() if hasattr(value, "item") else vars(value)


class Codec(Generic[MessageT]):
    """Decodes and validates control messages of the given types, and refuses all other input.

    Args:
        message_types: a named tuple class, or a union of several.
    """

    def __init__(self, message_types: Any) -> None:
        self._types = {
            message_type.__name__: message_type
            for message_type in get_args(message_types) or (message_types,)
        }
        self._validators: dict[str, Callable[[Any], Any]] = {}

    def __getstate__(self) -> dict[str, Any]:
        """Leave the validators out of a pickle. They are built again on first use."""
        return {**vars(self), "_validators": {}}

    def prepare(self) -> None:
        """Build the validators of all message types now, instead of on first use.

        Call this before forking many processes, so that they do not each repeat the work.
        """
        for name in self._types:
            self._build_validator(name)

    def _build_validator(self, name: str) -> None:
        if name not in self._validators:
            self._validators[name] = TypeAdapter(self._types[name]).validator.validate_python

    def decode(self, data: bytes) -> MessageT:
        """Decode ``data`` into a validated control message.

        Raises:
            WireError: with the reason ``malformed``, if the data is corrupt or the message type is unknown.
        """
        try:
            unpacked = msgpack.unpackb(data)
        except (ValueError, msgpack.UnpackException) as error:
            raise WireError("malformed", f"a control message cannot be decoded: {error!r}") from error
        return self.parse(unpacked)

    def parse(self, unpacked: Any) -> MessageT:
        """Build a validated control message from data that msgpack has already unpacked. See ``decode``."""
        try:
            name, *fields = unpacked
            if name not in self._validators:
                self._build_validator(name)
            message: MessageT = self._validators[name](fields)
        except ValidationError as error:
            first = error.errors(include_url=False)[0]
            location = ".".join(map(str, first["loc"]))
            raise WireError("malformed", f"{name}, field {location}: {first['msg']}") from error
        except (ValueError, TypeError, KeyError) as error:
            raise WireError(
                "malformed", f"this version of decentral does not know the control message {unpacked!r:.80}"
            ) from error
        return message

"""Format values as inline TOML, for experiment files and for messages."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path


def format_entries(table: Mapping[str, object]) -> list[str]:
    """Return ``key = value`` for each entry of ``table`` that is not None."""
    return [
        f"{_format_key(str(key))} = {format_toml(item)}" for key, item in table.items() if item is not None
    ]


def format_toml(value: object) -> str:
    """Return ``value`` as one line of TOML. A type that TOML lacks is formatted with ``str``."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(format_entries(value)) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(format_toml, value)) + "]"
    if isinstance(value, int | str | Path):
        return json.dumps(value, ensure_ascii=False, default=str)
    return str(value)


def _format_key(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else format_toml(key)

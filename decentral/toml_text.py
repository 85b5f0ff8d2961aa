"""Format values as inline TOML, for experiment files and for messages."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path


def format_entries(table: Mapping[str, object], padding: str = " ") -> list[str]:
    """Return ``key = value`` for each entry of ``table`` that is not None."""
    return [
        f"{_format_key(str(key))} = {format_toml(item, padding)}"
        for key, item in table.items()
        if item is not None
    ]


def format_toml(value: object, padding: str = " ") -> str:
    """Return ``value`` as one line of TOML, with ``padding`` inside the braces of each table."""
    if isinstance(value, Mapping):
        return "{" + padding + ", ".join(format_entries(value, padding)) + padding + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(format_toml(item, padding) for item in value) + "]"
    if isinstance(value, int | str | Path):
        return json.dumps(value, ensure_ascii=False, default=str)
    return str(value)


def _format_key(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else format_toml(key)

"""Damage files as a failing disk does."""

from __future__ import annotations

import random
from pathlib import Path

BLOCK_BYTES = 4096


def zero_random_block(path: Path, seed: int) -> None:
    """Overwrite a random block of the file with zeros. The block had other bytes before."""
    content = path.read_bytes()
    starts = range(0, len(content), BLOCK_BYTES)
    start = random.Random(seed).choice([each for each in starts if any(content[each : each + BLOCK_BYTES])])
    with path.open("r+b") as file:
        file.seek(start)
        file.write(bytes(min(BLOCK_BYTES, len(content) - start)))

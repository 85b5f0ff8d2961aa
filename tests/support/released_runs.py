"""Access to the run folders that the releases stored."""

from __future__ import annotations

import tarfile
from pathlib import Path

from tests.support.paths import ROOT


def unpack(release: str, folder: Path) -> Path:
    """Unpack the stored runs of ``release`` into ``folder``, and return ``folder``."""
    with tarfile.open(ROOT / "tests" / "released" / f"{release}.tar.xz") as archive:
        # Extraction filters need Python 3.11.4, and Debian 12 has Python 3.11.2.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
    return folder

"""A study full of distinctive names, and a search of every byte in its archive."""

from __future__ import annotations

import base64
import io
import re
import zipfile
from collections.abc import Iterable, Iterator
from pathlib import Path

USER = "quillfeather"
HOSTS = ("zebrafinch", "okapi-gpu", "narwhal7")
METHOD = """
from decentral.nodes.dpsgd import ALGORITHM

class Method(ALGORITHM):
    def run(self, node):
        import os, platform
        print(platform.node(), os.getcwd(), __file__)
        super().run(node)
"""
TUNED = """
name = "study"
nodes = 3
data = {{ name = "quadratic", validation = 0.2 }}
algorithm = "method:Method"
topology = {{ name = "edges", path = '{graph}' }}  # a "triangle"
train = {{ batch = 2, local_steps = 1 }}
run.max_rounds = 2
checkpoint.every = 1
sweep."train.lr" = [0.01, 0.05]
tune.seeds = [101]
"""


def write_tuned_study(folder: Path) -> Path:
    """Write a tuning with a custom algorithm and an input file into a home folder below ``folder``."""
    project = folder / "home" / USER / "project"
    project.mkdir(parents=True)
    (project / "method.py").write_text(METHOD)
    (project / "graph.edges").write_text("3\n0 1\n1 2\n2 0\n")
    (project / "study.toml").write_text(TUNED.format(graph=project / "graph.edges"))
    return project


def _unpack(name: str, content: bytes) -> Iterator[tuple[str, bytes]]:
    yield name, content
    if content.startswith(b"PK"):
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            for member in archive.namelist():
                yield from _unpack(f"{name}/{member}", archive.read(member))
    for embedded in re.findall(rb"base64,\s*([A-Za-z0-9+/=\s]+)", content):
        yield from _unpack(f"{name} (embedded)", base64.b64decode(embedded))


def search_archive(archive: Path, names: Iterable[object]) -> set[tuple[str, str]]:
    """Return each file in ``archive`` that has one of ``names``, with that name. Nested files count too."""
    files = list(_unpack(archive.name, archive.read_bytes()))
    assert len(files) > 10
    return {
        (file, name)
        for name in map(str, names)
        for file, content in files
        if name.lower().encode() in content.lower()
    }


def unpack_archive(archive: Path, folder: Path) -> Path:
    """Unpack ``archive`` into the new ``folder``, and return the run folder."""
    with zipfile.ZipFile(archive) as packed:
        packed.extractall(folder)
    (run,) = folder.iterdir()
    return run

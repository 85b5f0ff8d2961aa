"""The extract of a script, and the digests that check whether the extract has restored the values."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from decentral.errors import ConfigError
from decentral.launch.content_digest import digest_values
from decentral.launch.user_code import script_code

START = "CONFIG = {'scale': 1}\nclass Mine:\n    def run(self):\n        return CONFIG['scale']\n"


def extract(folder: Path, monkeypatch: pytest.MonkeyPatch, code: str) -> str:
    """Execute a script in which ``run()`` stands for ``decentral.run``, and return the last run's extract."""
    path = folder / "script.py"
    path.write_text(START + code)
    extracts = []

    def run(*_: object) -> int:
        script_code.record_script_line()
        extracts.append(script_code.extract_script({"Mine"})[1])
        return 3

    main = ModuleType("__main__")
    vars(main).update(__file__=str(path), run=run)
    monkeypatch.setitem(sys.modules, "__main__", main)
    monkeypatch.setattr(script_code, "_run_lines", [])
    exec(compile(path.read_text(), str(path), "exec"), vars(main))
    return extracts[-1]


@pytest.mark.parametrize(
    ("code", "scale"),
    [
        ("run()\nCONFIG['scale'] = 2", 1),
        ("CONFIG['scale'] = 2\nrun()", 2),
        ("for value in (2, 5):\n    CONFIG['scale'] = value\n    run()", 5),
        ("def main():\n    CONFIG.update(scale=4)\n    run()\nmain()", 4),
        ("first = run()\nCONFIG['scale'] = first\nrun()", 3),
    ],
)
def test_the_extract_restores_the_values_without_a_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str, scale: int
) -> None:
    variables: dict[str, Any] = {}
    exec(extract(tmp_path, monkeypatch, code), variables)
    assert variables["Mine"]().run() == scale


@pytest.mark.parametrize(
    "code", ["if True:\n    class Mine: pass\n    run()", "if True:\n    CONFIG['scale'] = len\n    run()"]
)
def test_a_script_without_an_extract_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str
) -> None:
    with pytest.raises(ConfigError, match="resume=True"):
        extract(tmp_path, monkeypatch, code)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, [True, True]),
        ({"folder": "/other"}, [True, True]),
        ({"name": "other"}, [True, False]),
        ({"pid": 2}, [True, False]),
        ({"started": 1.8e9}, [True, False]),
        ({"scale": 2}, [False, False]),
        ({"sizes": [1, 3]}, [False, False]),
    ],
)
@pytest.mark.linux
def test_only_the_second_digest_covers_bookkeeping(change: dict[str, Any], expected: list[bool]) -> None:
    def digest(values: dict[str, Any]) -> tuple[str, str]:
        return digest_values({"function": lambda: (values["scale"], values["started"])})

    values = {"scale": 1, "sizes": [1, 2], "name": "run", "folder": "/data", "pid": 1, "started": 1.7e9}
    assert [a == b for a, b in zip(digest(values), digest(values | change), strict=True)] == expected

"""Tests for the commands that are printed for the user to paste into a shell."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from decentral.shell import format_command, quote_argument
from decentral.system import Shell

AWKWARD_WORDS = [
    "a b",
    'name="x y"',
    "it's",
    "a&b|c",
    "$HOME",
    "1,2",
    "100%PATH%",
    "C:\\my runs\\",
    "",
    "-a.b",
]


@pytest.mark.parametrize("shell", ["cmd", "powershell", "pwsh"])
def test_ordinary_windows_command_has_no_quotes(shell: Shell) -> None:
    words = ["decentral", "resume", r"C:\Users\ada\runs\ring-20260101", "--no-report"]
    assert format_command(words, shell=shell) == " ".join(words)


@pytest.mark.parametrize(
    ("word", "in_cmd", "in_powershell", "in_pwsh"),
    [
        (r"C:\my runs\a", r'"C:\my runs\a"', r"'C:\my runs\a'", r"'C:\my runs\a'"),
        ("C:\\my runs\\", r'"C:\my runs\\"', r"'C:\my runs\\'", r"'C:\my runs\'"),
        ('name="a&b"', '"name=""a&b"""', r"""'name=\"a&b\"'""", """'name="a&b"'"""),
        ("it's", '"it\'s"', "'it''s'", "'it''s'"),
        ("a%PATH%", '"a"%"PATH"%', "'a%PATH%'", "'a%PATH%'"),
        ("1,2", '"1,2"', "'1,2'", "'1,2'"),
        ("", '""', "'\"\"'", "''"),
    ],
)
def test_words_are_quoted_for_each_windows_shell(
    word: str, in_cmd: str, in_powershell: str, in_pwsh: str
) -> None:
    quoted = [quote_argument(word, shell) for shell in ("cmd", "powershell", "pwsh")]
    assert quoted == [in_cmd, in_powershell, in_pwsh]


@pytest.mark.parametrize(
    ("shell", "expected"),
    [
        ("posix", "'my python' resume"),
        ("cmd", '"my python" resume'),
        ("powershell", "& 'my python' resume"),
    ],
)
def test_program_with_a_space(shell: Shell, expected: str) -> None:
    assert format_command(["my python", "resume"], shell) == expected


@pytest.mark.slow
def test_installed_shell_passes_the_words_unchanged() -> None:
    words = [sys.executable, "-S", "-c", "import json, sys; print(json.dumps(sys.argv[1:]))", *AWKWARD_WORDS]
    command = format_command(words, shell="cmd" if sys.platform == "win32" else "posix")
    output = subprocess.run(command, shell=True, capture_output=True, check=True).stdout  # noqa: S602
    assert json.loads(output) == AWKWARD_WORDS

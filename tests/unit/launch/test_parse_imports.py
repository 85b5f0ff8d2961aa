"""The imports of the user's files are parsed once, but an edit is never missed."""

import ast
import os
from unittest import mock

from decentral.launch.user_code.imports import parse_imports


def test_an_edit_that_keeps_the_size_and_the_time_is_noticed(tmp_path):
    file = tmp_path / "model.py"
    for name in ("one", "two", "one"):
        file.write_text(f"import {name}\n")
        os.utime(file, (1, 1))
        assert parse_imports(file) == {name}


def test_an_unchanged_file_is_not_parsed_again(tmp_path):
    file = tmp_path / "model.py"
    file.write_text("from layers import Block\n")
    parse_imports(file).clear()
    with mock.patch.object(ast, "parse") as parse:
        names = parse_imports(file)
    assert names == {"layers", "layers.Block"}
    parse.assert_not_called()

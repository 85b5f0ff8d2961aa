"""Write hosts files for emulated hosts, as a user would write them."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.lab.lab import Lab


def write_hosts(
    lab: Lab,
    path: Path,
    *,
    hosts: Sequence[int] = (),
    extra: Mapping[int, Mapping[str, Any]] | None = None,
    **defaults: Any,
) -> Path:
    """Write a hosts file that lists hosts of ``lab``, and return its path.

    Args:
        lab: a running lab.
        path: the file to write.
        hosts: the numbers of the hosts to list. The default is all hosts.
        extra: additional keys for individual hosts, by host number.
        **defaults: additional keys for all hosts (``folder``, ``ports``, ...). ``python`` defaults to the
            current interpreter. With ``python=None``, the hosts create their own environment. With
            ``share=None``, a run measures the hosts' speeds, which vary because the hosts share their cores.
    """
    lines = ["[defaults]"]
    usual = {"ssh_options": ["-F", str(lab.ssh_config)], "python": sys.executable, "share": 1}
    lines += _format_keys(usual | defaults)
    for i in hosts or range(1, lab.n + 1):
        keys = {"name": f"h{i}", "address": lab.network.address(i), **(extra or {}).get(i, {})}
        lines += ["", "[[host]]", *_format_keys(keys)]
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")
    return path


def _format_keys(table: Mapping[str, Any]) -> list[str]:
    # Strings, numbers, booleans and lists of them are written alike in JSON and TOML.
    return [f"{key} = {json.dumps(value)}" for key, value in table.items() if value is not None]

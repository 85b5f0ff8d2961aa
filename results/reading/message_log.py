"""Join the records of ``run.log_messages`` into a table with one row per message."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from decentral import NS_PER_S
from decentral.files.names import list_files
from decentral.messages import CONTROL_SLOTS, MERGE_ROUND, Role
from decentral.results.reading.log_file import iterate_message_events

_DTYPES: dict[str, Any] = {
    **dict.fromkeys(("seed", "sender", "receiver"), np.int64),
    "round": np.float64,
    "fragment": np.int64,
    "kind": object,
    "bytes": np.int64,
    "fate": object,
    **dict.fromkeys(("enqueued_s", "started_s", "arrived_s", "taken_s"), np.float64),
    "sequence": np.int64,
}
_KEY = ["sender", "sequence"]


def read_messages(jobs: Iterable[tuple[str, int, Path]], arms: Sequence[str]) -> pd.DataFrame:
    """Return the messages of ``jobs``, which are (arm, seed, folder). ``arms`` lists all arms in order."""
    tables = []
    for arm, seed, folder in jobs:
        if not (sent := _read_records(folder.glob("network.jsonl"))).empty:
            taken = _read_records([*list_files(folder / "nodes", "*.jsonl"), *folder.glob("server.jsonl")])
            tables.append(_join_records(sent, taken).assign(arm=arm, seed=seed))
    table = pd.concat(tables, ignore_index=True) if tables else pd.DataFrame()
    dtypes = {"arm": pd.CategoricalDtype(list(arms), ordered=True), **_DTYPES}
    return table.reindex(columns=list(dtypes)).astype(dtypes)


def _read_records(paths: Iterable[Path]) -> pd.DataFrame:
    """Return the records in the logs ``paths``, in the order of the files."""
    columns: dict[str, list[Any]] = {}
    for path in paths:
        for event in iterate_message_events(path):
            for name in event.keys() - {"event"}:
                columns.setdefault(name, []).extend(event[name])
    return pd.DataFrame(columns)


def _join_records(sent: pd.DataFrame, taken: pd.DataFrame) -> pd.DataFrame:
    """Return a job's messages, from the network's records ``sent`` and the receivers' records ``taken``."""
    table = sent.assign(buffer_ns=np.nan) if taken.empty else sent.merge(taken, how="left", on=_KEY)
    table = table.astype({"started_ns": np.float64, "arrived_ns": np.float64})
    # The network logs the arrivals in order, and marks each one that replaces its predecessor.
    replaceable = table[table["arrived_ns"].notna() & table["role"].isin((Role.LATEST, Role.PING))]
    is_replaced = replaceable.groupby(["sender", "receiver", "slot"])["replaces"].shift(-1) == 1
    table.loc[is_replaced.index[is_replaced], "fate"] = "replaced"
    kinds = {
        "request": table["role"] == Role.REQUEST,
        "answer": table["sequence"] < 0,
        "merge": table["tag"] >= MERGE_ROUND,
        "control": table["slot"] >= CONTROL_SLOTS,
    }
    table["kind"] = np.select(list(kinds.values()), list(kinds), "data")
    table["round"] = table["tag"].where(table["tag"].between(0, MERGE_ROUND - 1))
    table["fragment"] = (table["slot"] % CONTROL_SLOTS).mask(kinds["merge"], 0)
    # A request is answered as soon as it arrives.
    table["taken_ns"] = table["arrived_ns"] + table["buffer_ns"].mask(kinds["request"], 0)
    for name in ("enqueued", "started", "arrived", "taken"):
        table[f"{name}_s"] = table[f"{name}_ns"] / NS_PER_S
    return table.sort_values(["enqueued_ns", *_KEY])

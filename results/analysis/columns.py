"""Describe each result column once. Tables, summary.csv and the tests of significance follow this list."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from typing import Literal, TypeAlias

Group: TypeAlias = Literal["final", "extra", "leakage", "curve", "cost"]
Unit: TypeAlias = Literal["metric", "spread", "percent", "auc", "megabytes", "number", "count", "tenths"]


@dataclass(frozen=True)
class Column:
    """One result of a job.

    Attributes:
        name: the name in summary.csv and in data frames.
        title: the heading in tables. The unit of the metric is appended where it applies.
        group: the source of the result. ``extra`` results come from the final evaluation of only some jobs.
        unit: how values are formatted. ``metric`` is a value of the primary metric, and ``spread`` is a
            difference of such values. Only these two kinds of column are tested for a winner.
        terminal: the column's place if the terminal has no room for all columns, or None to never show it.
        over_nodes: whether the result is a statistic of the nodes' own evaluations.
        allows_divergence: whether that statistic is still valid if some nodes have diverged.
    """

    name: str
    title: str
    group: Group
    unit: Unit
    _: KW_ONLY
    terminal: int | None = None
    over_nodes: bool = False
    allows_divergence: bool = False

    @property
    def is_tested(self) -> bool:
        """Whether tables mark an arm that is significantly better than the others in this column."""
        return self.unit in ("metric", "spread")


COLUMNS = (
    Column("node_avg", "node_avg", "final", "metric", terminal=1, over_nodes=True),
    Column("avg_model", "avg_model", "final", "metric", terminal=5),
    Column("node_avg_all", "mean over all nodes", "extra", "metric"),
    Column("trained_avg", "after local steps", "extra", "metric", over_nodes=True),
    Column("backdoor", "backdoor success (%)", "extra", "percent", terminal=2, over_nodes=True),
    Column("membership", "membership inference (AUC)", "leakage", "auc", terminal=3),
    Column("membership_sure", "true positives at 1 % false positives (%)", "leakage", "percent"),
    Column("linked", "linkability (%)", "leakage", "percent", terminal=4),
    Column("node_avg_best", "best evaluation", "curve", "metric"),
    Column("node_avg_last10", "mean of the last ten", "curve", "metric"),
    Column("node_std", "node_std", "final", "spread", terminal=8, over_nodes=True),
    Column("consensus", "consensus distance", "final", "number", terminal=12),
    Column("best", "best node", "final", "metric", terminal=13, over_nodes=True, allows_divergence=True),
    Column("worst", "worst node", "final", "metric", terminal=14, over_nodes=True),
    Column("made_per_node", "enqueued (MB/node)", "cost", "megabytes"),
    Column("delivered_per_node", "delivered (MB/node)", "cost", "megabytes", terminal=7),
    Column("between_hosts_per_node", "delivered between hosts (MB/node)", "cost", "megabytes"),
    Column("bytes_per_node", "sent (MB/node)", "cost", "megabytes", terminal=6),
    Column("dropped_per_node", "dropped messages/node", "cost", "tenths"),
    Column("rounds", "rounds", "cost", "count", terminal=11),
    Column("time_s", "time (s)", "cost", "number", terminal=9),
    Column("wall_s", "wall-clock time (s)", "cost", "tenths", terminal=10),
)
TARGET_COLUMNS = ("time_to_target", "bytes_to_target", "time_ratio", "rounds_to_target")
"""The results that are known only within bounds, because the target is reached between two evaluations."""
NETWORK_COLUMNS = (
    "rounds",
    "time_s",
    "bytes_per_node",
    "dropped_per_node",
    "delivered_per_node",
    "consensus",
)
"""The main results of a run without training."""


def list_columns(*groups: Group) -> tuple[str, ...]:
    """Return the names of the columns in ``groups``, in the order of the tables."""
    return tuple(column.name for column in COLUMNS if column.group in groups)

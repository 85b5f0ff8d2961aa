"""Plot the computation and transfers of a few nodes in the first rounds, as in DivShare's Figure 3."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np
import numpy.typing as npt
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from decentral.errors import format_number
from decentral.results.analysis.quantities import time_label
from decentral.results.plots.style import add_patch_legend, assign_row_styles, new_figure
from decentral.results.reading.row_groups import RowGroups
from decentral.results.reading.run_data import JOB, NODE, Run

ROUNDS = 4
_COMPUTE, _WAIT, _ABORTED, _LOST, _MARK = "#555555", "#E2E2E2", "#D55E00", "#CC79A7", "#000000"
# Transfers are colored by the parity of the message's round, so that stale messages stand out.
_ROUND_COLORS = ("#0072B2", "#56B4E9")
_BOTTOM, _MIDDLE, _TOP = -0.40, 0.04, 0.36

Spans = npt.NDArray[np.float64]


def plot_timeline(run: Run) -> Figure | None:
    """Plot a timeline of when some nodes compute and send, with one panel per arm.

    The figure shows the nodes with the fastest and the slowest uplinks, for the first seed that has logged
    transfers. Each node has two rows of bars. The upper row shows computation and, in a lighter color,
    waiting for other nodes. The lower row shows the node's outgoing transfers. The result is None if all
    transfers were instantaneous.
    """
    all_transfers = run.network.transfers
    all_transfers = all_transfers[all_transfers["end_s"] > all_transfers["start_s"]]
    if all_transfers.empty:
        return None
    seeds = all_transfers.groupby("arm", observed=True, sort=True)["seed"].min()
    panels = [(arm, style, int(seeds[arm])) for arm, style in assign_row_styles(run).items() if arm in seeds]
    duration_s = _plotted_duration(run)
    end = min(duration_s, float(all_transfers["end_s"].max()))
    uplinks, logged_until_s = run.network.uplinks, {}
    if run.has_many_nodes:  # The log may have the transfers of only a few nodes, or only the earliest ones.
        uplinks = uplinks.merge(all_transfers[NODE].drop_duplicates(), on=NODE)
        logged_until_s = dict(run.network.transfers_until_s)
        if logged_until_s and np.isfinite(duration_s):
            end = duration_s
    max_nodes = 6 if len(panels) <= 2 else 4 if len(panels) <= 4 else 2
    uplinks_by_job = RowGroups(uplinks, JOB)
    chosen = [select_nodes(uplinks_by_job[arm, seed], max_nodes) for arm, _, seed in panels]
    height = 0.85 + sum(0.42 + 0.36 * len(nodes) for nodes in chosen)
    figure, all_axes = new_figure(len(panels), height, stacked=True)
    all_axes[0].set_xlim(0.0, end)  # The panels share this axis.
    rounds_by_node = RowGroups(run.rounds, NODE)
    transfers_by_node = RowGroups(all_transfers, NODE)
    has_drop_marks = False
    for axes, (arm, style, seed), nodes in zip(all_axes, panels, chosen, strict=True):
        for position, node in enumerate(reversed(nodes.index)):
            rounds = rounds_by_node[arm, seed, node]
            _draw_computation(axes, position, rounds, end)
            has_drop_marks |= _draw_drops(axes, position, rounds, end)
            _draw_transfers(axes, position, transfers_by_node[arm, seed, node], end)
            if (until_s := logged_until_s.get((arm, seed), end)) < end:
                _draw_unlogged(axes, position, until_s, end)
        axes.set_yticks(
            range(len(nodes)), [_format_node_label(node, nodes[node]) for node in reversed(nodes.index)]
        )
        axes.set_ylim(-0.55, len(nodes) - 0.4)
        axes.grid(visible=False, axis="y")
        # Without y, matplotlib measures all tick labels again whenever it places the title.
        axes.set_title(style.label, loc="left", y=1.0, fontsize=8.5, fontweight="bold", pad=3)
    all_axes[-1].set_xlabel(time_label(run))
    add_patch_legend(figure, _build_legend_handles(run, all_transfers, has_drop_marks), 3)
    return figure


def compute_windows(rounds: pd.DataFrame) -> tuple[Spans, Spans]:
    """Return two arrays of (start, end) times: when a node computed, and when it waited, in each round.

    Both arrays have shape (rounds, 2) and are in seconds. They are derived from three columns of ``rounds``.
    A round computes for ``train_s`` seconds, then waits for ``wait_s`` seconds, and ends at ``time_s``.
    """
    ends = rounds["time_s"].to_numpy(dtype=np.float64)
    trained = ends - rounds["wait_s"].fillna(0.0).to_numpy(dtype=np.float64)
    begins = trained - rounds["train_s"].to_numpy(dtype=np.float64)
    return np.column_stack([begins, trained]), np.column_stack([trained, ends])


def select_nodes(uplinks: pd.DataFrame, max_nodes: int) -> pd.Series[float]:
    """Select up to ``max_nodes`` nodes, half with the fastest and half with the slowest uplinks.

    Returns:
        The bandwidth in bit/s, indexed by node and sorted by decreasing bandwidth and then by node. An
            unlimited uplink has infinite bandwidth.
    """
    bandwidths = (
        uplinks.drop_duplicates("node").set_index("node")["rate_bps"].astype(np.float64).fillna(np.inf)
    )
    ordered = bandwidths.sort_index().sort_values(ascending=False, kind="stable")
    left_out = slice(max_nodes - max_nodes // 2, max(0, len(ordered) - max_nodes // 2))
    return ordered.drop(ordered.index[left_out])


def assign_lanes(spans: Spans) -> npt.NDArray[np.int64]:
    """Assign each (start, end) time span to a lane (a row of bars), so that no bars in a lane overlap.

    Each span gets the lowest free lane. ``spans`` must be sorted by start time.
    """
    free_at: list[float] = []
    assigned = []
    for begin, end in spans:
        lane = next((i for i, until in enumerate(free_at) if until <= begin), len(free_at))
        free_at[lane : lane + 1] = [end]
        assigned.append(lane)
    return np.array(assigned, dtype=np.int64)


def merge_spans(spans: Spans, gap: float) -> Spans:
    """Merge the spans that are at most ``gap`` apart. ``spans`` must be sorted by start time."""
    if not len(spans):
        return spans
    reach = np.maximum.accumulate(spans[:, 1])
    starts = np.flatnonzero(np.concatenate([[True], spans[1:, 0] > reach[:-1] + gap]))
    stops = np.concatenate([starts[1:], [len(spans)]]) - 1
    return np.column_stack([spans[starts, 0], reach[stops]])


def _plotted_duration(run: Run) -> float:
    """Return how many seconds the timeline figure covers, which is the duration of ``ROUNDS`` rounds.

    The duration is based on the configured compute time per round, if the network log records it. Otherwise,
    it is the time at which the nodes actually finished these rounds.
    """
    nominal = [
        value
        for header in run.network.headers.values()
        for value in header.get("compute_s") or []
        if value > 0
    ]
    if nominal:
        # Do not go further, because the log omits transfers that start later.
        return ROUNDS * float(np.median(nominal))
    ends = run.rounds.loc[run.rounds["round"] <= ROUNDS].groupby(JOB, observed=True)["time_s"].max()
    return float(ends.max()) if len(ends) else np.inf


def _format_node_label(node: int, bandwidth_bps: float) -> str:
    bandwidth = "unlimited" if np.isinf(bandwidth_bps) else f"{format_number(bandwidth_bps / 1e6)} Mbit/s"
    return f"node {node}\n{bandwidth}"


def _draw_computation(axes: Axes, position: int, rounds: pd.DataFrame, end: float) -> None:
    computed, waited = compute_windows(rounds)
    for spans, color in ((computed, _COMPUTE), (waited, _WAIT)):
        visible = spans[(spans[:, 1] > spans[:, 0]) & (spans[:, 0] < end)]
        _draw_bars(axes, visible, position + _MIDDLE + 0.02, _TOP - _MIDDLE - 0.02, color, edge="white")


def _draw_drops(axes: Axes, position: int, rounds: pd.DataFrame, end: float) -> bool:
    """Mark when and how many queued messages a node dropped, and return whether any mark was drawn."""
    ordered = rounds.sort_values("round")
    dropped = np.diff(ordered["dropped"].to_numpy(dtype=np.float64), prepend=0.0)
    ends = compute_windows(ordered)[0][:, 1]
    marked = False
    for time_s, count in zip(ends, dropped, strict=True):
        if count > 0 and time_s <= end:
            marked = True
            axes.plot(
                [time_s], [position + _TOP + 0.06], "v", color=_MARK, markersize=3.6, clip_on=False, zorder=5
            )
            axes.annotate(
                f"{count:.0f}",
                (time_s, position + _TOP + 0.06),
                xytext=(-4, 0),
                textcoords="offset points",
                ha="right",
                va="center",
                fontsize=6.3,
            )
    return marked


def _draw_transfers(axes: Axes, position: int, transfers: pd.DataFrame, end: float) -> None:
    ordered = transfers[transfers["start_s"] < end].sort_values(["start_s", "end_s"], kind="stable")
    if ordered.empty:
        return
    spans = ordered[["start_s", "end_s"]].to_numpy(dtype=np.float64)
    lane = assign_lanes(spans)
    height = (_MIDDLE - 0.02 - _BOTTOM) / (lane.max() + 1)
    # Merge bars that are too narrow to distinguish. The picture is the same, but the file is much smaller.
    narrow = float(np.median(spans[:, 1] - spans[:, 0])) < end / 250
    colors = np.array(
        [
            _transfer_color(outcome, tag)
            for outcome, tag in zip(ordered["outcome"], ordered["tag"], strict=True)
        ]
    )
    for number in np.unique(lane):
        for color in dict.fromkeys(colors):
            lane_spans = spans[(lane == number) & (colors == color)]
            bars = merge_spans(lane_spans, end / 1000) if narrow else lane_spans
            bottom = position + _MIDDLE - 0.02 - (number + 1) * height
            _draw_bars(axes, bars, bottom, height, str(color), edge="none" if narrow else "white")


def _draw_unlogged(axes: Axes, position: int, until_s: float, end: float) -> None:
    """Say in a node's row of transfers that the log has none after ``until_s``, so it does not look idle."""
    middle = position + (_BOTTOM + _MIDDLE) / 2
    axes.plot([until_s, end], [middle] * 2, color=_COMPUTE, linewidth=0.6, linestyle=":")
    box = {"facecolor": "white", "edgecolor": "none", "pad": 1.0}
    axes.text(end, middle, "not logged", ha="right", va="center", fontsize=6.5, color=_COMPUTE, bbox=box)


def _transfer_color(outcome: str, tag: float) -> str:
    if outcome == "aborted":
        return _ABORTED
    if outcome == "lost":
        return _LOST
    return _ROUND_COLORS[int(tag) % 2] if np.isfinite(tag) else _ROUND_COLORS[0]


def _draw_bars(axes: Axes, spans: Spans, bottom: float, height: float, color: str, *, edge: str) -> None:
    if len(spans):
        widths = np.column_stack([spans[:, 0], spans[:, 1] - spans[:, 0]])
        pairs: Sequence[tuple[float, float]] = [(float(x), float(width)) for x, width in widths]
        axes.broken_barh(pairs, (bottom, height), facecolors=color, edgecolor=edge, linewidth=0.35)


def _build_legend_handles(run: Run, transfers: pd.DataFrame, has_drop_marks: bool) -> list[Patch | Line2D]:
    outcomes: Iterable[str] = set(transfers["outcome"])
    handles: list[Patch | Line2D] = [Patch(facecolor=_COMPUTE, label="computing")]
    if (run.rounds["wait_s"] > 0).any():
        handles.append(Patch(facecolor=_WAIT, label="waiting"))
    names = ("transfer (even round)", "transfer (odd round)")
    handles += [Patch(facecolor=color, label=name) for color, name in zip(_ROUND_COLORS, names, strict=True)]
    handles += [Patch(facecolor=_ABORTED, label="transfer aborted")] if "aborted" in outcomes else []
    handles += [Patch(facecolor=_LOST, label="transfer lost")] if "lost" in outcomes else []
    if has_drop_marks:
        handles.append(
            Line2D([], [], linestyle="", marker="v", color=_MARK, markersize=4, label="messages dropped")
        )
    return handles

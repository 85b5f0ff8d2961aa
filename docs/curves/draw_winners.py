"""Draw the study in the folder winners, and print its tables: ``python docs/curves/draw_winners.py``."""

from __future__ import annotations

from pathlib import Path
from statistics import geometric_mean
from typing import NamedTuple

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from decentral.results.analysis.rankings import rank_times
from decentral.results.plots.style import GRAY, PALETTE, encode_figure, new_figure

FOLDER = Path(__file__).with_name("winners")
DATASETS = {
    "digits": ("Non-IID digits", "90 % accuracy"),
    "iid": ("IID digits", "90 % accuracy"),
    "movielens": ("MovieLens", "RMSE 1.25"),
}
SCENARIOS = {(1, 1): "Equal nodes", (1, 10): "Slow links", (4, 1): "Slow processors", (4, 10): "Both slow"}
ARMS = ("DivShare", "AD-PSGD", "SWIFT", "EL", "Mosaic")
PALE = 0.35


class Result(NamedTuple):
    """An algorithm's time and traffic until the target. Both are lower bounds if a seed missed the target."""

    time_s: float
    megabytes: float
    is_bound: bool
    is_unbeaten: bool

    def format_time(self) -> str:
        """Return the time with two decimals, or with one from 10 seconds on."""
        digits = 2 if self.time_s < 10 else 1
        return f"{'≥ ' if self.is_bound else ''}{self.time_s:.{digits}f}"


def read_results(name: str, scenario: tuple[int, int]) -> list[Result]:
    """Return the results of ``ARMS`` in one scenario of the stored study ``name``."""
    table = pd.read_csv(FOLDER / f"{name}.csv")
    cell = table.groupby(["compute.slow_factor", "network.straggler_factor"]).get_group(scenario)
    jobs = {arm: cell[cell["arm"] == arm] for arm in ARMS}
    times = {arm: jobs[arm][["below_target_s", "time_to_target"]].to_numpy() for arm in ARMS}
    standings = rank_times(times, {arm: arm for arm in ARMS})
    fastest_s = geometric_mean(times[standings[0].arm].flat)
    results = {}
    for each in standings:
        sent = jobs[each.arm][["below_bytes", "bytes"]].to_numpy()
        megabytes = np.where(np.isinf(sent), sent[:, :1], sent).mean() / 1e6
        results[each.arm] = Result(each.ratio * fastest_s, megabytes, each.is_bound, each.is_unbeaten)
    return [results[arm] for arm in ARMS]


def draw_bars(axes: Axes, results: list[Result], offset: float, alpha: float) -> None:
    """Draw a labeled bar for each algorithm."""
    times = [each.time_s for each in results]
    bars = axes.barh(np.arange(len(ARMS)) + offset, times, 0.42, color=PALETTE[: len(ARMS)], alpha=alpha)
    labels = axes.bar_label(bars, [each.format_time() for each in results], padding=2, fontsize=7)
    for label, result in zip(labels, results, strict=True):
        label.set_fontweight("bold" if result.is_unbeaten else "normal")


def draw_winners() -> Figure:
    """Draw a panel for each dataset and scenario."""
    figure, panels = new_figure(len(DATASETS) * len(SCENARIOS), 5.0, columns=len(SCENARIOS))
    figure.set_figwidth(8.4)
    rows = np.array(panels).reshape(len(DATASETS), len(SCENARIOS))
    for row, (name, (title, target)) in zip(rows, DATASETS.items(), strict=True):
        for axes, scenario in zip(row, SCENARIOS, strict=True):
            draw_bars(axes, read_results(name, scenario), -0.21, 1.0)
            draw_bars(axes, read_results(f"{name}-limited", scenario), 0.21, PALE)
        longest_s = max(axes.dataLim.x1 for axes in row)
        for axes in row:
            axes.set(xlim=(0, 1.25 * longest_s), ylim=(len(ARMS) - 0.5, -0.5), xticks=[], yticks=[])
            axes.spines["bottom"].set_visible(False)
            axes.grid(visible=False)
        row[0].set_yticks(range(len(ARMS)), ARMS)
        row[0].set_ylabel(f"{title}\nto {target}")
    for axes, title in zip(rows[0], SCENARIOS.values(), strict=True):
        axes.set_title(title, fontsize=10, loc="left")
    figure.suptitle("Emulated seconds to the target (shorter is better)", fontsize=11)
    handles = [
        Patch(color=GRAY, label="tuned for time"),
        Patch(color=GRAY, alpha=PALE, label="with a common limit on traffic"),
        Patch(visible=False, label="Bold: not shown to be slower than the fastest"),
    ]
    figure.legend(handles=handles, loc="outside lower center", ncols=3, frameon=False, fontsize=8.5)
    return figure


def print_table(suffix: str) -> None:
    """Print the times and the traffic of all datasets as a Markdown table."""
    print(f"\n| Dataset | Scenario | {' | '.join(ARMS)} |\n{'|---' * (2 + len(ARMS))}|")
    for name, (title, _) in DATASETS.items():
        for number, (scenario, description) in enumerate(SCENARIOS.items()):
            cells = ["" if number else title, description]
            for each in read_results(name + suffix, scenario):
                mark = "**" if each.is_unbeaten else ""
                cells.append(f"{mark}{each.format_time()}{mark} ({each.megabytes:.1f})")
            print(f"| {' | '.join(cells)} |")


if __name__ == "__main__":
    FOLDER.with_suffix(".svg").write_bytes(encode_figure(draw_winners(), "svg"))
    print_table("")
    print_table("-limited")

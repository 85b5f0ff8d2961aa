"""Draw the study in five-algorithms-queues, and print its table: ``python docs/curves/draw_queues.py``."""

from __future__ import annotations

import json
from pathlib import Path

import pandas as pd
from matplotlib.figure import Figure

from decentral.results.analysis.statistics import t_interval
from decentral.results.plots.style import GRAY, add_arm_legend, assign_styles, encode_figure, new_figure

FOLDER = Path(__file__).with_name("five-algorithms-queues")
ARMS = ("DivShare", "Mosaic", "AD-PSGD", "SWIFT", "EL")
TARGET_PERCENT = 60
LOWEST_PERCENT = 30
PANELS = {"time_s": "emulated time (s)", "megabytes": "sent per node (MB)"}
TITLES = (
    "Arm",
    "Time to 60 % (s)",
    "Sent until 60 % (MB per node)",
    "Final accuracy of the nodes (%)",
    "Final accuracy of the averaged model (%)",
    "Rounds",
    "Waiting (%)",
)


def read_finished_jobs() -> pd.DataFrame:
    """Return the evaluations of all finished jobs, with accuracies and waiting times in percent."""
    curves = []
    for index in sorted(FOLDER.glob("seed-*/sources.json")):
        for arm, source in json.loads(index.read_text(encoding="utf-8")).items():
            if source["finished"]:
                curve = pd.read_csv(index.with_name(source["file"]))
                waiting = (source["waiting_fast"] + source["waiting_slow"]) / 2  # Half of the nodes are slow.
                curves.append(curve.assign(arm=arm, seed=source["seed"], waiting=waiting))
    jobs = pd.concat(curves, ignore_index=True)
    jobs[["node_avg", "avg_model", "waiting"]] *= 100
    return jobs.assign(megabytes=jobs["total_bytes"] / 1e6)


def select_common_times(curves: pd.DataFrame) -> pd.DataFrame:
    """Keep the times at which all seeds were evaluated. A job may lack the evaluation at the time limit."""
    seeds = curves.groupby("time_s")["seed"].transform("nunique")
    return curves[seeds == curves["seed"].nunique()]


def draw_study(jobs: pd.DataFrame) -> Figure:
    """Draw each arm's mean accuracy over time and over traffic. A band spans the accuracies of the seeds."""
    styles = assign_styles(ARMS)
    figure, panels = new_figure(len(PANELS))
    figure.set_figwidth(7.2)
    panels[1].sharey(panels[0])
    for axes, (x, label) in zip(panels, PANELS.items(), strict=True):
        for arm, curves in jobs[~jobs["final"]].groupby("arm"):
            style = styles[str(arm)]
            points = select_common_times(curves).groupby("time_s")
            accuracies = points["node_avg"]
            xs = points[x].mean()
            axes.plot(xs, accuracies.mean(), color=style.color, marker=style.marker, markevery=6, ms=4)
            axes.fill_between(xs, accuracies.min(), accuracies.max(), color=style.color, alpha=0.15, lw=0)
        axes.axhline(TARGET_PERCENT, color=GRAY, linewidth=0.9, linestyle=":")
        axes.set_xlabel(label)
    panels[0].set_ylim(bottom=LOWEST_PERCENT)
    panels[0].set_ylabel("test accuracy of the nodes (%)")
    add_arm_legend(figure, list(styles.values()))
    return figure


def format_mean(values: pd.Series[float], digits: int) -> str:
    """Return the mean over the seeds, with its 95 % confidence interval."""
    mean, half_width = t_interval(values.tolist())
    return f"{mean:.{digits}f} ± {half_width:.{digits}f}"


def list_cells(evaluations: pd.DataFrame) -> list[str]:
    """Return the cells after the name for the arm with these ``evaluations``."""
    finals = evaluations[evaluations["final"]]
    curves = evaluations[~evaluations["final"]]
    at_target = curves[curves["node_avg"].round(6) >= TARGET_PERCENT].drop_duplicates("seed")
    if len(at_target) == len(finals):
        cells = [format_mean(at_target["time_s"], 0), format_mean(at_target["megabytes"], 0)]
    else:
        cells = [f"Reached by {len(at_target)} of {len(finals)} seeds", ""]
    cells += [format_mean(finals[name], 1) for name in ("node_avg", "avg_model")]
    return cells + [f"{finals[name].mean():.0f}" for name in ("round", "waiting")]


def print_table(jobs: pd.DataFrame) -> None:
    """Print the results of all arms as a Markdown table."""
    print(f"| {' | '.join(TITLES)} |\n{'|---' * len(TITLES)}|")
    for arm in ARMS:
        print(f"| {arm} | {' | '.join(list_cells(jobs[jobs['arm'] == arm]))} |")


if __name__ == "__main__":
    finished = read_finished_jobs()
    FOLDER.with_suffix(".svg").write_bytes(encode_figure(draw_study(finished), "svg"))
    print_table(finished)

"""Draw the figures of the full-length experiments from their CSV files: ``python docs/curves/draw.py``."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pandas as pd
from matplotlib.figure import Figure

from decentral.results.plots.style import GRAY, add_arm_legend, assign_styles, encode_figure, new_figure

CURVES = Path(__file__).parent
APPENDIX_B = CURVES / "study/appendix-b"
FIGURES = {
    APPENDIX_B: "divshare-appendix-b.svg",
    CURVES / "mosaic-fig8-non-iid": "mosaic-fig8-non-iid.svg",
    CURVES / "mosaic-degree-2": "mosaic-degree-2.svg",
}
"""The name of the figure for each folder of curves."""
OVER_ROUNDS = ("mosaic-fig8-non-iid", "mosaic-degree-2")
"""The experiments whose curves are drawn over rounds instead of over time."""
PANELS = {"node_avg": "mean over the nodes", "avg_model": "averaged model"}
TARGET_PERCENT = {APPENDIX_B: 60}


def read_sources(folder: Path) -> dict[str, dict[str, Any]]:
    """Return the entry of each arm in the folder's sources.json."""
    return dict(json.loads((folder / "sources.json").read_text(encoding="utf-8")))


def read_curves(folder: Path) -> dict[str, list[pd.DataFrame]]:
    """Return the curve of each seed of an experiment, by the arm's label, which marks unfinished arms."""
    curves: dict[str, list[pd.DataFrame]] = {}
    for index in sorted(folder.rglob("sources.json")):
        for arm, source in read_sources(index.parent).items():
            label = arm if source["finished"] else f"{arm} (partial)"
            curve = pd.read_csv(index.parent / source["file"]).query("not final")
            curves.setdefault(label, []).append(curve)
    return curves


def draw_experiment(folder: Path) -> Figure:
    """Draw the accuracy of the nodes and of the averaged model."""
    curves = read_curves(folder)
    styles = list(assign_styles(list(curves)).values())
    x, x_label = ("round", "round") if folder.name in OVER_ROUNDS else ("time_s", "emulated time (s)")
    figure, panels = new_figure(len(PANELS))
    panels[1].sharey(panels[0])
    for axes, (y, title) in zip(panels, PANELS.items(), strict=True):
        for seeds, style in zip(curves.values(), styles, strict=True):
            for curve in seeds:
                axes.plot(curve[x], 100 * curve[y], color=style.color, marker=style.marker, markevery=5, ms=4)
        if folder in TARGET_PERCENT:
            axes.axhline(TARGET_PERCENT[folder], color=GRAY, linewidth=0.9, linestyle=":")
        axes.set_xlabel(x_label)
        axes.set_title(title, fontsize=9)
    panels[0].set_ylabel("test accuracy (%)")
    add_arm_legend(figure, styles)
    return figure


if __name__ == "__main__":
    for experiment, name in FIGURES.items():
        (CURVES / name).write_bytes(encode_figure(draw_experiment(experiment), "svg"))

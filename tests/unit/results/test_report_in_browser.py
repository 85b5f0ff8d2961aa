"""Tests in a real browser that the report fits the window and is legible."""

from __future__ import annotations

import html
import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from decentral.results.reporting.report import write_report
from tests.support.synthetic_run import SyntheticArm, SyntheticRun

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="no chromium on PATH")

HEADLESS_FLAGS = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync"),
)
DARK_MODE_FLAG = "--blink-settings=preferredColorScheme=0"

MEASURE_SCRIPT = """<script>
document.querySelectorAll("details").forEach(each => each.open = true);
const rgb = text => text.match(/[\\d.]+/g).map(Number);
const light = color => {
  const [r, g, b] = color.map(c => c / 255).map(c => c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4);
  return 0.2126 * r + 0.7152 * g + 0.0722 * b;
};
const behind = element => {
  for (let each = element; each; each = each.parentElement) {
    const color = rgb(getComputedStyle(each).backgroundColor);
    if (color.length < 4 || color[3] > 0) return color.slice(0, 3);
  }
  return [255, 255, 255];
};
const contrast = element => {
  const pair = [rgb(getComputedStyle(element).color).slice(0, 3), behind(element)].map(light);
  return (Math.max(...pair) + 0.05) / (Math.min(...pair) + 0.05);
};
const said = [...document.body.querySelectorAll("*")].filter(each => each.tagName !== "SCRIPT" &&
  [...each.childNodes].some(node => node.nodeType === 3 && node.data.trim()));
addEventListener("load", () => parent.postMessage(JSON.stringify({
  page: light(behind(document.body)),
  width: document.documentElement.clientWidth,
  reaches: document.documentElement.scrollWidth,
  contrast: Math.min(...said.map(contrast)),
  letters: Math.min(...said.map(each => parseFloat(getComputedStyle(each).fontSize))),
  images: [...document.images].map(each => each.naturalWidth && each.getBoundingClientRect().width),
}), "*"));
</script>"""
"""A script that expands all sections and posts pixel sizes and the lowest contrast to the parent page."""


def measure_report(report: Path, width: int, folder: Path, *options: str) -> dict[str, Any]:
    """Return the measurements of ``MEASURE_SCRIPT`` for a report in a window ``width`` pixels wide."""
    (folder / "report.html").write_text(report.read_text().replace("</body>", f"{MEASURE_SCRIPT}</body>"))
    (folder / "around.html").write_text(
        '<meta name="color-scheme" content="light dark">'
        "<script>onmessage = event => document.body.textContent = event.data</script>"
        f'<iframe src="report.html" style="width: {width}px; height: 900px; border: 0"></iframe>'
    )
    root = ["--no-sandbox"] if os.geteuid() == 0 else []
    data = f"--user-data-dir={folder / 'profile'}"
    page = (folder / "around.html").as_uri()
    assert CHROMIUM is not None
    command = [
        CHROMIUM,
        *HEADLESS_FLAGS,
        *root,
        data,
        *options,
        "--virtual-time-budget=5000",
        "--dump-dom",
        page,
    ]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    json_match = re.search(r"\{.*\}", html.unescape(result.stdout.partition("<body>")[2]))
    assert json_match is not None, result.stdout + result.stderr
    measured: dict[str, Any] = json.loads(json_match[0])
    return measured


@pytest.fixture(scope="module")
def report(tmp_path_factory: pytest.TempPathFactory) -> Path:
    arms = tuple(
        SyntheticArm(name=f"arm {number} with a long name", level=0.7 - 0.03 * number) for number in range(10)
    )
    folder = SyntheticRun(arms=arms, state="failed", cause="x" * 200).write(
        tmp_path_factory.mktemp("seen") / "run"
    )
    write_report(folder)
    return folder / "report.html"


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize("options", [(), (DARK_MODE_FLAG,)], ids=["light", "dark"])
@pytest.mark.parametrize("width", [400, 1300])
def test_report_fits_the_window_and_is_legible(
    report: Path, width: int, options: tuple[str, ...], tmp_path: Path
) -> None:
    measured = measure_report(report, width, tmp_path, *options)
    assert measured["reaches"] <= measured["width"], "the page scrolls sideways"
    assert measured["contrast"] >= 4.5
    assert measured["letters"] >= 10
    assert measured["images"]
    assert all(0.75 * min(width, 500) <= shown <= width for shown in measured["images"])
    assert (measured["page"] < 0.1) is bool(options)

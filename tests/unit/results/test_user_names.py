"""Users' names stay literal text in summary.csv, figures, the report and the terminal."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterator
from html import escape
from pathlib import Path
from xml.etree import ElementTree

import pandas as pd
import pytest
from matplotlib.figure import Figure
from matplotlib.image import imread

import decentral
from decentral.launch.cli.output import show_comparison
from decentral.results.plots import figures, labels
from decentral.results.plots.labels import make_label, make_unique_labels
from decentral.results.plots.style import add_arm_legend, assign_styles, encode_figure, new_figure
from decentral.results.reading.read import read_run
from decentral.results.reporting import report
from decentral.results.reporting.csv_text import format_csv
from tests.support.synthetic_run import SyntheticArm, SyntheticRun

NAMES = ["=1+1", "<b>x<b>", "$x^$", "[red]:smile:", "_hid", "NA", "1e3", "'a"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    arms = tuple(SyntheticArm(name=name, rounds=4) for name in NAMES)
    return SyntheticRun(arms=arms, seeds=(1,)).write(tmp_path_factory.mktemp("names") / "run")


@pytest.fixture
def _bundled_fonts_only(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Hide the machine's fonts. STIXGeneral comes with matplotlib."""
    monkeypatch.setattr(labels, "_installed_families", lambda: ["STIXGeneral"])
    labels._find_font_family.cache_clear()
    yield
    labels._find_font_family.cache_clear()


def legend_of(names: list[str]) -> Figure:
    figure, _ = new_figure()
    add_arm_legend(figure, list(assign_styles(names).values()))
    return figure


@pytest.mark.parametrize(
    ("value", "field"),
    [
        ("=1+1", '"\'=1+1"'),
        ("+x", '"\'+x"'),
        ("-1", '"\'-1"'),
        ("@x", '"\'@x"'),
        ("\tx", '"\'\tx"'),
        (" =1", '"\' =1"'),
        ("'a", "\"''a\""),
        ("a;=1", '"a;=1"'),
        ('a,b"c\r\nd', '"a,b""c\r\nd"'),
        ("NA", '"NA"'),
        ("1e3", '"1e3"'),
        ("EL lr=0.1", "EL lr=0.1"),
        ("中文", "中文"),
        ([-1, 2], '"[-1, 2]"'),
        (-1, "-1"),
        (-1e-9, "-1e-09"),
        (float("-inf"), "-inf"),
        (True, "True"),
        (None, ""),
    ],
)
def test_csv_escapes_formula_like_text_but_not_numbers(value: object, field: str) -> None:
    table = pd.DataFrame({"=key": pd.Series([value], dtype=object), "x": [-0.5]})
    assert format_csv(table) == f'"\'=key",x\n{field},-0.5\n'


@pytest.mark.slow
def test_the_summary_and_the_report_keep_every_name(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report, "plots", lambda _: [])
    report.write_report(folder)
    text = (folder / "summary.csv").read_text(encoding="utf-8")
    assert not any(cell.startswith("=") for row in csv.reader(io.StringIO(text)) for cell in row)
    table = pd.read_csv(io.StringIO(text), dtype={"arm": str}, keep_default_na=False, na_values="")
    assert list(table["arm"].str.removeprefix("'")) == NAMES * 2
    assert sorted(decentral.read(folder).summary.index) == sorted(NAMES)
    page = (folder / "report.html").read_text(encoding="utf-8")
    assert "<b>x" not in page
    assert escape("<b>x<b>") in page


@pytest.mark.slow
def test_the_terminal_and_legends_show_every_name(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    show_comparison(folder)
    assert set(NAMES) <= set(capsys.readouterr().out.split())
    figure = figures.plot_metric_over_time(read_run(folder))
    assert figure is not None
    assert encode_figure(figure, "svg")  # "$x^$" would be a syntax error in a formula.
    shown = [text.get_text().strip().replace(r"\$", "$") for text in figure.legends[0].texts]
    assert shown == NAMES


def test_long_names_are_shortened_and_stay_distinct() -> None:
    assert make_label("a" * 50 + "b" * 50) == "a" * 21 + "…" + "b" * 20
    assert make_label("中" * 30) == "中" * 10 + "…" + "中" * 10
    names = ["a" * 30 + middle + "b" * 30 for middle in "12"] + ["a b", "a  b", "c"]
    assert [label.partition(" #")[2] for label in make_unique_labels(names)] == ["1", "2", "3", "4", ""]


def test_a_legend_with_wide_letters_is_not_cut_off() -> None:
    names = ["WWWWWWWWWWWW", "MMMMMMMMMMMM", "MOMENTUM WARM", "DOWN ADAMW"]
    figure = legend_of(names)
    pixels = imread(io.BytesIO(encode_figure(figure, "png")))
    assert [text.get_text() for legend in figure.legends for text in legend.texts] == names
    assert pixels[:, -6:].min() == 1.0  # The right margin is white.


@pytest.mark.slow
@pytest.mark.usefixtures("_bundled_fonts_only")
def test_names_without_a_font_are_numbered_and_left_to_the_browser() -> None:
    figure = legend_of(["EL", "中文", "算法", "🚀"])
    svg = ElementTree.fromstring(encode_figure(figure, "svg"))
    texts = {element.text for element in svg.findall(".//{*}text")}
    assert {"EL", "中文 #2", "算法 #3", "🚀 #4"} <= texts
    plain = encode_figure(legend_of(["EL"]), "png")
    assert (
        encode_figure(figure, "png")[20:24] > plain[20:24]
    )  # The note increases the height in the PNG header.
    assert encode_figure(figure, "pdf").startswith(b"%PDF")
    assert not figure.texts


@pytest.mark.usefixtures("_bundled_fonts_only")
def test_an_installed_font_draws_what_the_default_font_lacks() -> None:
    figure = legend_of(["\N{CIRCLED LATIN CAPITAL LETTER A}"])
    assert figure.legends[0].texts[0].get_text() == "\N{CIRCLED LATIN CAPITAL LETTER A}"
    svg = encode_figure(figure, "svg")  # A missing glyph would cause a warning, which fails the test.
    assert b"STIXGeneral" in svg
    assert b"<text" not in svg

"""Write the main table of the report in LaTeX or Markdown, with a caption that explains its statistics."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Sequence
from dataclasses import replace
from typing import Literal, TypeAlias, get_args

import pandas as pd

from decentral.errors import ConfigError, format_problem, join_with_and, suggest_choice
from decentral.results.analysis import metrics, quantities, sweeps, target_times
from decentral.results.analysis.columns import COLUMNS, TARGET_COLUMNS
from decentral.results.analysis.compare import FINAL, STOPPED, compare_arms, drop_references, is_comparable
from decentral.results.analysis.fairness import list_reasons, list_warnings
from decentral.results.analysis.local_evaluation import describe_local_evaluation
from decentral.results.analysis.own_evaluation import describe_own_evaluation
from decentral.results.analysis.quantities import NEVER, format_metric_value
from decentral.results.analysis.servers import describe_server_model
from decentral.results.analysis.statistics import MIN_SEEDS_FOR_CI
from decentral.results.analysis.tuning import find_criterion
from decentral.results.analysis.winners import find_winners, find_winning_cells, is_trustworthy
from decentral.results.plots.style import evaluation_split
from decentral.results.reading.arm_conditions import Conditions
from decentral.results.reading.run_data import DAMAGED, RECORDED_PREFIX, Run
from decentral.results.reading.scenarios import is_scenario
from decentral.results.reporting import tables
from decentral.results.reporting.markup import CODE_POINT, escape_latex, escape_markdown
from decentral.results.reporting.result_names import expand_heading, find_main_result, map_result_names
from decentral.results.reporting.sweep_tables import arrange_cells
from decentral.results.reporting.tables import Cell

TableFormat: TypeAlias = Literal["latex", "markdown"]
ErrorKind: TypeAlias = Literal["ci", "sd"]
Rows: TypeAlias = list[list[Cell]]
_Columns: TypeAlias = dict[str, tuple[str, dict[str, Cell]]]

_HEADING_WIDTH = 12
"""The number of characters after which a heading continues on the next line in LaTeX."""


def format_paper_table(
    run: Run,
    kind: TableFormat,
    columns: str | Sequence[str] | None = None,
    error: ErrorKind = "ci",
    over: str | None = None,
) -> str:
    """Return the table that compares the arms of ``run``, with its caption, as LaTeX or Markdown.

    The rows are in the order of the experiment. A sweep has one block of rows for each scenario, and arms are
    compared only within a block. ``columns`` names the results to show, as a list or separated by commas.
    ``error`` says whether ± gives the confidence interval or the standard deviation over seeds. ``over``
    names a swept scenario key, whose values become the columns.

    Raises:
        ConfigError: ``kind`` is not one of the two formats, or the run has no such columns or key.
    """
    if kind not in (kinds := get_args(TableFormat)):
        raise ConfigError(format_problem("format", kind, "is unknown", suggest_choice(kind, kinds)))
    if error not in (errors := get_args(ErrorKind)):
        raise ConfigError(format_problem("error", error, "is unknown", suggest_choice(error, errors)))
    run = replace(run, shows_deviation=True) if error == "sd" else run
    compared = compare_arms(run)
    entry = None if over is None else sweeps.find_entry(run, over, "over", scenario=True)
    if entry is not None and columns is None:
        columns = find_main_result(run)
    shown = _select_columns(run, compared, columns, hides_values=entry is not None)
    _count_unknown_times(run, shown)
    entries, groups = _group_arms(run)
    ranked = drop_references(run, compared)
    comparable = [is_comparable(ranked[ranked["arm"].isin(list(labels))]) for labels in groups]
    if entry is None:
        titles = [_rename_heading(run, heading) for heading, _ in shown.values()]
        blocks = [_build_block(run, labels, shown) for labels in groups]
    else:
        if shown.keys() <= {*TARGET_COLUMNS, "basis"}:  # These results do not depend on when a job ended.
            shown.pop("basis", None)
        entries = [other for other in entries if is_scenario(other) and other != entry]
        titles, blocks = _spread_scenarios(run, [*entries, entry], shown)
    headings = ["Method", *entries, *titles]
    caption = [
        *_describe_values(run, compared, shown),
        *([] if entry is None else _describe_scenario_columns(run, shown)),
        *filter(
            None, [describe_local_evaluation(run), describe_server_model(run), describe_own_evaluation(run)]
        ),
        *_describe_bold_type(run, ranked, comparable, shown),
        *list_reasons(run),
        *_describe_target(run, shown),
        *list_warnings(run, for_paper=True),
        *_list_caveats(run),
    ]
    if kind == "markdown":
        return _write_markdown(headings, blocks, 1 + len(entries), " ".join(caption))
    name = "-".join(re.findall("[A-Za-z0-9]+", run.name)) or "results"
    return _write_latex(headings, blocks, 1 + len(entries), " ".join(caption), f"tab:{name}")


def _select_columns(
    run: Run, compared: pd.DataFrame, names: str | Sequence[str] | None, *, hides_values: bool
) -> _Columns:
    """Return the columns that the user has named, or those of the report's main table.

    A table that ``hides_values`` has no columns for the swept hyperparameters, unless ``names`` has "chosen".
    """
    if names is None:
        return tables.build_columns(run, compared, tables.add_target_columns(tables.list_main_columns(run)))
    if isinstance(names, str):
        names = names.replace(",", " ").split()
    available = map_result_names(run)
    chosen = _build_chosen_columns(run, hides_values=hides_values)
    for name in names or [""]:
        if name not in available and not (chosen and name == "chosen"):
            advice = f"choose from {', '.join([*available, *['chosen'] * bool(chosen)])}"
            raise ConfigError(format_problem("columns", name, "is not a result of this run", advice))
    results = tables.build_columns(run, compared, [available[name] for name in names if name in available])
    if "chosen" not in names or "chosen" in available:
        return results
    return chosen | results if names[0] == "chosen" else results | chosen


def _build_chosen_columns(run: Run, *, hides_values: bool) -> _Columns:
    """Return a column for each key whose values a tuning has chosen, or {} if ``run`` was not tuned."""
    variants = run.resolved.get("variants") or {}
    if sweeps.find_sweep_run(run) is run and not sweeps.is_tuned_per_scenario(run) and not hides_values:
        return {}
    shown = {key for key, entry in sweeps.map_swept_keys(run).items() if is_scenario(entry)}
    keys = dict.fromkeys(key for each in variants.values() for key in each["values"] if key not in shown)
    columns = {}
    for key in keys:
        cells = {}
        for arm in run.arms:
            held = Conditions(run.settings.get(arm, {})).values.get(key)
            cells[arm] = Cell(
                sweeps.format_swept_value(variants.get(arm, {}).get("values", {}).get(key, held))
            )
        columns[key] = f"chosen {key}", cells
    return columns


def _build_block(run: Run, labels: dict[str, list[str]], shown: _Columns) -> Rows:
    """Return the rows of the arms in ``labels``, with the winners among these arms in bold."""
    winners = find_winners(run, labels)
    rows = {arm: list(map(Cell, label)) for arm, label in labels.items()}
    for name, (_, cells) in shown.items():
        for arm, row in rows.items():
            row.append(Cell(cells[arm].text, "best" if winners.get(name) == arm else ""))
    return list(rows.values())


def _spread_scenarios(run: Run, entries: Sequence[str], shown: _Columns) -> tuple[list[str], list[Rows]]:
    """Return the headings of the results and the blocks of rows, with the last of ``entries`` as the columns.

    Each arm has its chosen hyperparameters. Each combination of the other entries has a block of rows.
    """
    chosen = {}
    for trial in sweeps.list_trials(run):
        rivals = [
            each
            for each in sweeps.list_trials(run)
            if (each.arm, each.scenario) == (trial.arm, trial.scenario)
        ]
        chosen[trial] = sweeps.find_chosen_trial(run, rivals)
    titles = []
    rows: dict[tuple[Cell, ...], list[Cell]] = {}
    for name, (heading, results) in shown.items():
        cells = dict.fromkeys(chosen, Cell(quantities.DASH))
        for trial, best in chosen.items():
            if best is not None:
                look = "best" if (name, best.name) in find_winning_cells(run) else ""
                cells[trial] = Cell(results[best.name].text, look)
        table = arrange_cells(run, cells, entries)
        prefix = f"{_rename_heading(run, heading)}, " if len(shown) > 1 else ""
        section = entries[-1].rpartition(".")[0] + "."
        titles += [prefix + title.removeprefix(section) for title in table.headings[len(entries) :]]
        for row in table.rows:
            rows.setdefault(tuple(row[: len(entries)]), []).extend(row[len(entries) :])
    blocks: dict[tuple[Cell, ...], Rows] = {}
    for labels, row in rows.items():
        blocks.setdefault(labels[1:], []).append([*labels, *row])
    return titles, list(blocks.values())


def _describe_scenario_columns(run: Run, shown: _Columns) -> list[str]:
    """Return the sentences of the caption that say what the headings of such a table leave out."""
    sentences = []
    if len(shown) == 1:
        ((heading, _),) = shown.values()
        sentences.append(f"The cells show “{_rename_heading(run, heading)}”.")
    if sweeps.has_hyperparameters(run):
        criterion = "time to the target" if run.stopped_jobs else f"final {run.metric.title}"
        sentences.append(f"The hyperparameters of each method were chosen by the {criterion}.")
    return sentences


def _group_arms(run: Run) -> tuple[list[str], list[dict[str, list[str]]]]:
    """Return the swept settings, and the groups of arms that may be compared with each other.

    A group maps each arm to the first cells of its row: its name in the experiment and its swept values.
    """
    if sweeps.find_sweep_run(run) is not run:
        return [], [{arm: [arm] for arm in run.arms}]
    entries = list(run.resolved["sweep"])
    return entries, [
        {
            trial.name: [trial.arm, *(sweeps.format_swept_value(trial.values[entry]) for entry in entries)]
            for trial in trials
        }
        for trials in sweeps.group_by_scenario(run).values()
    ]


def _count_unknown_times(run: Run, shown: _Columns) -> None:
    """Add the number of seeds to each cost of reaching the target that is unknown for some seeds."""
    for _, row in compare_arms(run).iterrows():
        if 0 < (known := row["reached"] + row["never"]) < row["seeds"] or known > row["n"]:
            for name in shown.keys() & TARGET_COLUMNS:
                _, cells = shown[name]
                cells[row["arm"]] = Cell(f"{cells[row['arm']].text} ({known:.0f} of {row['seeds']} seeds)")


def _rename_heading(run: Run, heading: str) -> str:
    heading = expand_heading(run, heading)
    return heading[:1].upper() + heading[1:]


def _describe_values(run: Run, compared: pd.DataFrame, shown: _Columns) -> list[str]:
    """Return the sentences of the caption that say what was measured, and what the intervals mean."""
    finals = metrics.select_final_rows(run.evaluations)
    split = finals["split"].iloc[0] if len(finals) else evaluation_split(run)
    when = "Final" if compared["basis"].isin([FINAL, STOPPED]).all() else "Last measured"
    direction = {True: " (higher is better)", False: " (lower is better)", None: ""}
    traffic = " and traffic" if any("MB" in heading for heading, _ in shown.values()) else ""
    sentences = [f"{when} {split} {run.metric.title}{direction[run.metric.higher_is_better]}{traffic}."]
    if not any(column.is_tested for column in COLUMNS if column.name in shown):
        sentences = []
        if shown.keys() & TARGET_COLUMNS:
            sentences = [f"Cost of reaching the target {split} {run.metric.title}."]
    if others := [name.removeprefix("test_") for name in shown if name.startswith("test_")]:
        sentences.append(f"The table shows the {when.lower()} {split} {join_with_and(others)}.")
    if fields := [name.removeprefix(RECORDED_PREFIX) for name in shown if name.startswith(RECORDED_PREFIX)]:
        sentences.append(f"For {join_with_and(fields)}, the table shows the mean of the nodes' last values.")
    if "node_std" in shown:
        sentences.append("A lower standard deviation (SD) counts as better.")
    counts = sorted(set(compared["n"]) - {0})
    if counts == [1]:
        return [*sentences, "The values come from one seed, so there are no confidence intervals."]
    if max(counts, default=0) >= MIN_SEEDS_FOR_CI:
        seeds = f"{counts[0]} seeds" if len(counts) == 1 else "seeds"
        error = (
            "± one standard deviation"
            if run.shows_deviation
            else "with 95 % confidence intervals (Student's t)"
        )
        sentences.append(f"Values are means over {seeds} {error}.")
    if min(counts, default=MIN_SEEDS_FOR_CI) < MIN_SEEDS_FOR_CI:
        few = "two" if counts == [2] else "fewer than three"
        sentences.append(f"With {few} seeds, a cell lists the value of each seed.")
    return sentences


def _describe_bold_type(
    run: Run, compared: pd.DataFrame, comparable: Sequence[bool], shown: _Columns
) -> list[str]:
    """Return the sentences of the caption that say what bold type means, or why nothing is bold.

    ``comparable`` says for each block of rows whether its arms were measured in the same way.
    """
    if not is_trustworthy(run):
        return ["The methods cannot be compared, because the emulation did not keep up with wall-clock time."]
    if run.evaluations.empty:
        return ["Nothing is bold, because no model was evaluated."]
    if len(compared) < 2:
        return []
    if run.metric.higher_is_better is None:
        return [f"Nothing is bold, because it is unknown whether a higher {run.metric.title} is better."]
    sentences = []
    if compared["n"].max() < MIN_SEEDS_FOR_CI:
        sentences.append("Nothing is bold, because a test of significance needs at least three seeds.")
    else:
        scope = " in the same scenario" if len(comparable) > 1 else ""
        sentences.append(
            f"Bold marks the best value{scope} if it is significantly better than that of every other method "
            "(two-sided t-tests at the 5 % level, paired by seed, each column on its own)."
        )
        if sweeps.find_sweep_run(run) is run and sweeps.has_hyperparameters(run):
            sentences.append("Between methods, the level is divided by the winner's number of variants.")
        untested = [column.title for column in COLUMNS if column.name in shown and not column.is_tested]
        untested += [
            heading for name, (heading, _) in shown.items() if name.startswith(("test_", RECORDED_PREFIX))
        ]
        if untested:
            titles = join_with_and([f"“{_rename_heading(run, title)}”" for title in untested])
            sentences.append(f"No test applies to {titles}.")
    if not all(comparable):
        where = " in some scenarios" if any(comparable) else ""
        sentences.append(
            f"The {run.metric.title} is not compared{where}, because the methods were not measured at the "
            "same point of training with the same seeds."
        )
    return sentences


def _describe_target(run: Run, shown: _Columns) -> list[str]:
    """Return the sentences of the caption that explain the time and the traffic until the target."""
    names = [name for name in TARGET_COLUMNS if name in shown]
    if not names or (target := target_times.find_target(run)) is None:
        return []
    rounds = ", rounds" * ("rounds_to_target" in shown)
    sentences = [
        f"The target is a mean over nodes of {format_metric_value(run, target.value)}.",
        f"Its cost in {quantities.time_term(run)}{rounds} or traffic is known only between two evaluations.",
    ]
    if compare_arms(run)["n"].max() >= MIN_SEEDS_FOR_CI:
        usage = "Each seed counts with the middle of" if run.shows_deviation else "Intervals cover"
        sentences.append(f"{usage} this gap, and a plain range is a gap that all seeds share.")
        if "time_ratio" in shown:
            interval = " with 95 % confidence intervals" * run.shows_deviation
            sentences.append(
                f"Relative times are geometric means{interval}, or confidence limits if they are unbounded."
            )
    if run.target is None:
        sentences.append("The target lies 90 % of the way from the initial value to the best final value.")
    times = " ".join(cell.text for name in names for cell in shown[name][1].values())
    if target_times.list_cut_off_arms(run):
        sentences.append("“Unknown” means that jobs were stopped before they reached this target.")
    if NEVER in times:
        sentences.append("“Never” means that the target was not reached.")
    return sentences


def _list_caveats(run: Run) -> list[str]:
    """Return the sentences of the caption about anything else that affects how the numbers are read."""
    tuning = sweeps.find_tuning_run(run)
    trained = tables.describe_evaluation_after_training(run)
    tuned_entries = () if tuning is None or sweeps.is_tuned_per_scenario(run) else tuning.resolved["sweep"]
    conditions = ", ".join(filter(is_scenario, tuned_entries))
    caveats = {
        "Centralized training ignores the network, slow nodes, churn, adversaries and privacy noise.": bool(
            run.centralized_arms
        ),
        "It is a reference, so it is neither ranked nor used to choose a target.": bool(run.references),
        trained: bool(trained),
        "A server's traffic is divided among the nodes.": (run.network.servers["sent_bytes"] > 0).any(),
        "A node counts from its first join until it leaves for good.": run.has_changing_members,
        "The metrics include only honest nodes.": any(job.adversaries for job in run.jobs),
        "Nodes that crashed are left out of the metrics.": any(job.lost for job in run.jobs),
        "Nodes whose metric is undefined are left out of the mean.": run.evaluations["left_out"].any(),
        "The hyperparameters were chosen on the validation split.": find_criterion(run) is not None,
        f"The tuning also chose {conditions}, so the methods may have run under different conditions.": bool(
            conditions
        ),
        "The best of several hyperparameter values is optimistic, because it is selected on the same data.": (
            sweeps.find_sweep_run(run) is run and sweeps.has_hyperparameters(run)
        ),
        "Methods that were stopped at the target have no final results.": bool(run.stopped_jobs),
        "The run is incomplete.": not run.complete,
        "Some of its files are damaged.": any(job.state == DAMAGED for job in run.jobs),
    }
    return [sentence for sentence, applies in caveats.items() if applies]


def _write_latex(
    headings: Sequence[str], blocks: Sequence[Rows], text_columns: int, caption: str, label: str
) -> str:
    """Return a LaTeX table that shrinks if it is wider than the text. Rules separate the ``blocks``."""
    alignment = "l" * text_columns + "r" * (len(headings) - text_columns)
    titles = []
    for heading, side in zip(headings, alignment, strict=True):
        text = heading.replace(" %", "\u00a0%").replace("= ", "=\u00a0")
        parts = textwrap.wrap(text, _HEADING_WIDTH, break_long_words=False, break_on_hyphens=False)
        title = r"\\".join(map(escape_latex, parts))
        titles.append(
            rf"\begin{{tabular}}[b]{{@{{}}{side}@{{}}}}{title}\end{{tabular}}" if parts[1:] else title
        )
    body = [" &\n".join(titles) + r" \\"]
    for rows in blocks:
        body += [r"\midrule", *(" & ".join(map(_format_latex_cell, row)) + r" \\" for row in rows)]
    caption = escape_latex(caption.replace(" %", "\u202f%"))
    lines = [
        r"% Add \usepackage{booktabs,graphicx} to the preamble.",
        r"\begin{table}",
        r"\centering",
        rf"\caption{{{caption}}}",
        rf"\label{{{label}}}",
        r"\smallskip",
        r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%",
        rf"\begin{{tabular}}{{{alignment}}}",
        r"\toprule",
        *body,
        r"\bottomrule",
        r"\end{tabular}}",
        r"\end{table}",
    ]
    if any(CODE_POINT in line for line in lines):
        lines.insert(1, "% Each [U+...] below is the code point of a character that pdfLaTeX cannot typeset.")
    return "\n".join(lines)


def _format_latex_cell(cell: Cell) -> str:
    text = escape_latex(cell.text)
    return rf"\textbf{{\boldmath {text}}}" if cell.look == "best" else text


def _write_markdown(headings: Sequence[str], blocks: Sequence[Rows], text_columns: int, caption: str) -> str:
    """Return a Markdown table with aligned columns, followed by its caption."""
    lines = [list(map(escape_markdown, headings))]
    lines += [list(map(_format_markdown_cell, row)) for rows in blocks for row in rows]
    columns = []
    for number, texts in enumerate(zip(*lines, strict=True)):
        width = max(3, *map(len, texts))
        pad = str.ljust if number < text_columns else str.rjust
        heading, *cells = (pad(text, width) for text in texts)
        columns.append([heading, pad(":", width, "-"), *cells])
    table = [f"| {' | '.join(row)} |" for row in zip(*columns, strict=True)]
    return "\n".join([*table, "", escape_markdown(caption)])


def _format_markdown_cell(cell: Cell) -> str:
    text = escape_markdown(cell.text)
    return f"**{text}**" if cell.look == "best" else text

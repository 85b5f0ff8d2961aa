"""Write a run's ``report.html``, ``summary.csv`` and ``figures/`` into its run folder."""

from __future__ import annotations

import base64
import gc
import json
import os
import sys
import threading
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from functools import cache
from itertools import repeat
from multiprocessing import get_context, parent_process
from pathlib import Path
from typing import Any

from jinja2 import Environment, FileSystemLoader, StrictUndefined, Template

from decentral.errors import DecentralError
from decentral.files.atomic_write import write_atomically
from decentral.notes import find_topic
from decentral.results.analysis import quantities, recorded, sweeps
from decentral.results.analysis.advantages import may_beat
from decentral.results.analysis.assumptions import describe_network_assumptions
from decentral.results.analysis.compare import (
    COSTS,
    build_summary,
    compare_pairs,
    drop_references,
    is_comparable,
    order_arms,
)
from decentral.results.analysis.fairness import list_warnings
from decentral.results.analysis.local_evaluation import describe_local_evaluation, list_local_arms
from decentral.results.analysis.metrics import LEAKAGE
from decentral.results.analysis.own_evaluation import describe_own_evaluation
from decentral.results.analysis.quantities import MINUS, build_difference_quantity
from decentral.results.analysis.servers import describe_server_model, describe_server_traffic
from decentral.results.analysis.statistics import MIN_SEEDS_FOR_CI
from decentral.results.analysis.winners import find_winning_cells, name_rivals
from decentral.results.plots.figures import Plot, explain_curves, explain_panels, list_recorded_plots, plots
from decentral.results.plots.style import (
    Format,
    encode_figure,
    ignore_user_settings,
    new_figure,
)
from decentral.results.reading.combined_folder import record_sources
from decentral.results.reading.job_reader import describe_node_count
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import (
    DAMAGED,
    NOT_CHECKED,
    NOT_TRUSTWORTHY,
    TUNING_FOLDER,
    Job,
    Problem,
    Run,
)
from decentral.results.reporting import setup_tables, sweep_tables, tables
from decentral.results.reporting.csv_text import format_csv
from decentral.results.reporting.headline import (
    build_headline,
    explain_headline,
    summarize_for_terminal,
)
from decentral.results.reporting.setup_facts import build_scenario_table, list_facts
from decentral.results.reporting.tables import Cell, Table, build_comparison_table, table_from_rows
from decentral.system import CAN_FORK, count_cores

FORMATS: tuple[Format, ...] = ("pdf", "png")
_TEMPLATES = Path(__file__).parent / "templates"
_MAX_LISTED_LOG_PROBLEMS = 5


def write_report(folder: Path, extra_format: Format | None = None) -> Run:
    """Write summary.csv, figures/*.svg and a self-contained report.html into a run folder.

    The report needs no network access, scripts or other files. All its contents come from the run's files.
    If an algorithm used ``node.record``, its fields are also written to recorded.csv.

    Args:
        folder: the run folder.
        extra_format: a format in which to write every figure in addition to SVG. Formats that already exist
            in figures/ are always updated.

    Returns:
        The run that was read from ``folder``.

    Raises:
        ConfigError: ``folder`` is not a run folder.
        PreflightError: a file cannot be written, for example because the disk is full or the folder is
            read-only. The message names the path.
    """
    run = read_run(Path(folder))
    save_report(run, extra_format)
    return run


def save_report(run: Run, extra_format: Format | None = None) -> Path:
    """Write the files of ``write_report`` for ``run``, and return the folder that holds them.

    Each view and each combination of runs gets its own subfolder, so that it replaces no other report.
    So does a run with damaged files, because its earlier report may be the only copy of some results.
    """
    folder = run.folder
    if run.view or run.sources:
        options = ascii([*(str(source.folder) for source in run.sources), *run.view])
        prefix = "combined-report" if run.sources else "report"
        folder /= f"{prefix}-{zlib.crc32(options.encode()):08x}"
    if (folder / "report.html").exists() and _is_damaged(run):
        folder /= "report-after-damage"
    write_atomically(folder / "summary.csv", format_csv(build_summary(run)).encode())
    if run.sources:
        record_sources(run, folder)
    if run.recorded:
        text = format_csv(recorded.tabulate_fields(run))
        write_atomically(folder / "recorded.csv", text.encode(errors="backslashreplace"))
    existing_formats = {path.suffix.removeprefix(".") for path in (folder / "figures").glob("*.*")}
    kinds: list[Format] = [
        "svg",
        *(kind for kind in FORMATS if kind in existing_formats or kind == extra_format),
    ]
    planned = plots(run)
    with _draw_figures(run, planned, kinds) as files:
        page = render_report(run, _save_figures(zip(planned, files, strict=True), folder / "figures"))
    write_atomically(folder / "report.html", page.encode())
    return folder


def _is_damaged(run: Run) -> bool:
    """Return whether ``run`` or its tuning has lost a record or the results of a finished job."""
    if run.damaged_records or any(job.state == DAMAGED for job in run.jobs):
        return True
    tuning = sweeps.find_tuning_run(run)
    return _is_damaged(tuning) if tuning else not run.sources and (run.folder / TUNING_FOLDER).is_dir()


@contextmanager
def _draw_figures(
    run: Run, planned: Sequence[Plot], kinds: Sequence[Format]
) -> Iterator[Iterator[dict[Format, bytes]]]:
    """Yield an iterator over the files of each planned figure, as ``_draw_figure`` returns them.

    Forked workers draw the figures in parallel. They inherit the run and the imported libraries. Without
    fork, this process draws the figures, because starting new interpreters would use up most of the gain.
    """
    if not CAN_FORK:
        yield (_draw_figure(run, plot, kinds) for plot in planned)
        return
    with ProcessPoolExecutor(count_cores(), get_context("fork"), _start_worker, (run, planned)) as pool:
        yield pool.map(_draw, range(len(planned)), repeat(kinds))


def _draw_figure(run: Run, plot: Plot, kinds: Sequence[Format]) -> dict[Format, bytes]:
    """Draw a figure, and return its file contents for each format in ``kinds``, or {} if it has no data."""
    with ignore_user_settings():
        figure = plot.draw(run)
        return {} if figure is None else {kind: encode_figure(figure, kind) for kind in kinds}


def _save_figures(
    drawn: Iterable[tuple[Plot, Mapping[Format, bytes]]], folder: Path
) -> Iterator[tuple[Plot, bytes]]:
    """Write the drawn figures into ``folder``, and yield each figure's ``Plot`` with its SVG bytes.

    ``drawn`` pairs each ``Plot`` with its file contents by format. Plots without any file are skipped.
    """
    for plot, files in drawn:
        for kind, content in files.items():
            write_atomically(folder / f"{plot.name}.{kind}", content)
        if files:
            yield plot, files["svg"]


_worker_state: list[tuple[Run, Sequence[Plot]]] = []
"""In a plotting worker, holds one item: the run and its list of plots."""


def _start_worker(run: Run, planned: Sequence[Plot]) -> None:
    gc.freeze()  # Otherwise, garbage collection would touch and copy the inherited objects.
    _worker_state.append((run, planned))
    threading.Thread(target=_exit_with_parent, daemon=True).start()


def _exit_with_parent() -> None:
    """Wait until the parent process ends, and then end this process, which draws figures for it.

    Otherwise, this process would wait for work forever after the parent was killed with SIGKILL.
    """
    parent = parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


def _draw(index: int, kinds: Sequence[Format]) -> dict[Format, bytes]:
    """In a plotting worker, call ``_draw_figure`` for the report's figure number ``index``."""
    ((run, planned),) = _worker_state
    return _draw_figure(run, planned[index], kinds)


@cache
def _load_template() -> Template:
    environment = Environment(
        loader=FileSystemLoader(_TEMPLATES),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    return environment.get_template("report.html.j2")


def _describe_options(run: Run) -> list[str]:
    """Return a sentence about the options of the report, if it has any."""
    if not run.view:
        return []
    return [f"The options of this report are {', '.join(run.view)}."]


def render_report(run: Run, figures: Iterable[tuple[Plot, bytes]]) -> str:
    """Return the report as one HTML document, with all text from the run escaped.

    ``figures`` yields each plot with its SVG bytes. Other processes may still be drawing these figures, so
    this function builds the tables first and reads ``figures`` last.
    """
    compared = order_arms(run)
    main_columns = tables.list_main_columns(run)
    shown_elsewhere = {*main_columns, *LEAKAGE}
    metric_columns, cost_columns = (
        [
            name
            for name in tables.list_result_columns(run)
            if (name in COSTS) == cost and name not in shown_elsewhere
        ]
        for cost in (False, True)
    )
    is_sweep = sweeps.find_sweep_run(run) is run
    is_large_sweep = is_sweep and len(run.arms) > sweeps.MAX_PLOTTED_ARMS
    differences, pairs_note = (None, "") if is_large_sweep else build_paired_table(run)
    differing, common = setup_tables.split_settings(run)
    target_table, origin = tables.build_target_table(run)
    headings, emulation_rows = setup_tables.build_emulation_table(run)
    verdicts = [fidelity.verdict for fidelity in run.fidelity]
    return _load_template().render(
        run=run,
        answer=build_headline(run),
        sent=explain_headline(run),
        assumptions=describe_network_assumptions(run),
        sampling_error=tables.describe_sampling_error(run),
        reading=explain_curves(run),
        panels=explain_panels(run),
        facts=list_facts(run),
        scenarios=build_scenario_table(run),
        banner=build_banner(run),
        sweep=sweep_tables.build_sweep_section(run) if is_sweep and not run.is_untrained else None,
        tuning=sweep_tables.build_tuning_section(run),
        notes=[
            *list_warnings(run),
            *filter(None, [tables.describe_stopped_jobs(run)]),
            *filter(None, [describe_local_evaluation(run), describe_server_model(run)]),
            *filter(None, [tables.describe_evaluation_after_training(run), describe_own_evaluation(run)]),
            *list_stored_notes(run),
            *describe_server_traffic(run),
            *describe_lost_nodes(run),
            *describe_damaged_tuning(run),
            *_describe_options(run),
        ],
        comparison=build_comparison_table(run, compared, main_columns),
        scores=build_comparison_table(run, compared, metric_columns),
        local=bool(list_local_arms(run)),
        trained="trained_avg" in metric_columns,
        server_model=describe_server_model(run),
        after_training=tables.describe_evaluation_after_training(run),
        backdoor="backdoor" in tables.list_result_columns(run),
        best_evaluation="node_avg_best" in metric_columns,
        costs=build_comparison_table(run, compared, cost_columns),
        target=target_table,
        target_origin=origin,
        fidelity=table_from_rows(
            ["arm", "seed", "verdict", "reasons", "measured"],
            [
                [
                    fidelity.arm,
                    str(fidelity.seed),
                    fidelity.verdict,
                    "; ".join(fidelity.reasons),
                    "; ".join(fidelity.measured),
                ]
                for fidelity in run.fidelity
            ],
            5,
        ),
        doubtful=verdicts.count(NOT_TRUSTWORTHY),
        unchecked=verdicts.count(NOT_CHECKED),
        accounting=tables.build_outcome_table(run),
        utilisation=tables.build_utilization_table(run),
        ages=tables.build_age_table(run),
        holdups=tables.build_holdup_table(run),
        staleness=tables.build_staleness_table(run),
        privacy=tables.build_privacy_table(run),
        emulation=table_from_rows(headings, emulation_rows, len(headings)) if emulation_rows else None,
        best_is_marked=bool(find_winning_cells(run)),
        rivals=name_rivals(run),
        comparable=is_comparable(drop_references(run, compared)) or len(compared) < 2,
        time=quantities.time_term(run),
        intervals=bool((compared["n"] >= MIN_SEEDS_FOR_CI).any()),
        listed=bool(compared["n"].between(2, MIN_SEEDS_FOR_CI - 1).any()),
        few_points=tables.describe_few_evaluations(run),
        few_seeds=tables.describe_few_seeds(compared),
        differences=differences,
        pairs_note=pairs_note,
        differing=table_from_rows(
            ["key", *setup_tables.collect_arm_settings(run)], differing, len(differing[0])
        )
        if differing
        else None,
        common=common,
        seeds=table_from_rows(*tables.build_seed_rows(run), 4),
        recorded_plots={name: plot.name for name, plot in list_recorded_plots(run).items()},
        problems=list_problems(run),
        provenance=setup_tables.list_provenance(run),
        figures=[(drawn, base64.b64encode(svg).decode()) for drawn, svg in figures],
    )


def list_problems(run: Run) -> list[Problem]:
    """Return the problems in the run's files that the report lists.

    A killed job with many nodes may have a problem in every node's log. The list then has the first few
    problems of each job's node logs, and one entry that counts the others.
    """
    if not run.has_many_nodes:
        return list(run.problems)
    folders = [problem.where.rpartition("/")[0] for problem in run.problems]
    totals, seen, listed = Counter(folders), Counter[str](), []
    for folder, problem in zip(folders, run.problems, strict=True):
        seen[folder] += 1
        hidden = totals[folder] - _MAX_LISTED_LOG_PROBLEMS if folder.endswith("/nodes") else 0
        if hidden < 2 or seen[folder] <= _MAX_LISTED_LOG_PROBLEMS:
            listed.append(problem)
        elif seen[folder] == totals[folder]:
            text = (
                f"these logs have {hidden:,} more problems; decentral.read(RUN).logs.problems lists them all"
            )
            listed.append(Problem(folder, text))
    return listed


def list_stored_notes(run: Run) -> list[str]:
    """Return the notes and warnings that the terminal has shown during the run and during its tuning."""
    notes = run.manifest.get("notes", [])
    tuning = sweeps.find_tuning_run(run)
    topics = set(map(find_topic, notes))
    earlier = [] if tuning is None else tuning.manifest.get("notes", [])
    return [*notes, *(f"Tuning: {text}" for text in earlier if find_topic(text) not in topics)]


def describe_lost_nodes(run: Run) -> list[str]:
    """Return a note for each job that lost nodes, saying that its metrics cover only the remaining nodes."""
    return [
        f"Nodes were lost in {job.arm}, seed {job.seed}, so its metrics cover "
        f"{job.living if job.evaluates_server else job.scored} of {job.nodes} nodes: "
        f"{'; '.join(job.losses) or describe_node_count(job.lost, job.nodes)}"
        for job in run.jobs
        if job.lost
    ]


def describe_damaged_tuning(run: Run) -> list[str]:
    """Return a note for each job with damaged files in the hyperparameter tuning that preceded ``run``."""
    tuning = sweeps.find_tuning_run(run)
    if tuning is None:
        return []
    return [
        f"The tuning job of {job.arm}, seed {job.seed}, is damaged: {job.cause}."
        for job in tuning.jobs
        if job.state == DAMAGED
    ]


def build_banner(run: Run) -> dict[str, Any]:
    """Return the data for the report's status banner: completeness, first failure and unfinished jobs."""
    unfinished = [job for job in run.jobs if not job.complete]
    headline = "The run is complete: every arm finished with every seed."
    if not run.complete:
        state = {
            "failed": "failed",
            "interrupted": "was interrupted",
            "running": "is still in progress, or its launcher was killed",
            "unknown": "is in an unknown state: manifest.json is missing or damaged",
            "done": "ended, but some of its files are missing or damaged",
        }.get(run.state, f"ended as {run.state!r}")
        done = len(run.jobs) - len(unfinished)
        headline = f"Incomplete: the run {state}. {done} of {len(run.jobs)} jobs finished."
    cause = run.manifest.get("cause") or next((job.cause for job in run.jobs if job.cause), None)
    return {
        "complete": run.complete,
        "headline": headline,
        "cause": str(cause) if cause else "",
        "jobs": table_from_rows(
            ["arm", "seed", "state", "progress", "cause"],
            [
                [job.arm, str(job.seed), job.state, describe_progress(job), job.cause or ""]
                for job in unfinished
            ],
            5,
        ),
    }


def describe_progress(job: Job) -> str:
    """Return a description of how far ``job`` got, in rounds and finished nodes."""
    if job.folder is None or not job.found:
        return "nothing was measured"
    low, high = job.rounds or (0, 0)
    rounds = f"{low}" if low == high else f"{low} to {high}"
    limit = f" of {job.asked_rounds}" if job.asked_rounds else ""
    return f"round {rounds}{limit}; {job.ended} of {job.nodes} nodes finished, {job.found} have a log"


def build_paired_table(run: Run, max_arms: int = 4) -> tuple[Table | None, str]:
    """Return the table of seed-by-seed differences between pairs of arms, and a note on omitted pairs.

    With more than ``max_arms`` arms, the table only compares the first arm with each other arm.
    """
    has_many_arms = len(run.arms) > max_arms
    table = compare_pairs(run, only_first=has_many_arms)
    note = ""
    if table.empty:
        return None, note
    if has_many_arms:
        first = str(table["arm_a"].iloc[0])
        note = f"Because there are {len(run.arms)} arms, the table only compares {first} with each other arm."
    shared = table.groupby(["arm_a", "arm_b"], sort=False)["n"].max()
    columns: dict[str, Sequence[str | Cell]] = {
        "difference": [f"{arm_a} {MINUS} {arm_b}" for arm_a, arm_b in shared.index],
        "shared seeds": list(map(str, shared)),
    }
    for name, pairs in table.groupby("statistic", sort=False):
        quantity = build_difference_quantity(run.metric, str(name))
        # Among many pairs, some intervals exclude 0 by chance. Only a winner's differences are bold.
        winners = [arm for column, arm in find_winning_cells(run) if column == name]
        css_classes = []
        for pair in pairs.to_dict("records"):
            arms = pair["arm_a"], pair["arm_b"]
            has_winner = any(arm in winners for arm in arms)
            is_first_better = (pair["difference"] > 0) == (name != "node_std" and run.metric.higher_is_better)
            is_fair = may_beat(run, arms[0] if is_first_better else arms[1], arms, str(name))
            css_classes.append("best" if has_winner and pair["separated"] and is_fair else "")
        columns[quantity.title] = list(map(Cell, quantity.format_column(pairs["differences"]), css_classes))
    return tables.table_from_columns(columns), note


def main() -> None:
    """Write the report of the run folder in ``argv[1]`` once a line arrives on stdin.

    The process can thus be started early, and load its libraries while the jobs still run. After writing the
    report, it prints a summary of the results as JSON. If stdin closes without a line, nothing is written.
    """
    import scipy.special  # noqa: F401  # Confidence intervals need this module.

    _load_template()
    with ignore_user_settings():
        encode_figure(new_figure()[0], "svg")  # Load the fonts and the SVG backend.
    gc.freeze()  # Later garbage collections need not scan the loaded libraries.
    if not sys.stdin.buffer.readline():
        return
    try:
        print(json.dumps(summarize_for_terminal(write_report(Path(sys.argv[1])))))
    except DecentralError as error:
        sys.stdout.buffer.write(f"{error}\n".encode(errors="backslashreplace"))
        sys.exit(error.exit_code)
    finally:
        gc.freeze()  # Skip a slow garbage collection at exit.


if __name__ == "__main__":
    main()

"""List the facts under "Experiment setup": those of the whole run, and those of each scenario."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

from decentral.results.analysis import quantities
from decentral.results.analysis.counted_nodes import describe_counted_nodes
from decentral.results.analysis.local_evaluation import list_local_arms
from decentral.results.analysis.metrics import select_final_rows
from decentral.results.analysis.quantities import DASH
from decentral.results.analysis.scenario_curves import list_scenarios
from decentral.results.plots.style import evaluation_split
from decentral.results.reading.run_data import Metric, Run
from decentral.results.reading.scenarios import map_base_arms
from decentral.results.reporting import setup_tables
from decentral.results.reporting.tables import Table, table_from_rows


def list_facts(run: Run) -> list[tuple[str, str]]:
    """Return the run's basic facts, such as its arms, seeds, nodes, metric and clock, as (label, text).

    The facts that depend on the scenario are left to ``build_scenario_table``.
    """
    if not list_scenarios(run):
        return list(_describe_arms(run, [run.arms], [run.metric])[0].items())
    varying = _list_varying_facts(run)
    bases = map_base_arms(run.resolved)
    counts = {"arms": str(len({bases[arm] for arm in run.arms})), "scenarios": str(len(list_scenarios(run)))}
    first = _list_measured_scenarios(run)[0]
    common = {label: text for label, text in first.items() if label not in {*varying, *counts}}
    return list((counts | common).items())


def build_scenario_table(run: Run) -> Table | None:
    """Return a row for each scenario, with its swept values and the facts that depend on them."""
    scenarios = list_scenarios(run)
    if not scenarios:
        return None
    keys = list(scenarios[0].values)
    labels = [label for label in _list_varying_facts(run) if label != "arms"]
    columns = {key: [scenario.values[key] for scenario in scenarios] for key in keys}
    for label in labels:
        texts = [facts.get(label, DASH) for facts in _describe_scenarios(run)]
        if texts not in columns.values():  # A fact such as the dataset may only repeat a swept value.
            columns[label] = texts
    return table_from_rows(list(columns), list(zip(*columns.values(), strict=True)), len(columns))


@lru_cache(maxsize=1)
def _describe_scenarios(run: Run) -> list[dict[str, str]]:
    """Return the facts of each scenario, by their labels."""
    scenarios = list_scenarios(run)
    return _describe_arms(run, [each.arms for each in scenarios], [each.metric for each in scenarios])


def _list_measured_scenarios(run: Run) -> list[dict[str, str]]:
    """Return the facts of the scenarios in which a job has finished, or of all scenarios if none has."""
    finished = {job.arm for job in run.jobs if job.complete}
    pairs = zip(list_scenarios(run), _describe_scenarios(run), strict=True)
    measured = [facts for scenario, facts in pairs if finished.intersection(scenario.arms)]
    return measured or _describe_scenarios(run)


def _list_varying_facts(run: Run) -> list[str]:
    """Return the labels of the facts that differ between scenarios. Missing logs are no difference."""
    measured = _list_measured_scenarios(run)
    labels = dict.fromkeys(label for facts in measured for label in facts)
    return [label for label in labels if len({facts.get(label) for facts in measured}) > 1]


def _describe_arms(
    run: Run, groups: Sequence[Sequence[str]], metrics: Sequence[Metric]
) -> list[dict[str, str]]:
    """Return the facts of each of the ``groups`` of arms, which have these ``metrics``."""
    finals = select_final_rows(run.evaluations)[["arm", "samples"]].dropna().drop_duplicates()
    local_arms = set(list_local_arms(run))
    directions = {True: "higher is better", False: "lower is better", None: "direction unknown"}
    counted_nodes, split = describe_counted_nodes(run), evaluation_split(run)
    result = []
    for arms, metric in zip(groups, metrics, strict=True):
        members = set(arms)
        jobs = [job for job in run.jobs if job.arm in members]
        settings = [each for arm, each in run.settings.items() if arm in members]
        nodes = sorted({(job.nodes, len(job.adversaries)) for job in jobs if job.nodes})
        seeds = sorted({job.seed for job in jobs})
        sizes = sorted(
            {(job.parameters, job.model_bytes or 4 * job.parameters) for job in jobs if job.parameters}
        )
        train_sizes = sorted({sum(job.rows) for job in jobs if len(job.rows) == job.nodes})
        test_sizes = sorted(set(finals.loc[finals["arm"].isin(arms), "samples"]))
        test_size_text = ", ".join(f"{count:,.0f}" for count in test_sizes)
        if local_arms & members and test_sizes[1:]:
            test_size_text = f"{test_sizes[0]:,.0f} to {test_sizes[-1]:,.0f} per node"
        datasets = dict.fromkeys(str(arm["data"]["name"]) for arm in settings if "data" in arm)
        partitions = [arm.get("data", {}).get("partition") for arm in settings]
        partition_texts = dict.fromkeys(
            setup_tables.describe_component(partition) for partition in partitions if partition
        )
        entries = [
            ("arms", str(len(arms))),
            ("seeds", ", ".join(map(str, seeds)) or DASH),
            (
                "nodes",
                ", ".join(
                    f"{n}{f' ({n - adversaries} honest)' * (adversaries > 0)}" for n, adversaries in nodes
                )
                or DASH,
            ),
            ("counted nodes", counted_nodes),
            ("metric", f"{metric.title} ({directions[metric.higher_is_better]})"),
            ("dataset", ", ".join(datasets)),
            ("partition", "; ".join(partition_texts)),
            ("training samples", ", ".join(f"{count:,}" for count in train_sizes if count)),
            (f"{split} samples", test_size_text),
            ("model", ", ".join(f"{count:,} parameters, {size / 1e6:.3g} MB" for count, size in sizes)),
            ("graph", setup_tables.describe_topologies(run, arms)),
            ("spectral gap", str(run.manifest.get("spectral_gap") or "")),
            ("clock", quantities.clock_name(run) or DASH),
            *setup_tables.list_emulation_facts(run, arms),
        ]
        result.append({label: text for label, text in entries if text})
    return result

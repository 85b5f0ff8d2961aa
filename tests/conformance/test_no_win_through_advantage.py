"""In random experiments, no arm beats another through an advantage, and the verdict gives the reason.

The oracle knows only the values that it has drawn, and the times at which the nodes' logs end. It reads the
wins from the terminal's summary, the table for a paper and the map.
"""

from __future__ import annotations

import json
import random
import re
from itertools import permutations, product
from statistics import fmean

import pytest

from decentral.results.analysis.rankings import find_map_entries, list_cells, rank_cell
from decentral.results.reporting.headline import summarize_for_terminal
from tests.support.drawn_files import list_seeds, run_experiment

pytestmark = pytest.mark.slow

BASE = {
    "name": "law",
    "nodes": 4,
    "data.name": "quadratic",
    "data.d": 20,
    "data.rows": 256,
    "data.correlation": "none",
    "train.lr": 0.1,
    "train.batch": 4,
    "train.local_steps": 2,
    "network.name": "star",
    "network.tcp": False,
    "network.stragglers": 0,
    "compute.slow_nodes": 0,
    "run.test_every_s": 0.5,
    "run.save_models": False,
}
ALGORITHMS = [
    {"algorithm": "dpsgd", "topology": "ring"},
    {"algorithm": "swift", "topology": "ring"},
    {"algorithm": "localsgd"},
    {"algorithm": "fedavg"},
]
HYPERPARAMETERS = {"train.lr": [0.03, 0.3], "train.batch": [2, 8], "train.local_steps": [1, 4]}
SCENARIOS = {"network.stragglers": [1, 2], "network.latency_ms": [5.0, 200.0], "data.rows": [128, 512]}
PROBLEM_KEYS = ("network.", "data.", "timeline", "adversaries")
TARGET_HEADINGS = ("time to", "sent until")


def draw_experiment(rng):
    """Return the top-level settings, each arm's own settings, and the sweep."""
    top = BASE | {"seeds": rng.choice([[1], [1, 2, 3], [1, 2, 3], [1, 2, 3]])}
    top["network.fast_mbps"] = rng.choice([0.005, 10.0])
    top["network.stragglers"] = rng.choice([0, 2])
    top |= rng.choice([{}, {"compute.time_per_round": 1.0}, {"compute.time_per_step": 0.5}])
    top |= rng.choice([{"run.time_limit_s": 8.0}, {"run.max_rounds": 5, "run.time_limit_s": 1000.0}])
    if rng.random() < 0.7:
        top |= {"target": rng.choice([3.0, 4.5]), "run.stop_at_target": rng.random() < 0.2}
    sweep = {}
    for choices in (HYPERPARAMETERS, SCENARIOS):
        if rng.random() < 0.25:
            key = rng.choice(list(choices))
            sweep[key] = choices[key]
    options = HYPERPARAMETERS | SCENARIOS
    options["compute.slow_nodes"] = [1, 2]
    options["timeline"] = [[{"from_s": 1.0, "until_s": 3.0, "nodes": [0], "away": True}]]
    options["adversaries"] = [{"count": 1, "attack": "noise"}]
    options["run.max_rounds" if "run.max_rounds" in top else "run.time_limit_s"] = [6, 12]
    arms = {}
    for name in "ABC"[: 2 if sweep else rng.choice([2, 3])]:
        arms[name] = dict(rng.choice(ALGORITHMS))
        for key, values in options.items():
            if key not in sweep and rng.random() < (0.35 if key in HYPERPARAMETERS else 0.06):
                arms[name][key] = rng.choice(values)
    return top, arms, sweep


class Oracle:
    """The law for one run. A variant is a tuple of an arm's name and its swept values."""

    def __init__(self, folder, top, arms, sweep):
        self.keys = list(sweep)
        self.settings = {
            (name, *values): top | own | dict(zip(sweep, values, strict=True))
            for name, own in arms.items()
            for values in product(*sweep.values())
        }
        self.ends_s = {variant: [] for variant in self.settings}
        self.active = {variant: [] for variant in self.settings}
        for job in json.loads((folder / "manifest.json").read_text(encoding="utf-8"))["jobs"]:
            logs = (folder / job["folder"] / "nodes").glob("*.jsonl")
            ends = [json.loads(log.read_text(encoding="utf-8").splitlines()[-1]) for log in logs]
            variant = self.parse_name(job["arm"])
            job_s = max(end["time_s"] for end in ends)
            self.ends_s[variant].append(job_s)
            has_server = self.settings[variant]["algorithm"] == "fedavg"
            for end in ends:
                is_idle = end["round"] == self.settings[variant].get("run.max_rounds") and not has_server
                self.active[variant].append(end["time_s"] / job_s if is_idle else 1)

    def parse_name(self, name):
        """Return the variant with a name such as ``A lr=0.3 rows=128``."""
        arm, *assignments = name.split()
        values = dict(each.split("=") for each in assignments)
        return arm, *(json.loads(values[key.rpartition(".")[2]]) for key in self.keys)

    def list_peers(self, variant):
        """Return the variants of the same scenario, including ``variant``."""
        keys = [key for key in self.keys if key in SCENARIOS]
        own = self.settings[variant]
        return [other for other, values in self.settings.items() if all(values[k] == own[k] for k in keys)]

    def list_rivals(self, variant):
        return [other for other in self.list_peers(variant) if other[0] != variant[0]]

    def list_sample_times(self, variant):
        values = self.settings[variant]
        time_s = 1.0
        if "compute.time_per_round" in values:
            time_s = values["compute.time_per_round"] / values["train.local_steps"] / values["train.batch"]
        if "compute.time_per_step" in values:
            time_s = values["compute.time_per_step"] / values["train.batch"]
        slow = values["compute.slow_nodes"]
        return [time_s] * (values["nodes"] - slow) + [5 * time_s] * slow

    def find_advantage(self, variant, rival, *, is_final):
        """Return why ``variant`` may not beat ``rival``, or None."""
        own, other = self.settings[variant], self.settings[rival]
        for key in own | other:
            if key.startswith(PROBLEM_KEYS) and own.get(key) != other.get(key):
                return key
        times_s = zip(self.list_sample_times(variant), self.list_sample_times(rival), strict=True)
        if any(rival_s > 1.01 * own_s for own_s, rival_s in times_s):
            return "processors"
        if is_final and fmean(self.ends_s[variant]) > 1.1001 * fmean(self.ends_s[rival]):
            return "time"
        if fmean(self.active[variant]) > 1.1 * fmean(self.active[rival]):
            return "idle nodes"
        return None

    def check(self, variant, rivals, claim, *, is_final):
        for rival in rivals:
            advantage = self.find_advantage(variant, rival, is_final=is_final)
            assert advantage is None, f"{variant} beats {rival} through its {advantage}: {claim}"


def check_terminal_table(oracle, headings, rows, *, is_stopped):
    has_hyperparameters = any(key in HYPERPARAMETERS for key in oracle.keys)
    for row in rows:
        for heading, cell in zip(headings, row, strict=True):
            if not cell.endswith(" *"):
                continue
            if not oracle.keys:
                variant = (row[0],)
                is_final = not heading.startswith(TARGET_HEADINGS)
                oracle.check(variant, oracle.list_rivals(variant), heading, is_final=is_final)
                continue
            variant = row[0], *map(json.loads, [*row[1 : len(oracle.keys)], heading.partition(" = ")[2]])
            own = [other for other in oracle.list_peers(variant) if other[0] == variant[0]]
            rivals = own if has_hyperparameters else oracle.list_rivals(variant)
            oracle.check(variant, rivals, "a star in the sweep", is_final=not is_stopped)


def check_paper_table(oracle, table):
    headings, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
    for row in rows:
        variant = row[0], *map(json.loads, row[1 : 1 + len(oracle.keys)])
        for heading, cell in zip(headings, row, strict=True):
            if cell.startswith("**"):
                is_final = not heading.lower().startswith(TARGET_HEADINGS)
                oracle.check(variant, oracle.list_rivals(variant), f"bold {heading}", is_final=is_final)


def check_sentences(oracle, verdict):
    """In a sweep, a sentence names only the arm, so one of its variants must have had no advantage."""
    claims = {
        r"\b([ABC]) reached [^;,]* first": False,
        r"\b([ABC]) needed the least traffic": False,
        r"\b([ABC]) is significantly faster": False,
        r"\b([ABC]) has the shortest time": False,
        r"\b([ABC]) has the best final": True,
    }
    for pattern, is_final in claims.items():
        for arm in re.findall(pattern, verdict):
            assert any(
                not any(
                    oracle.find_advantage(each, rival, is_final=is_final)
                    for rival in oracle.list_rivals(each)
                )
                for each in oracle.settings
                if each[0] == arm
            ), f"{arm} wins through an advantage: {verdict}"


def check_map(oracle, run):
    entries = find_map_entries(run)
    for cell in list_cells(entries) if entries else ():
        standings = rank_cell(run, cell)
        if not isinstance(standings, str):
            plain = [oracle.parse_name(each.variant) for each in standings if not each.is_unbeaten]
            for bold in (each for each in standings if each.is_unbeaten):
                oracle.check(oracle.parse_name(bold.variant), plain, "bold in the map", is_final=False)


@pytest.mark.parametrize("seed", list_seeds(in_ci=3))
def test_no_arm_wins_through_an_advantage(seed, tmp_path):
    top, arms, sweep = draw_experiment(random.Random(seed))
    results = run_experiment(tmp_path, top, arms, sweep)
    oracle = Oracle(results.folder, top, arms, sweep)
    is_stopped = bool(results.logs.stopped_jobs)
    headings, rows, text = summarize_for_terminal(results.logs)
    verdict = " ".join(line for line in text.splitlines() if not line.startswith("WARNING"))
    has_final_results = {job.arm for job in results.logs.stopped_jobs} != set(results.logs.arms)
    columns = ["node_avg", "avg_model", "node_std", "worst"] * has_final_results
    columns += ["time_to_target", "bytes_to_target"] * ("target" in top)
    table, _, caption = results.table("markdown", columns=columns).partition("\n\n")

    check_terminal_table(oracle, headings, rows, is_stopped=is_stopped)
    check_paper_table(oracle, table)
    check_sentences(oracle, verdict)
    check_map(oracle, results.logs)

    pairs = [pair for pair in permutations(oracle.settings, 2) if pair[1] in oracle.list_peers(pair[0])]
    advantages = {oracle.find_advantage(*pair, is_final=not is_stopped) for pair in pairs} - {None}
    for shown in (verdict, caption):
        if advantages or not is_stopped:
            assert ("For a fair comparison" in shown) == bool(advantages), (advantages, shown)

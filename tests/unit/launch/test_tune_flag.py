"""Tests of ``--tune``, of ``tune.from``, and of the verdict after a tuning."""

from __future__ import annotations

import json
import random
import shutil
from collections import Counter
from contextlib import closing
from io import StringIO
from itertools import islice, product
from pathlib import Path

import pytest
from typer.testing import CliRunner

import decentral as dc
from decentral.errors import ConfigError, Interrupted
from decentral.launch.cli import app
from decentral.launch.experiment import registry
from decentral.launch.experiment.schema import DEFAULT_CANDIDATES
from decentral.launch.plan.advice.fairness import describe_fixed_settings
from decentral.launch.plan.advice.tuning_plan import describe_tuning
from decentral.launch.plan.study import load_study_file
from decentral.launch.plan.tuning.search_space import spread_indices
from decentral.launch.progress.display import make_display
from decentral.launch.run_folder.folder import RunFolder
from decentral.launch.run_folder.manifest import clear_launcher
from decentral.launch.runs.run_options import RunOptions
from decentral.launch.runs.session import run_experiment
from decentral.results.analysis.advantages import may_beat
from decentral.results.analysis.fairness import list_warnings
from decentral.results.reading.arm_conditions import Conditions, has_advantage
from decentral.results.reporting.headline import build_headline, explain_headline
from decentral.results.reporting.report import render_report
from decentral.results.reporting.sweep_tables import build_tuning_section

TOP = """
name = "plain"
nodes = 6
data = "quadratic"
train = { lr = 0.04, batch = 2, local_steps = 4 }
network = { name = "star", fast_mbps = 0.01, tcp = false }
run = { time_limit_s = 20 }
"""
EL = '[[arm]]\nname = "EL"\nalgorithm = "epidemic"\n'
PUSH = '[[arm]]\nname = "Push"\nalgorithm = "swift_push"\n'
SWIFT = '[[arm]]\nname = "SWIFT"\nalgorithm = "swift"\n'
SMALL = TOP.replace("nodes = 6", "nodes = 4").replace("= 20", "= 10")
CHEAP = "tune.seeds = [7]\ntune.candidates = 3\n"
FROM = 'tune.from = "first"\n'
SLOW_LINKS = 'sweep."network.fast_mbps" = [0.01, 0.02]\n'
MORE_LINKS = SLOW_LINKS.replace("0.02", "0.02, 0.04")
ALL_KEYS = {"train.lr", "train.local_steps", "topology.degree"}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(text):
    Path("my.toml").write_text(text, encoding="utf-8")
    return Path("my.toml")


def plan(text, *overrides, tune=True, **options):
    return load_study_file(write(text), overrides, tune=tune, **options)


def run(text, **options):
    return dc.run(write(text), out="runs", executor="inline", cores=1, report=False, **options)


def list_candidates(study, base):
    """Return the swept values of the candidates that the tuning tries for an arm."""
    tried = [study.experiment.variants[arm.name] for arm in study.tuning.experiment.arms]
    return [variant.values for variant in tried if variant.arm == base]


def list_keys(study, base):
    return {key for values in list_candidates(study, base) for key in values}


def read_choices(folder):
    variants = json.loads((folder / "resolved.json").read_text(encoding="utf-8"))["variants"]
    return {name: variant["values"] for name, variant in variants.items()}


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    "compute",
    [
        'compute = { time_per_round = "match_comm", recipients = 1 }',
        "",
        "compute.time_per_round = 0.5",
        "compute.time_per_step = 0.1",
    ],
)
def test_every_arm_gets_equally_many_valid_candidates_on_the_same_processors(compute):
    text = f'{TOP}{compute}\n{SWIFT}[[arm]]\nname = "AD"\nalgorithm = "adpsgd"\n'
    study = plan(text, "tune.seeds=[7]")
    (written, _) = plan(text, tune=False).jobs
    for base, key in (("SWIFT", "topology.degree"), ("AD", "algorithm.exchanges")):
        candidates = list_candidates(study, base)
        assert len(set(map(repr, candidates))) == len(candidates) == DEFAULT_CANDIDATES
        assert candidates[0] == {"train.lr": 0.04, "train.local_steps": 4, key: 3}
        assert {each["train.lr"] for each in candidates} == {0.01, 0.02, 0.04, 0.08, 0.16}
    assert min(each["topology.degree"] for each in list_candidates(study, "SWIFT")) == 2
    assert all(each["algorithm.exchanges"] <= each["train.local_steps"] for each in candidates)
    for job in (*study.jobs, *study.tuning.jobs):
        step_ns = job.world.compute.nominal_ns / job.arm.train.local_steps
        assert step_ns == pytest.approx(written.world.compute.nominal_ns / 4, abs=1)


@pytest.mark.parametrize(("written", "final"), [("", 0.0), ("data.validation=0.3", 0.3)])
def test_tuning_jobs_hold_out_samples_and_never_see_the_test_split(written, final):
    study = plan(TOP + CHEAP + EL, *filter(None, [written]))
    tuning = {(job.seed, job.arm.evaluate.split, job.arm.data.validation) for job in study.tuning.jobs}
    assert tuning == {(7, "validation", final or 0.1)}
    assert {(job.seed, job.arm.evaluate.split, job.arm.data.validation) for job in study.jobs} == {
        (1, "test", final)
    }


@pytest.mark.parametrize(
    ("old", "new", "keys", "reason"),
    [
        ("fast_mbps = 0.01", "fast_mbps = 0.01", ALL_KEYS, None),
        ('"star", fast_mbps = 0.01', '"ideal"', {"train.lr"}, "free on unlimited links"),
        ("time_limit_s = 20 }", "max_rounds = 9 }", {"train.lr"}, "neither run.time_limit_s nor a target"),
        ("time_limit_s = 20 }", "max_rounds = 9 }\ntarget = 1", {"train.lr", "topology.degree"}, "steps"),
        ("local_steps = 4", "full_epochs = 0.5", {"train.lr", "train.full_epochs", "topology.degree"}, None),
    ],
)
def test_communication_is_tuned_only_if_it_has_a_cost(old, new, keys, reason):
    study = plan(TOP.replace(old, new) + "tune = { seeds = [7], candidates = 7 }\n" + EL)
    assert list_keys(study, "EL") == keys
    assert len(list_candidates(study, "EL")) == 7
    notes = [note.text for note, _ in study.experiment.remarks]
    assert [reason in text for text in notes] == [True] * bool(reason)


@pytest.mark.parametrize(
    ("line", "override", "key", "advice"),
    [
        ("train.lr = 0.1", None, "train.lr", 'delete train.lr = 0.1 from arm "EL"'),
        ("topology.degree = 2", None, "topology.degree", 'delete topology.degree = 2 from arm "EL"'),
        ('topology = "ring"', None, "topology.degree", 'delete topology = "ring" from arm "EL"'),
        ("", "arm.EL.train.local_steps=2", "train.local_steps", "remove the option --set"),
    ],
)
def test_a_value_of_an_arm_stays_fixed_and_the_plan_names_its_line(line, override, key, advice):
    study = plan(f"{TOP}{CHEAP}{PUSH}{EL}{line}\n", *filter(None, [override]))
    assert list_keys(study, "EL") == ALL_KEYS - {key}
    (warning,) = describe_fixed_settings(study)
    assert 'of "Push", but not of "EL"' in warning
    assert advice in warning


def test_an_algorithm_without_a_setting_has_not_fixed_it_and_an_option_fixes_all_arms():
    study = plan(f'{TOP}{CHEAP}{EL}[[arm]]\nalgorithm = "localsgd"\n', "train.lr=0.1")
    assert list_keys(study, "EL") == ALL_KEYS - {"train.lr"}
    assert list_keys(study, "localsgd") == {"train.local_steps"}
    assert describe_fixed_settings(study) == []


def test_the_top_level_and_its_small_table_give_the_center():
    text = f"{TOP}{CHEAP}topology.degree = 2\nsmall.train.lr = 0.2\n{EL}"
    first, *_ = list_candidates(plan(text, small=True), "EL")
    assert first == {"train.lr": 0.2, "train.local_steps": 4, "topology.degree": 2}


def test_an_arm_with_few_valid_candidates_runs_them_all():
    study = plan(TOP + SWIFT, "train.lr=0.1", "train.local_steps=2", "tune.seeds=[7]")
    assert sorted(each["topology.degree"] for each in list_candidates(study, "SWIFT")) == [2, 3, 5]


def test_a_written_grid_runs_exactly_without_the_flag_and_is_sampled_with_it():
    text = f'{TOP}sweep."train.lr" = [0.03, 0.04, 0.07]\ntune.seeds = [7]\n{EL}'
    assert list_candidates(plan(text, tune=False), "EL") == [{"train.lr": lr} for lr in (0.03, 0.04, 0.07)]
    sampled = list_candidates(plan(text, "tune.candidates=6"), "EL")
    assert Counter(each["train.lr"] for each in sampled) == {0.03: 2, 0.04: 2, 0.07: 2}
    assert sampled[0] == {"train.lr": 0.04, "train.local_steps": 4, "topology.degree": 3}


def test_a_table_without_a_grid_acts_like_the_flag():
    text = TOP + CHEAP + SLOW_LINKS + EL
    assert plan(text, tune=False).experiment.resolved() == plan(text).experiment.resolved()


def test_built_in_algorithms_declare_their_setting_for_the_models_per_round():
    for name, cls in registry.built_in_components("algorithm").items():
        if own := registry.find_chosen_setting("algorithm", cls):
            assert cls.models_per_round_key == f"algorithm.{own}", name
        elif registry.requires_argument(cls, "topology"):
            assert cls.models_per_round_key == "topology.degree", name


@pytest.mark.slow
def test_a_custom_algorithm_declares_its_key():
    Path("fan.py").write_text(
        "from dataclasses import dataclass\n"
        "@dataclass(frozen=True)\n"
        "class Fan:\n"
        "    synchronous = False\n"
        "    models_per_round_key = 'algorithm.fanout'\n"
        "    local_steps: int\n"
        "    fanout: int = 2\n"
        "    def volume(self, n): return self.fanout\n"
        "    def run(self, node): pass\n"
        "class Wrong(Fan):\n"
        "    models_per_round_key = 'fanout'\n",
        encoding="utf-8",
    )
    assert "algorithm.fanout" in list_keys(plan(f'{TOP}{CHEAP}algorithm = "fan:Fan"'), "Fan")
    with pytest.raises(ConfigError, match="models_per_round_key is 'fanout'"):
        plan(f'{TOP}{CHEAP}algorithm = "fan:Wrong"')


def test_the_sample_has_every_valid_point_once_and_covers_pairs_of_axes():
    rng = random.Random(1)
    for _ in range(20):
        sizes = [rng.randint(1, 5) for _ in range(rng.randint(1, 3))]
        start, *others = rng.sample(points := [*product(*map(range, sizes))], len(points))
        valid = {point for point in others if rng.random() < 0.7}
        assert sorted(spread_indices(sizes, start, valid.__contains__)) == sorted(valid)
    first = [(2, 2, 2), *islice(spread_indices([5, 5, 5], (2, 2, 2), bool), 11)]
    for one, other in ((0, 1), (0, 2), (1, 2)):
        assert len({(point[one], point[other]) for point in first}) == 12


def test_an_arm_has_an_advantage_exactly_if_it_tuned_what_its_rival_has_fixed():
    rng = random.Random(2)
    settings = {"name": "A", "nodes": 2}
    for _ in range(100):
        own, other = ([rng.choice(["tuned", "fixed", "absent"]) for _ in range(3)] for _ in range(2))
        arms = []
        for states in (own, other):
            record = {
                kind: {str(i): "" for i in range(3) if states[i] == kind} for kind in ("tuned", "fixed")
            }
            arms.append(Conditions(settings, variant={"tuning": record}))
        expected = ("tuned", "fixed") in zip(own, other, strict=True)
        assert has_advantage(*arms, is_final=rng.random() < 0.5) == expected


@pytest.mark.parametrize(
    ("lines", "stops"),
    [("target = 1", True), ("", False), ('target = 1\ntune.criterion = "final_metric"', False)],
)
def test_a_target_makes_the_time_the_default_criterion(lines, stops):
    study = plan(f'{TOP}{lines}\ntune.seeds = [7]\nsweep."train.lr" = [0.1, 0.2]\n{EL}', tune=False)
    assert {job.arm.run.stop_at_target for job in study.tuning.jobs} == {stops}


@pytest.mark.parametrize(
    ("entry", "rows"),
    [
        ("train.lr, algorithm.recipients", [[0.07, 2], [0.13, 5], [0.21, 3]]),
        ("train.lr, network.concurrency", [[0.07, 1], [0.13, 2], [0.21, 1]]),
    ],
)
def test_one_arm_lists_combinations_while_another_has_a_plain_grid(entry, rows):
    text = f'{TOP}tune.seeds = [7]\n{PUSH}sweep."{entry}" = {rows}\n{EL}sweep."train.lr" = [0.05, 0.1, 0.2]\n'
    study = plan(text, tune=False)
    assert [[*values.values()] for values in list_candidates(study, "Push")] == rows
    assert list_candidates(study, "EL") == [{"train.lr": lr} for lr in (0.05, 0.1, 0.2)]
    assert [arm.name for arm in study.with_best_variants({}).experiment.arms] == ["Push", "EL"]


@pytest.mark.slow
def test_an_option_is_checked_only_against_the_arms_that_run():
    write(f'{TOP}sweep."topology.degree" = [2, 3]\n{PUSH}{EL}')

    def validate(*words):
        return CliRunner().invoke(app, ["validate", "my.toml", "--set", "algorithm.recipients=2", *words])

    assert "is valid" in validate("--arm", "Push", "--tune", "--set", "tune.candidates=2").output
    assert "has no such setting" in validate("--arm", "EL").output
    assert "has no such setting" in validate().output


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    """A tuned run in which EL has a fixed degree. Its tuning was interrupted and then resumed."""
    folder = tmp_path_factory.mktemp("first")
    goal = 'target = 1000\ntune.criterion = "final_metric"\n'
    options = RunOptions(
        out=Path("runs"), executor="inline", command=(), report=False, on_start=lambda _: False
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        study = plan(f"{SMALL}{CHEAP}{goal}{PUSH}{EL}topology.degree = 2\n")
        with pytest.raises(Interrupted), closing(make_display(StringIO())) as display:
            run_experiment(study, options, display)
        (stopped,) = Path("runs").iterdir()
        clear_launcher(RunFolder(stopped / "tuning"))
        with pytest.raises(ConfigError, match="has not finished its tuning"):
            plan(f"{SMALL}tune.from = '{stopped}'\n{EL}")
        dc.run(resume=stopped, out="runs", cores=1, report=False)
        return stopped.resolve().rename(folder / "first")


@pytest.mark.slow
def test_a_resumed_tuning_chooses_the_best_candidate_and_reports_it(first):
    tried = dc.read(first / "tuning").logs
    last = tried.evaluations.sort_values("time_s").groupby(["arm", "node"], observed=True)["score"].last()
    distances = last.groupby("arm", observed=True).mean()
    candidates = read_choices(first / "tuning")
    for arm, values in read_choices(first).items():
        assert values == candidates[distances[distances.index.str.startswith(arm)].idxmin()]
    logs = dc.read(first).logs
    rows = build_tuning_section(logs).values.rows
    assert [(row[0].text, row[2].text) for row in rows] == [("Push", "0.125"), ("EL", "0.125")]
    assert build_headline(logs).startswith("The final distance")
    assert 'delete topology.degree = 2 from arm "EL"' in explain_headline(logs)
    assert not may_beat(logs, "Push", ["EL"], "node_avg")
    assert may_beat(logs, "EL", ["Push"], "node_avg")
    is_at_edge = any(values["train.lr"] in (0.01, 0.16) for values in read_choices(first).values())
    assert any("edge of the search space" in text and "train.lr" in text for text in list_warnings(logs)) == (
        is_at_edge
    )


@pytest.mark.slow
def test_only_new_arms_changed_arms_and_new_scenarios_are_tuned_again(first):
    top = f"{SMALL}tune.from = '{first}'\n"
    study = plan(f"{top}{SLOW_LINKS}{PUSH}{EL}{SWIFT}", tune=False)
    tried = Counter(
        (base, values["network.fast_mbps"])
        for base in ("Push", "EL", "SWIFT")
        for values in list_candidates(study, base)
    )
    assert tried == dict.fromkeys([("Push", 0.02), *product(["EL", "SWIFT"], [0.01, 0.02])], 3)
    assert {(job.seed, job.arm.run.stop_at_target) for job in study.tuning.jobs} == {(7, False)}
    assert "keeps the values of first in 1 of 2 scenarios" in describe_tuning(study)[0]
    for change, cause in {
        "train.momentum=0.5": "train.momentum",
        "compute.time_per_step=0.1": "compute.time_per_step",
        "train.lr=0.05": "its search space",
    }.items():
        study = plan(top + PUSH, change, tune=False)
        assert list_candidates(study, "Push")
        assert f"tuned again, because {cause} has changed" in study.experiment.remarks[-1][0].text
    with pytest.raises(ConfigError, match=r"tune.seeds = \[8\]: first was tuned with \[7\]"):
        plan(top + PUSH, "tune.seeds=[8]")


@pytest.mark.slow
def test_a_run_with_earlier_values_needs_the_earlier_run_no_longer(first):
    shutil.copytree(first, "first")
    second = run(f"{SMALL}{FROM}{PUSH}{EL}topology.degree = 2\n").folder
    shutil.rmtree("first")
    assert not (second / "tuning").exists()
    assert read_choices(second) == read_choices(first)
    logs = dc.read(second).logs
    assert "The values of Push and EL come from the earlier run first." in render_report(logs, [])
    assert not may_beat(logs, "Push", ["EL"], "node_avg")
    assert load_study_file(second / "experiment.toml").tuning is None
    assert plan(f"{SMALL}tune.from = '{second}'\n{PUSH}").tuning is None


@pytest.mark.slow
def test_one_set_of_values_serves_new_scenarios_and_new_arms_are_tuned_in_the_earlier_ones():
    shared = "tune = { seeds = [7], candidates = 2, per_scenario = false }\n"
    run(SMALL + shared + SLOW_LINKS + EL).folder.rename("first")
    with pytest.raises(ConfigError, match=r"lacks the scenario with network.fast_mbps = 0.02"):
        plan(SMALL + FROM + EL + PUSH)
    assert plan(SMALL + FROM + EL, "network.fast_mbps=0.5").tuning is None
    second = run(SMALL + FROM + MORE_LINKS + EL + PUSH).folder
    tried = dc.read(second / "tuning").logs.arms
    assert Counter(" ".join(arm.split()[:2]) for arm in tried) == {
        "Push fast_mbps=0.01": 2,
        "Push fast_mbps=0.02": 2,
    }
    choices = read_choices(second)
    earlier = read_choices(Path("first"))["EL fast_mbps=0.01"]
    assert choices["EL fast_mbps=0.04"] == earlier | {"network.fast_mbps": 0.04}
    assert choices["Push fast_mbps=0.04"] == choices["Push fast_mbps=0.01"] | {"network.fast_mbps": 0.04}
    assert "The values of EL come from" in build_tuning_section(dc.read(second).logs).text


@pytest.mark.slow
def test_scenarios_that_were_tuned_for_the_time_are_ranked_by_it():
    """One model of EL travels for 6 s or more. By then, a node that trains alone has reached the target."""
    text = """
        nodes = 4
        seeds = [1, 2, 3]
        target = 0.5
        data = "digits"
        train = { lr = 0.1, batch = 8, local_steps = 16 }
        network = { name = "star", tcp = false }
        run = { time_limit_s = 12, test_every_s = 0.5 }
        tune = { seeds = [7], candidates = 2 }
        arm = [{ algorithm = "epidemic" }, { algorithm = "alone" }]
        sweep."network.fast_mbps" = [0.02, 0.03]
    """
    headline = build_headline(run(text, tune=True).logs)
    assert headline.startswith("alone is the fastest to 50 % accuracy in 2 of the 2 scenarios")

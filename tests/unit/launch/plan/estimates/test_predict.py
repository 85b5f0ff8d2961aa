"""Tests that predictions match real jobs exactly for the emulated rounds, and closely when extrapolated."""

from __future__ import annotations

import math
import os
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from decentral import NS_PER_S
from decentral.errors import ConfigError, Interrupted
from decentral.launch.cli import app
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.schema import Arm, Experiment
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.estimates import predict as module
from decentral.launch.plan.estimates.dry_run import MESSAGE_OUTCOMES, Prediction
from decentral.launch.plan.estimates.predict import predict, prediction_tables
from decentral.launch.plan.estimates.traffic import estimate_traffic
from decentral.launch.plan.study import build_study, without_training
from tests.support.asynchronous_arms import make_network_arm, star
from tests.support.harness import SilentDisplay, arm, events, run
from tests.support.tiers import mark_exhaustive

NETWORK = {"name": "star", "settings": {"stragglers": 4, "latency_ms": 0.01, "tcp": False}}
QUADRATIC = {"name": "quadratic", "settings": {"d": 203}, "partition": {"name": "iid"}}
DIGITS = {"name": "digits", "partition": {"name": "iid"}}
SLOW: dict[str, Any] = {"network": NETWORK, "compute": {"time_per_round": 4e-4}, "data": QUADRATIC}


class RecordingDisplay(SilentDisplay):
    """A display that records which jobs started and whether it was closed."""

    def __init__(self) -> None:
        super().__init__()
        self.jobs: list[tuple[str, int]] = []
        self.closed = False

    def announce_jobs(self, jobs: Any, nodes: int, max_rounds: int) -> None:
        pass

    def job_started(self, arm: str, seed: int, *_: Any, **__: Any) -> None:
        self.jobs.append((arm, seed))

    def job_ended(self, arm: str, seed: int, state: str, message: str) -> None:
        pass

    def close(self) -> None:
        self.closed = True


def untrained_jobs(experiment: Experiment) -> Sequence[JobSpec]:
    """Return all jobs of the experiment, with training disabled."""
    return build_study(without_training(experiment)).jobs


def predict_arm(settings: Arm, rounds: int = 20, seeds: tuple[int, ...] = (1,)) -> list[Prediction]:
    """Return the predictions for one arm, one per seed."""
    return predict(
        untrained_jobs(Experiment(name="test", seeds=seeds, arms=(settings,))), rounds, RecordingDisplay()
    )


def predicted_totals(prediction: Prediction) -> dict[str, tuple[float, float]]:
    """Return the predicted number of messages and bytes for each outcome, such as sent or dropped."""
    return {
        fate: (prediction.outcomes[fate].messages, prediction.outcomes[fate].bytes)
        for fate in MESSAGE_OUTCOMES
    }


def logged_totals(folder: Path) -> dict[str, tuple[float, float]]:
    """Return the logged number of messages and bytes for each outcome, such as sent or dropped."""
    links = [line for line in events(folder / "network.jsonl") if line["event"] == "links"]
    drops = ("dropped_flush", "dropped_abort", "dropped_loss")
    fates = {**{fate: (fate,) for fate in MESSAGE_OUTCOMES[:3]}, "dropped": drops, "queued": ("dropped_end",)}
    return {
        fate: (
            sum(sum(line[name]) for line in links for name in names),
            sum(sum(line[f"{name}_bytes"]) for line in links for name in names),
        )
        for fate, names in fates.items()
    }


class TestFullEmulation:
    @pytest.mark.exhaustive_repeats
    @pytest.mark.slow
    def test_prediction_matches_the_trained_job(self, tmp_path: Path) -> None:
        settings = make_network_arm("divshare", {"recipients": 3}, rounds=10, **SLOW)
        result = run(settings, tmp_path)
        prediction = predict_arm(settings)[0]
        network = events(tmp_path / "network.jsonl")
        assert prediction.is_complete
        assert prediction.emulated_rounds == prediction.rounds == (10, 10)
        assert predicted_totals(prediction) == logged_totals(tmp_path)
        assert prediction.time_s == network[-1]["time_s"]
        assert prediction.per_round["made"].messages == 3 * 4
        ages = [age for node in result.column("round", "staleness") for age in node if age is not None]
        assert prediction.staleness == pytest.approx(sum(ages) / len(ages))
        assert 0 < prediction.consensus < 1
        uplinks = [line for line in network if line["event"] == "uplink"]
        slow = [line["utilisation"] for line in uplinks if line["rate_bps"] < 30e6]
        assert {name: links.nodes for name, links in prediction.uplinks.items()} == {"fast": 4, "slow": 4}
        assert prediction.uplinks["slow"].busy == pytest.approx(sum(slow) / 4)
        assert prediction.uplinks["slow"].arrived < 0.5 < prediction.uplinks["fast"].arrived <= 1

    @pytest.mark.slow
    def test_exchanged_optimizer_state_adds_to_the_message_size(self, tmp_path: Path) -> None:
        """Adam keeps two state values per parameter, which triples the size of every fragment."""
        totals_by_state = {}
        for state in ("keep", "exchange"):
            train = {"optimizer": {"name": "Adam"}, "optimizer_state": state}
            tables = {"data": DIGITS, "train": train, "network": star(tcp=True)}
            settings = make_network_arm("divshare", {"recipients": 3}, rounds=2, **tables)
            totals_by_state[state] = predicted_totals(predict_arm(settings)[0])
        assert totals_by_state["exchange"]["made"] == (
            totals_by_state["keep"]["made"][0],
            3 * totals_by_state["keep"]["made"][1],
        )
        result = run(settings, tmp_path)
        assert totals_by_state["exchange"] == logged_totals(tmp_path)
        assert result.models.shape[1] == compose_job(settings, 1).world.outline.parameters / 3, (
            "the result contains no optimizer state"
        )

    @pytest.mark.slow
    def test_every_arm_and_seed_is_predicted_once(self) -> None:
        arms = (arm(name="a", **SLOW), make_network_arm("swift_push", {"recipients": 2}, **SLOW))
        display = RecordingDisplay()
        predictions = predict(untrained_jobs(Experiment(name="test", seeds=(3, 5), arms=arms)), 20, display)
        names = [("a", 3), ("a", 5), ("test", 3), ("test", 5)]
        assert [(each.job.arm.name, each.job.seed) for each in predictions] == display.jobs == names
        assert display.closed
        assert predictions[0].time_s != predictions[1].time_s, "stragglers depend on the seed"

    def test_unlimited_uplinks_form_one_group(self) -> None:
        prediction = predict_arm(arm())[0]
        assert list(prediction.uplinks) == ["all"]
        assert (prediction.uplinks["all"].arrived, prediction.uplinks["all"].busy) == (1.0, 0.0)

    def test_wall_clock_job_is_predicted_in_emulated_time(self) -> None:
        emulated, paced = arm(**SLOW), arm(**SLOW, run={"max_rounds": 5, "clock": "wall"})
        assert predicted_totals(predict_arm(paced)[0]) == predicted_totals(predict_arm(emulated)[0])

    def test_measured_compute_time_is_rejected(self) -> None:
        with pytest.raises(ConfigError, match=r"compute\.time_per_round"):
            predict_arm(arm(compute={"time_per_round": "measured"}))

    def test_sigint_interrupts_the_prediction(self, monkeypatch: pytest.MonkeyPatch) -> None:
        original = module.emulate_job

        def emulate(*arguments: Any, **keys: Any) -> Any:
            os.kill(os.getpid(), signal.SIGINT)
            return original(*arguments, **keys)

        monkeypatch.setattr(module, "emulate_job", emulate)
        display = RecordingDisplay()
        with pytest.raises(Interrupted):
            predict(untrained_jobs(Experiment(name="test", arms=(arm(),))), 20, display)
        assert display.closed


class TestExtrapolation:
    @pytest.mark.exhaustive_repeats
    @pytest.mark.slow
    @pytest.mark.parametrize(
        "settings",
        [
            make_network_arm("divshare", {"recipients": 3}, rounds=60, **SLOW),
            make_network_arm("divshare", {"recipients": 3, "flush": False}, rounds=60, **SLOW),
            make_network_arm("swift_push", {"recipients": 3}, rounds=60, **SLOW),
            arm(**SLOW, run={"max_rounds": 60}),
            arm(**SLOW, run={"max_rounds": None, "time_limit_s": 0.1}),
            make_network_arm(
                "divshare", {"recipients": 3}, **SLOW, run={"max_rounds": None, "time_limit_s": 0.0241}
            ),
        ],
        ids=["flush", "no flush", "whole models", "synchronous", "synchronous, time", "time"],
    )
    def test_extrapolation_is_close_to_the_full_emulation(self, settings: Arm) -> None:
        extrapolated, full = predict_arm(settings, 20)[0], predict_arm(settings, 1000)[0]
        assert (extrapolated.is_complete, full.is_complete) == (False, True)
        assert max(extrapolated.emulated_rounds) == 20
        assert extrapolated.time_s == pytest.approx(full.time_s, rel=0.03)
        assert extrapolated.rounds == pytest.approx(full.rounds, abs=1)
        for unit in ("messages", "bytes"):
            tolerance = 0.05 * getattr(full.outcomes["made"], unit)
            per_round = 0.05 * getattr(full.per_round["made"], unit)
            for fate in MESSAGE_OUTCOMES:
                expected, actual = (
                    getattr(full.outcomes[fate], unit),
                    getattr(extrapolated.outcomes[fate], unit),
                )
                assert actual == pytest.approx(expected, abs=tolerance)
                expected, actual = (
                    getattr(full.per_round[fate], unit),
                    getattr(extrapolated.per_round[fate], unit),
                )
                assert actual == pytest.approx(expected, abs=per_round)
        for name, uplinks in full.uplinks.items():
            assert extrapolated.uplinks[name].arrived == pytest.approx(uplinks.arrived, abs=0.02)
            assert extrapolated.uplinks[name].busy == pytest.approx(uplinks.busy, abs=0.02)

    def test_no_extrapolation_if_the_time_limit_is_reached_first(self) -> None:
        prediction = predict_arm(arm(**SLOW, run={"max_rounds": 60, "time_limit_s": 0.004}), 10)[0]
        assert prediction.is_complete
        assert prediction.rounds[1] < 10


class TestPartialModels:
    """Tests of algorithms that send parts of a model and do not declare their traffic volume."""

    def subsampling(self, name: str, part: int, compute: dict[str, Any], **run_: Any) -> Arm:
        return arm(
            algorithm={"name": f"tests.support.sparse_algorithms:{name}", "settings": {"part": part}},
            fragments={"count": 1},
            **{**SLOW, "compute": compute},
            run=run_,
        )

    @pytest.mark.slow
    @pytest.mark.parametrize("compute", [{"time_per_round": 1e-4}, {"time_per_round": "match_comm"}])
    @pytest.mark.parametrize("part", mark_exhaustive([3, 10], except_for=[3]))
    @pytest.mark.parametrize("name", ["Subsampling", "Synchronous"])
    def test_prediction_matches_the_trained_job(
        self, name: str, part: int, compute: dict[str, Any], tmp_path: Path
    ) -> None:
        settings = self.subsampling(name, part, compute, max_rounds=12)
        result = run(settings, tmp_path)
        prediction = predict_arm(settings)[0]
        assert prediction.is_complete
        assert predicted_totals(prediction) == logged_totals(tmp_path)
        assert prediction.time_s == events(tmp_path / "network.jsonl")[-1]["time_s"]
        rounds = [len(times) for times in result.column("round", "time_s")]
        assert prediction.rounds == (min(rounds), max(rounds))
        job = compose_job(settings, 1)
        traffic = estimate_traffic(job)
        assert traffic is not None
        assert traffic.messages == pytest.approx(prediction.per_round["made"].messages)
        assert 4 * job.world.outline.parameters * traffic.models == pytest.approx(
            prediction.per_round["made"].bytes
        )

    @pytest.mark.exhaustive_repeats
    @pytest.mark.slow
    @pytest.mark.parametrize("merge_at_end", [False, True])
    @pytest.mark.parametrize("name", ["sgp", "shatter", "teleportation", "dpsgd"])
    def test_traffic_of_built_in_algorithms_matches_the_trained_job(
        self, name: str, merge_at_end: bool, tmp_path: Path
    ) -> None:
        settings = arm(
            algorithm={"name": name, "settings": {"active": 4} if name == "teleportation" else {}},
            fragments={"count": 4 if name == "shatter" else 1},
            topology={"name": "vn_regular" if name == "shatter" else "regular", "settings": {"degree": 3}},
            run={"merge_at_end": merge_at_end},
            **SLOW,
        )
        run(settings, tmp_path)
        prediction = predict_arm(settings)[0]
        assert predicted_totals(prediction) == logged_totals(tmp_path)
        assert prediction.time_s == events(tmp_path / "network.jsonl")[-1]["time_s"]
        job, merged = compose_job(settings, 1), 2 * 7 / 8 / 5 if merge_at_end else 0
        traffic = estimate_traffic(job)
        assert traffic is not None
        models = prediction.per_round["made"].bytes / job.world.outline.model_bytes
        assert traffic.models == pytest.approx(models - merged, rel=1e-3)

    @pytest.mark.exhaustive_repeats
    @pytest.mark.slow
    @pytest.mark.parametrize("name", ["topk", "subsampling", "choco", "jwins"])
    def test_sparse_message_sizes_match_the_trained_job(self, name: str, tmp_path: Path) -> None:
        """Message sizes include the indices, whose encoded length does not depend on their values."""
        settings = arm(algorithm={"name": name}, fragments={"count": 1}, topology={"name": "ring"}, **SLOW)
        run(settings, tmp_path)
        prediction, job = predict_arm(settings)[0], compose_job(settings, 1)
        assert predicted_totals(prediction) == logged_totals(tmp_path)
        traffic = estimate_traffic(job)
        assert traffic is not None
        assert 4 * job.world.outline.parameters * traffic.models == pytest.approx(
            prediction.per_round["made"].bytes
        )

    @pytest.mark.slow
    def test_extrapolation_matches_the_trained_job(self, tmp_path: Path) -> None:
        compute = {"time_per_round": "match_comm"}
        settings = self.subsampling("Subsampling", 3, compute, max_rounds=None, time_limit_s=0.01)
        result = run(settings, tmp_path)
        prediction = predict_arm(settings)[0]
        rounds = {len(times) for times in result.column("round", "time_s")}
        assert not prediction.is_complete
        assert set(prediction.rounds) == rounds == {math.floor(0.01 / (3 * 4 * 68 * 8 / 60e6))}
        assert prediction.time_s == pytest.approx(events(tmp_path / "network.jsonl")[-1]["time_s"])
        assert predicted_totals(prediction)["made"] == pytest.approx(logged_totals(tmp_path)["made"])

    @pytest.mark.parametrize("part", [3, 10])
    def test_match_comm_equals_the_transfer_time_of_enqueued_messages(self, part: int) -> None:
        """Each node sends 3 messages per round at 60 Mbit/s."""
        settings = self.subsampling("Subsampling", part, {"time_per_round": "match_comm"}, time_limit_s=0.01)
        sent_bytes = 3 * 4 * math.ceil(203 / part)
        assert compose_job(settings, 1).world.compute.nominal_ns == round(sent_bytes * 8 / 60e6 * NS_PER_S)
        calibrated = {"time_per_round": "match_comm", "match_comm": "calibrated"}
        nominal_ns = compose_job(
            self.subsampling("Subsampling", part, calibrated), 1
        ).world.compute.nominal_ns
        assert nominal_ns == pytest.approx(sent_bytes * 8 / 60e6 * NS_PER_S + 20_000, rel=0.2)


def test_tables_show_totals_and_rates_per_round() -> None:
    predictions = predict_arm(make_network_arm("divshare", {"recipients": 3}, rounds=60, **SLOW), 4)
    (_, header, (total,)), (_, rates_header, (rate,)) = prediction_tables(predictions)
    assert (len(total), len(rate)) == (len(header), len(rates_header))
    assert dict(zip(header, total, strict=True))["enqueued"] == "1.17 MB in 5760"
    assert dict(zip(header, total, strict=True))["emulated rounds"] == "the first 4"
    assert dict(zip(rates_header, rate, strict=True))["enqueued"] == "2.44 kB in 12"
    assert rate[5].startswith("fast ")
    assert not any(math.isnan(amount.bytes) for amount in predictions[0].outcomes.values())


@pytest.mark.slow
def test_all_arms_show_their_consensus_distance_at_the_same_time(tmp_path: Path) -> None:
    """The synchronous arm finishes within the emulated rounds, long after the asynchronous arm's prefix."""
    limits = {"max_rounds": None, "time_limit_s": 0.02, "test_every_s": 0.001}
    arms = [
        make_network_arm(name, **SLOW).model_copy(update={"name": name}) for name in ("divshare", "epidemic")
    ]
    arms = [each.model_copy(update={"run": each.run.model_copy(update=limits)}) for each in arms]
    jobs = untrained_jobs(Experiment(name="test", seeds=(1,), arms=tuple(arms)))
    predictions = predict(jobs, 10, RecordingDisplay())
    assert "at 0.004 s in every arm" in module.prediction_notes(predictions)
    for job, prediction in zip(jobs, predictions, strict=True):
        run(job.arm, tmp_path / job.arm.name)
        logged = events(tmp_path / job.arm.name / "metrics.jsonl")
        distances = {line["time_s"]: line["consensus"] for line in logged if line["event"] == "evaluation"}
        assert prediction.consensus == pytest.approx(distances[0.004] / distances[0.0])


@pytest.mark.slow
def test_a_fast_scenario_does_not_change_the_prediction_of_a_slow_one(tmp_path: Path) -> None:
    (tmp_path / "sweep.toml").write_text(
        'name = "sweep"\nnodes = 4\ntopology = "ring"\ndata = "quadratic"\nnetwork = "star"\n'
        "train = { lr = 0.1, batch = 2, local_steps = 1 }\nrun.max_rounds = 4\ncompute.time_per_step = 1e-6\n"
        '[[arm]]\nname = "A"\nalgorithm = "dpsgd"\n[[arm]]\nname = "B"\nalgorithm = "epidemic"\n'
    )

    def read_slow_consensus(bandwidths: list[float]) -> list[str]:
        options = ["--dry-run", "--predict", f"--set=sweep.network.fast_mbps={bandwidths}"]
        output = CliRunner().invoke(app, ["run", str(tmp_path / "sweep.toml"), *options]).output
        assert "at one time per scenario" in output, output
        return [line.split()[-2] for line in output.splitlines() if "fast_mbps=0.1 " in line][-2:]

    assert all(0 < float(percent) < 10 for percent in read_slow_consensus([0.1, 0.01]))
    assert read_slow_consensus([0.1, 1000]) == read_slow_consensus([0.1, 0.01])

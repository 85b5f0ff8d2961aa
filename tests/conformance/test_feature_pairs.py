"""Every pair of the features for custom code runs, and resumes to the same bits. No pair is refused."""

from itertools import combinations

import pytest

from decentral.launch.plan.checks.data_checks import check_with_data
from decentral.launch.plan.study import load_study_file
from tests.support import feature_parts
from tests.support.harness import run
from tests.support.resumed_runs import assert_resume_is_identical
from tests.support.tiers import mark_exhaustive

pytestmark = pytest.mark.slow

MODULE = feature_parts.__name__
FEATURES = (
    *("uses_torch", "predict_with", "data.model", "buffer", "norm", "sampling", "deadline", "fragments"),
    *("adversaries", "departures", "resume", "own map", "links"),
)
PAIRS = list(combinations(FEATURES, 2))
PAIRS_IN_CI = [
    ("uses_torch", "norm"),
    ("predict_with", "sampling"),
    ("data.model", "deadline"),
    ("buffer", "norm"),
    ("norm", "sampling"),
    ("fragments", "adversaries"),
    ("sampling", "departures"),
    ("own map", "links"),
]
"""These pairs have every feature except ``resume``, which adds nothing because every pair is resumed."""


def load_arm(features, folder, *, server):
    """Return the arm with ``features``, after the checks that precede a run."""
    algorithm = "Server" if server else "Gossip"
    if features & {"uses_torch", "predict_with"}:
        algorithm = f"Torch{algorithm}"
    model = "_".join(name for name in ("buffer", "norm") if name in features) or "plain"
    task = "digits" if "data.model" in features else f"{MODULE}:{model.upper()}"
    lines = [
        'name = "pair"',
        "nodes = 4",
        "seeds = [1]",
        f'algorithm.name = "{MODULE}:{algorithm}"',
        "train = { lr = 0.1, batch = 8, local_steps = 2, compile = false }",
        'network = { name = "star", fast_mbps = 1.0, stragglers = 1, straggler_factor = 20.0 }',
        "compute.time_per_round = 0.1",
        "run = { max_rounds = 4, time_limit_s = 20.0, test_after = 2 }",
        'data.partition = "iid"',
        f'data.name = "{task}"',
        "" if server else 'topology = "ring"',
        f"fragments.count = {3 if 'fragments' in features else 1}",
    ]
    optional = {
        "predict_with": "algorithm.predicts = true",
        "data.model": f'data.model = "{MODULE}:make_{model}"',
        "sampling": "algorithm.clients = 2",
        "deadline": "algorithm.deadline_s = 0.3",
        "own map": "" if server else "algorithm.has_own_map = true",  # FedAvg chooses its own map.
        "links": "algorithm.measures_links = true",
        "adversaries": 'adversaries = { count = 1, attack = "noise" }',
        "departures": "timeline = [{ from_s = 0.15, nodes = [1], away = true }]",
    }
    lines += [line for name, line in optional.items() if name in features]
    if server and "departures" in features and "deadline" not in features:
        lines.append("algorithm.deadline_s = 30.0")  # The key is required, but this deadline never passes.
    folder.mkdir()
    (folder / "pair.toml").write_text("\n".join(lines))
    study = load_study_file(folder / "pair.toml", ())
    check_with_data(study, "inline")
    return study.jobs[0].arm


def read_metrics(result):
    lines = [line for log in (*result.nodes, result.metrics) for line in log if line["event"] == "evaluation"]
    return [line[key] for line in lines for key in ("time_s", "test_loss", "test_acc") if key in line]


@pytest.mark.parametrize("pair", mark_exhaustive(PAIRS, except_for=PAIRS_IN_CI), ids="+".join)
def test_a_pair_of_features(pair, tmp_path, monkeypatch):
    features = set(pair)
    server = bool(features & {"sampling", "deadline"}) or not features & {
        "fragments",
        "predict_with",
        "own map",
    }
    arm = load_arm(features, tmp_path / "file", server=server)
    assert_resume_is_identical(arm, tmp_path / "resumed", monkeypatch)
    if neutral := features & {"predict_with", "buffer"}:
        others = features - neutral | ({"uses_torch"} if "predict_with" in features else set())
        plain = load_arm(others, tmp_path / "plain file", server=server)
        metrics = read_metrics(run(arm, tmp_path / "with"))
        assert metrics
        tolerance = 1e-5 if "buffer" in features else 0  # A model with a buffer may train on another engine.
        assert metrics == pytest.approx(read_metrics(run(plain, tmp_path / "without")), rel=tolerance, abs=0)

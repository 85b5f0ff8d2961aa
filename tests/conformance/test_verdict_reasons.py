"""The verdict of a small run says why an arm may not win, or what has helped or held it back."""

from __future__ import annotations

from html import unescape

import pytest

import decentral as dc
from decentral.results.analysis.winners import find_winners
from decentral.results.reporting.headline import summarize_for_terminal
from decentral.results.reporting.report import render_report

pytestmark = pytest.mark.slow

EXPERIMENT = """
name = "verdict"
nodes = 4
seeds = [1, 2, 3]
data = { name = "quadratic", d = 20, rows = 256, correlation = "none", validation = 0.2 }
train = { lr = 0.1, batch = 4, local_steps = 2 }
"""
LIMIT = "run.time_limit_s = 8.0\n"
ARMS = 'algorithm = "dpsgd"\n[[arm]]\nname = "A"\n[[arm]]\nname = "B"\n'


def run(folder, text):
    folder.mkdir(exist_ok=True)
    (folder / "e.toml").write_text(EXPERIMENT + text, encoding="utf-8")
    return dc.run(folder / "e.toml", out=folder, executor="inline", report=False)


def find_final_winner(results):
    return find_winners(results.logs, results.logs.arms).get("node_avg")


def read_verdict(results):
    return summarize_for_terminal(results.logs)[2].removeprefix("* significantly better").strip()


def assert_shown_everywhere(results, phrase):
    assert phrase in read_verdict(results)
    assert phrase in unescape(render_report(results.logs, ()))
    assert phrase in results.table("markdown").replace("\\", "")


@pytest.mark.parametrize(
    ("text", "line"),
    [
        (LIMIT + "compute.time_per_round = 1.0\n", "compute.time_per_sample = 0.125"),
        ("run.max_rounds = 4\n", "run.time_limit_s = 16 in place of run.max_rounds"),
    ],
)
def test_more_training_wins_nothing_if_it_was_an_advantage(text, line, tmp_path):
    results = run(tmp_path, text + ARMS + "train.local_steps = 8")
    assert results.summary["node_avg"]["B"] < results.summary["node_avg"]["A"]
    assert find_final_winner(results) is None
    assert "No arm is named the winner." in read_verdict(results)
    assert_shown_everywhere(results, f"For a fair comparison, give all arms {line}")


def test_an_arm_with_a_disadvantage_can_win(tmp_path):
    results = run(
        tmp_path, LIMIT + ARMS + "train.lr = 0.5\ncompute.slow_nodes = 1\ncompute.slow_factor = 1.2"
    )
    assert find_final_winner(results) == "B"


def test_a_last_merge_counts_as_time(tmp_path):
    text = f'{LIMIT}network = {{ name = "star", fast_mbps = 0.002 }}\n{ARMS.replace("dpsgd", "swift")}'
    verdict = read_verdict(run(tmp_path, text + "run.merge_at_end = true"))
    assert "but not equal time" in verdict
    assert "give all arms run.time_limit_s = 8, and run.merge_at_end = false." in verdict


@pytest.mark.parametrize("network", ['network = { name = "star", fast_mbps = 0.01 }\n', ""])
def test_a_server_with_its_own_link_can_win(network, tmp_path):
    """On the ideal network, only the arm with the server gets TCP."""
    server = 'algorithm = { name = "fedavg", server_upload_mbps = 100 }\ntrain.lr = 0.5'
    results = run(tmp_path, LIMIT + network + ARMS + server)
    assert find_final_winner(results) == "B"
    assert_shown_everywhere(results, "has an upload bandwidth of 100 Mbit/s, whereas a fast node has")


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    "lines",
    [
        'network = { name = "star", fast_mbps = 1.0 }\ntimeline = [{ rate_mbps = 0.2 }]\n',
        'network = { name = "star", fast_mbps = 1.0, stragglers = 4, sd_mbps = 0.0 }\n',
    ],
)
def test_the_default_link_of_a_server_is_named_if_all_nodes_are_slower(lines, tmp_path):
    text = LIMIT + lines + ARMS + 'algorithm.name = "fedavg"\n'
    verdict = read_verdict(run(tmp_path / "default", text))
    assert "of 1 Mbit/s, whereas a fast node has 0.2 Mbit/s" in verdict
    line = "algorithm.server_upload_mbps = 0.2"
    assert f"For equal links, set {line}." in verdict
    assert "For equal links" not in read_verdict(run(tmp_path / "equal", text + line))


def test_no_arm_beats_a_rival_whose_nodes_idled_after_their_last_round(tmp_path):
    """Both arms take 12 s, but three of the four nodes of SWIFT have finished after 4 s."""
    timeline = "timeline = [{ from_s = 1.5, until_s = 9.5, nodes = [0], away = true }]\n"
    results = run(tmp_path, "run.max_rounds = 4\n" + timeline + ARMS + 'algorithm = "swift"')
    assert results.summary["node_avg"]["A"] < results.summary["node_avg"]["B"]
    assert find_final_winner(results) is None
    assert_shown_everywhere(results, 'a node idles on average for 50 % of the job in "B"')
    assert "run.time_limit_s = 12 in place of run.max_rounds" in read_verdict(results)


def test_arms_with_different_initial_models_do_not_beat_each_other(tmp_path):
    results = run(tmp_path, LIMIT + ARMS + 'run.init = "independent"\ntrain.lr = 0.5')
    assert find_final_winner(results) is None
    assert 'give all arms run.init = "common"' in read_verdict(results)


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(("algorithm", "until_s"), [("fedavg", 7.5), ("dpsgd", 7.5), ("dpsgd", 3.0)])
def test_the_verdict_names_a_long_wait_for_an_offline_node(algorithm, until_s, tmp_path):
    timeline = f"timeline = [{{ from_s = 1.5, until_s = {until_s}, nodes = [0], away = true }}]\n"
    arms = f'arm = [{{ name = "A", algorithm = "swift" }}, {{ name = "B", algorithm = "{algorithm}" }}]'
    verdict = read_verdict(run(tmp_path, LIMIT + timeline + arms))
    assert ('"B" spent' in verdict) == (until_s > 4)
    assert '"A"' not in verdict
    assert ("algorithm.deadline_s" in verdict) == (algorithm == "fedavg")


def test_an_arm_without_learning_does_not_win_with_its_equal_models(tmp_path):
    results = run(tmp_path, LIMIT + ARMS.replace("dpsgd", "swift") + "train.lr = 1e-6")
    assert results.summary["node_std"]["B"] < results.summary["node_std"]["A"]
    assert set(find_winners(results.logs, results.logs.arms).values()) == {"A"}
    assert_shown_everywhere(results, '"B" learned almost nothing, and therefore cannot win')


def test_a_short_job_without_a_target_compares_only_final_results(tmp_path):
    results = run(tmp_path, LIMIT + "run.test_every_s = 1.0\n" + ARMS + "train.lr = 0.9")
    assert "B has the best final distance" in read_verdict(results)
    assert "reached" not in read_verdict(results)
    assert "time_to_target" not in find_winners(results.logs, results.logs.arms)
    assert "B reached distance 4 first" in read_verdict(results.view(target=4))


def test_the_terminal_shows_the_times_of_a_sweep(tmp_path):
    results = run(tmp_path, LIMIT + 'target = 5.0\nsweep."train.lr" = [0.2, 0.4]\nalgorithm = "dpsgd"')
    _, rows, _ = summarize_for_terminal(results.logs)
    assert [row[1] for row in rows] == ["final distance", "time to 5 (s)"]


def test_a_tuning_chooses_by_its_criterion_and_the_law_applies_to_its_final_jobs(tmp_path):
    text = f'{LIMIT}compute.time_per_round = 1.0\ntune.seeds = [9]\n{ARMS}sweep."train.local_steps" = [2, 8]'
    results = run(tmp_path, text)
    assert [arm["train"]["local_steps"] for arm in results.logs.settings.values()] == [2, 8]
    assert find_final_winner(results) is None
    assert "No arm beats an arm with slower processors." in read_verdict(results)


def test_arms_of_separate_runs_follow_the_law(tmp_path):
    slow = run(tmp_path / "slow", LIMIT + 'arm = [{ name = "A", algorithm = "dpsgd" }]')
    arm = 'arm = [{ name = "B", algorithm = "dpsgd", train.lr = 0.5 }]'
    equal = run(tmp_path / "equal", LIMIT + arm)
    fast = run(tmp_path / "fast", LIMIT + "compute.time_per_round = 0.5\n" + arm)
    assert find_final_winner(dc.read([slow.folder, equal.folder])) == "B"
    combined = dc.read([slow.folder, fast.folder])
    assert find_final_winner(combined) is None
    assert_shown_everywhere(combined, "No arm beats an arm with slower processors.")

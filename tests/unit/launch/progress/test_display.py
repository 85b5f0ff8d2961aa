"""Tests for the progress display, using a manual clock and an in-memory terminal."""

from __future__ import annotations

import io
import re

import pytest
from rich.console import Console

from decentral.launch.progress.display import (
    LiveTable,
    PlainLines,
    Progress,
    View,
    format_duration,
    make_display,
)
from decentral.launch.progress.hints import CheckpointHint, SlowEvaluationHint
from decentral.membership import Membership
from tests.support.manual_display import ManualClock, start_display


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def stream() -> io.StringIO:
    return io.StringIO()


def make_console(stream: io.StringIO, *, width: int = 120, height: int = 24) -> Console:
    return Console(
        file=stream, force_terminal=True, width=width, height=height, color_system=None, _environ={}
    )


def lines(stream: io.StringIO) -> list[str]:
    """Return the non-empty output lines without terminal escape sequences."""
    text = re.sub(r"\x1b\[[?\d;]*[A-Za-z]", "", stream.getvalue())
    return [line.strip() for line in text.splitlines() if line.strip()]


def test_lines_cover_plan_start_progress_notes_and_end(stream: io.StringIO, clock: ManualClock) -> None:
    display = Progress(PlainLines(stream), now=clock)
    display.announce_jobs([("EL", 1), ("D-PSGD", 1)], nodes=2, max_rounds=10)
    display.job_started("EL", 1, 2, 10, "acc")
    display.set_hosts({"localhost": (0, 1, 2, 3)})
    display.update_host("localhost", "running", 4)
    clock.now_s += 5.0
    display.progress(1, 3, 1.5)
    display.evaluated(0, 5, {"acc": 0.25}, 0.46)
    display.evaluated(1, 5, {"acc": 0.75}, 0.46)
    clock.now_s += 5.0
    display.progress(0, 2, 0.5)
    display.note("disk is nearly full")
    clock.now_s += 5.0
    display.job_ended("EL", 1, "failed", "node 1 died")
    display.close()
    assert lines(stream) == [
        "[0:00:00] 2 jobs with 2 nodes and up to 10 rounds each",
        "[0:00:00] EL seed 1 (1 of 2): started, 2 nodes, up to 10 rounds",
        "[0:00:10] EL seed 1 (1 of 2): round 5 of 10, acc 0.5 at 0.46 s, about 0:00:30 left",
        "[0:00:10] disk is nearly full",
        "[0:00:15] EL seed 1 (1 of 2): failed after 0:00:15, acc 0.5 at 0.46 s, node 1 died",
    ]


HOSTS = {f"h{i}": (i - 1,) for i in range(1, 10)} | {"h10": (9, 10, 11)}
"""Ten hosts with one node each. The observer and the timekeeper are on the last host."""


def start_on_ten_hosts(stream: io.StringIO, clock: ManualClock) -> Progress:
    display = Progress(PlainLines(stream), now=clock)
    display.announce_jobs([("EL", 1), ("EL", 2)], nodes=10, max_rounds=50)
    display.job_started("EL", 1, 10, 50)
    display.set_hosts(HOSTS)
    stream.seek(0)
    stream.truncate()
    return display


def test_line_is_printed_when_all_hosts_reach_a_state_or_one_is_lost(
    stream: io.StringIO, clock: ManualClock
) -> None:
    display = start_on_ten_hosts(stream, clock)
    for state in ("loading", "starting", "running", "ending", "done"):
        for number, name in enumerate(HOSTS):
            assert len(lines(stream)) == ("loading", "starting", "running", "ending", "done").index(state)
            display.update_host(name, state, 1)
            display.update_host(name, None, number)
    assert lines(stream) == [
        "[0:00:00]   10 hosts: loading",
        "[0:00:00]   10 hosts: starting",
        "[0:00:00]   10 hosts: running",
        "[0:00:00]   10 hosts: ending",
        "[0:00:00]   10 hosts: done",
    ]
    display.job_ended("EL", 1, "done", "")
    display.job_started("EL", 2, 10, 50)
    display.set_hosts(HOSTS)
    for name in HOSTS:
        display.update_host(name, "loading")
    assert lines(stream)[-1] == "[0:00:00]   10 hosts: loading", "the next job is reported like the first"
    display.progress(2, 7, None)
    display.update_host("h3", "lost", 0)
    for name in HOSTS.keys() - {"h3"}:
        display.update_host(name, "stopping")
    assert lines(stream)[-2:] == [
        "[0:00:00]   host h3  1 node, round 7 of 50, lost",
        "[0:00:00]   9 of 10 hosts: stopping",
    ]


def test_lines_show_slowest_fastest_and_unusual_hosts_and_stalls(
    stream: io.StringIO, clock: ManualClock
) -> None:
    display = start_on_ten_hosts(stream, clock)
    for name in list(HOSTS)[:9]:
        display.update_host(name, "running", 1)
    for node in range(10):
        display.progress(node, 35, None)
    display.progress(1, 40, None)
    clock.now_s += 6.0
    display.progress(6, 31, None)  # A late report does not move a node back to an earlier round.
    display.record_stall(2, "node 2 on host h3", "is stopped (SIGSTOP)", 2.0)
    clock.now_s += 6.0
    display.update_host("h4", "lost", 0)
    clock.now_s += 6.0
    display.tick()  # Nothing has changed, so nothing is printed.
    for node in range(10):
        display.progress(node, 45, None)
    clock.now_s += 6.0
    display.tick()
    display.record_stall(2, "node 2 on host h3", None, 0.0)
    messages = [line.partition("]")[2].strip() for line in lines(stream)]
    job = "EL seed 1 (1 of 2): round 35..40 of 50 on 10 hosts"
    assert [line.partition(", about")[0] for line in messages] == [
        job,
        "host h10  1 node, round 35 of 50, starting",
        "node 2 on host h3 is stopped (SIGSTOP) (for 2 s so far)",
        "host h4  1 node, round 35 of 50, lost",
        "EL seed 1 (1 of 2): round 45 of 50 on 9 of 10 hosts",
        "host h4  1 node, round 45 of 50, lost",
        "host h10  1 node, round 45 of 50, starting",
        "node 2 on host h3 is running again",
    ]


def test_lost_nodes_are_excluded_from_progress_and_remaining_time(
    stream: io.StringIO, clock: ManualClock
) -> None:
    display = start_display(PlainLines(stream), clock, "EL", 3, 10)
    display.set_hosts({"h1": (0, 3, 4), "h2": (1,), "h3": (2,)})
    for node, round_ in enumerate((2, 5, 5)):
        display.jobs["EL", 1].record_rounds(node, round_)
    display.node_lost(0)
    for node in (1, 2):
        display.evaluated(node, 5, {"acc": 0.5}, 0.46)
    clock.now_s += 6.0
    display.tick()
    # 12 rounds took 6 s.
    assert lines(stream)[-1].endswith("round 5 of 10 on 3 hosts, acc 0.5 at 0.46 s, about 0:00:05 left")


def test_lines_handle_hosts_without_nodes_and_the_loss_of_all_hosts(
    stream: io.StringIO, clock: ManualClock
) -> None:
    display = start_display(PlainLines(stream), clock, "EL", 2, 10)
    display.set_hosts({"h1": (2, 3), "h2": (0, 1)})
    display.progress(0, 4, None)
    clock.now_s += 6.0
    display.tick()
    assert "round 0..4 of 10 on 2 hosts" in lines(stream)[-1]
    for name in ("h1", "h2"):
        display.update_host(name, "lost", 0)
    display.progress(0, 6, None)
    clock.now_s += 6.0
    display.tick()
    assert [line.partition("]")[2].partition(", about")[0].strip() for line in lines(stream)[-5:]] == [
        "host h1  0 nodes, lost",
        "host h2  2 nodes, round 0..4 of 10, lost",
        "EL seed 1 (1 of 1): round 0..6 of 10 on 0 of 2 hosts",
        "host h1  0 nodes, lost",
        "host h2  2 nodes, round 0..6 of 10, lost",
    ]


@pytest.mark.parametrize(("has_several_hosts", "place"), [(True, " on h2"), (False, "")])
def test_the_lines_of_a_whole_job_name_its_host(stream, clock, has_several_hosts, place) -> None:
    display = start_display(PlainLines(stream), clock, "EL", 1, 10)
    display.has_several_hosts = has_several_hosts
    display.set_hosts({"h2": (0, 1, 2)})
    clock.now_s += 6.0
    display.progress(0, 4, None)
    display.job_ended("EL", 1, "done", "")
    assert f"round 4 of 10{place}, about" in lines(stream)[-2]
    assert lines(stream)[-1].endswith(f"done after 0:00:06{place}")


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("stream", "term", "no_color", "table"),
    [
        (Terminal(), "xterm-256color", "", True),
        (Terminal(), "xterm-256color", "1", True),
        (Terminal(), "dumb", "", False),
        (io.StringIO(), "xterm", "", False),
    ],
)
def test_live_table_is_used_only_on_capable_terminals(
    stream: io.StringIO, term: str, no_color: str, table: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TERM", term)
    if no_color:
        monkeypatch.setenv("NO_COLOR", no_color)
    else:
        monkeypatch.delenv("NO_COLOR", raising=False)
    display = make_display(stream)
    display.announce_jobs([("a", 1)], nodes=1, max_rounds=2)
    assert ("waiting" in stream.getvalue()) is table, "only the table has a line per job"
    display.job_started("a", 1, 1, 2)
    display.job_ended("a", 1, "failed", "")
    display.close()
    assert ("\x1b[1;31m" in stream.getvalue()) is (table and not no_color)


@pytest.mark.slow
def test_table_centers_on_the_running_job_with_hosts_and_stalls_below(
    stream: io.StringIO, clock: ManualClock
) -> None:
    display = Progress(LiveTable(make_console(stream, height=13)), now=clock)
    display.announce_jobs([(f"a{arm}", 1) for arm in range(100)], nodes=2, max_rounds=10)
    for arm in range(50):
        display.job_started(f"a{arm}", 1, 2, 10)
        display.job_ended(f"a{arm}", 1, "done", "")
    display.job_started("a50", 1, 2, 10)
    display.set_hosts({"h1": (0, 2), "h2": (1, 3)})
    display.update_host("h2", "running", 2)
    display.record_stall(3, "the timekeeper on host h2", "is stopped (SIGSTOP)", 2.0)
    clock.now_s += 1.0
    display.tick()
    display.close()
    last = lines(stream)[-10:]
    assert [line.split()[0] for line in last[:6]] == ["a47", "a48", "a49", "a50", "a51", "a52"]
    assert last[6:9] == [
        "host h1  1 node, round 0 of 10, starting",
        "host h2  1 node, round 0 of 10, running",
        "the timekeeper on host h2 is stopped (SIGSTOP) (for 3 s so far)",
    ]
    assert "(47 more above, 47 more below)" in last[9]


def test_long_job_without_checkpoints_is_noted_once(stream: io.StringIO, clock: ManualClock) -> None:
    display = start_display(PlainLines(stream), clock, "EL", 1, 100)
    display.add_view(CheckpointHint())
    noted = []
    for round_ in (1, 2, 3, 4, 5):
        clock.now_s += 25.0 if round_ < 4 else 40.0
        display.progress(0, round_, None)
        noted.append("NOTE: EL seed 1 takes about 0:" in stream.getvalue())
    assert noted == [False, False, False, True, True]
    assert stream.getvalue().count("NOTE") == 1


def test_seeds_of_an_arm_share_a_line(stream: io.StringIO, clock: ManualClock) -> None:
    display = Progress(LiveTable(make_console(stream)), now=clock)
    display.announce_jobs([(arm, seed) for seed in (1, 2, 3) for arm in ("EL", "Mosaic", "SWIFT")], 1, 10)

    def redraw() -> list[str]:
        clock.now_s += 1.0
        display.tick()
        return [" ".join(line.replace("━", "").split()) for line in lines(stream)[-4:-1]]

    for seed, score in ((1, 0.8), (2, 0.9)):
        for arm in ("EL", "Mosaic"):
            display.job_started(arm, seed, 1, 10, "acc")
            display.evaluated(0, 5, {"acc": score}, 2.5)
            if (arm, seed) == ("Mosaic", 1):
                assert redraw()[1:] == [
                    "Mosaic 0 of 3 seeds 17 % acc 0.8 running",
                    "SWIFT 0 of 3 seeds waiting",
                ]
            if (arm, seed) != ("Mosaic", 2):
                display.job_ended(arm, seed, "done", "")
    assert redraw()[:2] == [
        "EL 2 of 3 seeds 67 % acc 0.85 waiting",
        "Mosaic 1 of 3 seeds 50 % acc 0.8 running",
    ]
    display.job_ended("Mosaic", 2, "failed", "node 1 died\nTraceback ...")
    assert redraw()[1] == "Mosaic 1 of 3 seeds 67 % acc 0.8 seed 2 failed: node 1 died"
    display.close()


def test_last_drawing_has_every_job(stream: io.StringIO, clock: ManualClock) -> None:
    display = Progress(LiveTable(make_console(stream)), now=clock)
    display.announce_jobs(
        [("Mosaic [K=16]", 1), ("failing", 1), ("EL", 1), ("D-PSGD", 1)], nodes=2, max_rounds=10
    )
    display.job_started("Mosaic [K=16]", 1, 2, 10, "acc")
    display.evaluated(0, 10, {"acc": 0.9}, 2.5)
    display.evaluated(1, 10, {"acc": 0.8}, 2.5)
    display.progress(0, 10, 0.1)
    display.progress(1, 10, 0.1)
    clock.now_s += 65.0
    display.job_ended("Mosaic [K=16]", 1, "done", "")
    display.job_started("failing", 1, 2, 10)
    display.job_ended("failing", 1, "failed", "node 1 died\nTraceback ...")
    display.note("a [note]")
    display.job_started("EL", 1, 2, 10)
    display.progress(0, 4, 0.7)
    display.progress(1, 2, 0.5)
    display.close()
    display.close()
    assert lines(stream).index("a [note]") < len(lines(stream)) - 5, "the note must be above the table"
    mosaic, failing, el, dpsgd, total = (line.split() for line in lines(stream)[-5:])
    assert mosaic[:4] == ["Mosaic", "[K=16]", "seed", "1"]
    assert mosaic[-8:] == ["round", "10", "of", "10", "0:01:05", "acc", "0.85", "done"]
    assert failing[-4:] == ["failed:", "node", "1", "died"]
    assert el[-8:] == ["round", "2..4", "of", "10", "0:00:00", "train_loss", "0.6", "running"]
    assert dpsgd == ["D-PSGD", "seed", "1", "waiting"]
    # The nodes have run 26 rounds in 65 s, and 34 are left.
    assert total == ["elapsed", "0:01:05", "about", "0:01:25", "left", "2", "models", "evaluated"]


def test_next_table_does_not_overwrite_earlier_notes(stream: io.StringIO, clock: ManualClock) -> None:
    display = start_display(LiveTable(make_console(stream)), clock, "tried", 1, 1)
    display.job_ended("tried", 1, "done", "")
    display.close()
    display.note("the best is chosen")
    before = len(stream.getvalue())
    display.announce_jobs([("chosen", 1)], nodes=1, max_rounds=1)
    assert "chosen" in stream.getvalue()[before:]
    assert "\x1b[1A" not in stream.getvalue()[before:], "the cursor moved up over the note"
    display.close()


def test_narrow_terminal_drops_the_bar_but_keeps_the_numbers(clock: ManualClock) -> None:
    drawn = {}
    for width in (80, 120):
        stream = io.StringIO()
        display = Progress(LiveTable(make_console(stream, width=width)), now=clock)
        display.announce_jobs([("Mosaic K=16", 1)], nodes=2, max_rounds=100)
        display.job_started("Mosaic K=16", 1, 2, 100)
        for node, round_ in enumerate((90, 97)):
            display.progress(node, round_, 0.1234)
        display.close()
        drawn[width] = lines(stream)[-2]
    assert (
        " ".join(drawn[80].split())
        == "Mosaic K=16 seed 1 round 90..97 of 100 0:00:00 train_loss 0.1234 running"
    )
    assert drawn[120].replace("━", "").split() == drawn[80].split()
    assert "━" in drawn[120]


@pytest.mark.parametrize(("kind", "max_redraws"), [(PlainLines, 2), (LiveTable, 50)])
def test_redraws_are_rate_limited(
    kind: type[PlainLines | LiveTable], max_redraws: int, stream: io.StringIO, clock: ManualClock
) -> None:
    display = start_display(
        PlainLines(stream) if kind is PlainLines else LiveTable(make_console(stream)), clock, "a", 1000, 100
    )
    before = stream.getvalue().count("round")
    for call in range(10_000):
        clock.now_s += 1.01e-3  # The calls take ten seconds in total.
        display.progress(call % 1000, call // 100 + 1, 0.5)
    redraws = stream.getvalue().count("round") - before
    assert 0.8 * max_redraws <= redraws <= max_redraws + 1


def test_starting_hundreds_of_jobs_does_not_redraw_for_each(clock: ManualClock) -> None:
    class Counting(View):
        def draw(self, progress: Progress) -> None:
            drawn.append(len(progress.running_jobs()))

    drawn: list[int] = []
    display = Progress(Counting(), now=clock)
    display.announce_jobs([("EL", seed) for seed in range(300)], 2, 10)
    for seed in range(300):
        display.job_started("EL", seed, 2, 10)
    clock.now_s += Counting.every_s
    display.tick()
    assert drawn == [0, 1, 2, 3, 4, 300]


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "0:00:00"), (59.6, "0:01:00"), (3723, "1:02:03"), (360000, "100:00:00"), (-1, "0:00:00")],
)
def test_duration_is_formatted_as_hours_minutes_seconds(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text


def test_resumed_run_continues_elapsed_time_and_estimates_remaining_time(
    stream: io.StringIO, clock: ManualClock
) -> None:
    display = start_display(PlainLines(stream), clock, "EL", 2, 100)
    display.before_s = 700.0
    display.job_resumed("EL", 1, 80, 600.0)
    assert display.format_remaining() == ""
    clock.now_s += 30.0
    for round_ in range(81, 86):
        for node in (0, 1):
            display.progress(node, round_, None)
    assert display.format_remaining() == "about 0:01:30 left"  # Five rounds took 30 s, and 15 are left.
    display.job_ended("EL", 1, "done", "")
    assert lines(stream)[-1] == "[0:12:10] EL seed 1 (1 of 1): done after 0:10:30"


@pytest.mark.parametrize("rounds_advance", [False, True])
def test_slow_evaluation_is_noted_once_if_no_round_finishes(
    stream: io.StringIO, clock: ManualClock, rounds_advance: bool
) -> None:
    display = start_display(PlainLines(stream), clock, "EL", 16, 1000)
    display.add_view(SlowEvaluationHint())
    for node in range(16):
        display.evaluated(node, 0, {"acc": 0.1}, 0.0)
        display.progress(0, node if rounds_advance else 0, None)
        clock.now_s += 5.0
    note = "NOTE: EL seed 1: 3 models were evaluated in 15 s, and no round finished; evaluate.samples = 1000"
    assert [note in line for line in lines(stream) if "NOTE" in line] == [True] * (not rounds_advance)


def test_table_counts_evaluated_models(stream: io.StringIO, clock: ManualClock) -> None:
    display = start_display(LiveTable(make_console(stream)), clock, "EL", 16, 10)
    for node in range(3):
        display.evaluated(node, 0, {"acc": 0.1}, 0.0)
    display.close()
    assert lines(stream)[-1].endswith("3 models evaluated")


def test_mean_neither_includes_nor_waits_for_nodes_that_do_not_count() -> None:
    progress = Progress()
    progress.job_started("A", 1, 3, 10, "acc", memberships={0: Membership(0, 3), 1: Membership(5)})
    for node, score in enumerate((0.1, 0.2, 0.3)):
        progress.evaluated(node, 0, {"acc": score}, 0.0)
    job = progress.jobs["A", 1]
    assert job.latest_metric() == ("acc", pytest.approx(0.2), 0.0)
    progress.evaluated(2, 4, {"acc": 0.8}, 4.0)
    assert job.latest_metric() == ("acc", 0.8, 4.0)
    del job.scores[0]  # After a resume, a node that has left reports nothing.
    progress.evaluated(1, 1, {"acc": 0.5}, 6.0)
    progress.evaluated(2, 6, {"acc": 0.9}, 6.0)
    assert job.latest_metric() == ("acc", pytest.approx(0.7), 6.0)

"""An empty look at the inbox, or an update without messages, changes nothing between two local steps."""

from dataclasses import dataclass
from typing import ClassVar

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral.launch.run_folder.folder import JobFolder
from decentral.mixing import average
from tests.support.asynchronous_arms import star
from tests.support.harness import arm, run
from tests.support.resumed_runs import assert_resume_is_identical, read_reproducible_output

LOOKS = ("look", "update")


@dataclass(frozen=True, kw_only=True)
class Script:
    """A round runs the ``words``. Only node 0 receives, so the looks of the other nodes are always empty."""

    synchronous: ClassVar[bool] = False
    words: str

    def run(self, node):
        whole = node.fragments()
        for t in node.rounds():
            for word in self.words.split():
                match word:
                    case "train":
                        node.train(1)
                    case "gradient":
                        node.apply(-node.lr * node.gradient(node.next_batch()))
                    case "local_update":
                        node.apply(node.local_update(1))
                    case "decay":
                        node.apply(-0.1 * node.x)
                    case "wait":
                        node.wait(0.23)
                    case "send" if node.id:
                        node.outqueue.put([(0, node.message(t, 0, whole))])
                    case "mix":
                        node.update(average, [node.message(t, 0, whole).with_values(0 * node.x)], whole)
                    case "take":
                        node.update(average, node.inqueue.take_latest(), whole)
                    case "look" if node.id:
                        assert not node.inqueue.take_latest()
                    case "update":
                        node.update(average, [], whole)


def make_arm(words, after="averaging", steps=2, **limits):
    return arm(
        nodes=3,
        algorithm={"name": f"{__name__}:Script", "settings": {"words": " ".join(words)}},
        topology=None,
        fragments={"count": 1},
        train={"local_steps": steps},
        network=star(fast_mbps=0.001, tcp=False),
        compute={"time_per_round": 1.0},
        evaluate={"after": after},
        run={"max_rounds": 4, "test_every_s": 0.17, **limits},
    )


def read_output(settings, folder):
    run(settings, folder)
    return sorted(map(str, read_reproducible_output(JobFolder(folder))))


STEP = st.sampled_from(["train", "gradient", "local_update"])
BETWEEN = st.lists(st.sampled_from([*LOOKS, *LOOKS, "wait", "send", "decay", "mix"]), max_size=4)


@settings(max_examples=30, deadline=None)
@given(
    start=st.sampled_from(["", "take", "wait take"]),
    steps=st.lists(st.tuples(STEP, BETWEEN), min_size=1, max_size=3),
    last=STEP,
    end=st.sampled_from(["", "send take", "send wait take", "send mix", "take wait"]),
    after=st.sampled_from(["averaging", "training"]),
    limit_s=st.sampled_from([None, 1.3, 2.45, 3.9]),
)
def test_looks_between_steps_change_no_log(tmp_path_factory, *, start, steps, last, end, after, limit_s):
    middle = [word for step, between in steps for word in (step, *between)]
    outputs = []
    for words in (middle, [word for word in middle if word not in LOOKS]):
        script = make_arm([start, *words, last, end], after, len(steps) + 1, time_limit_s=limit_s)
        outputs.append(read_output(script, tmp_path_factory.mktemp("job")))
    assert outputs[0] == outputs[1]


def list_change_times_s(words, folder):
    """Return the evaluation times at which the score of node 1 has changed."""
    result = run(make_arm(words.split(), max_rounds=2), folder)
    events = [event for event in result.nodes[1] if event["event"] == "evaluation" and event["instant"]]
    scores = [event["test_loss"] for event in events]
    return [events[i]["time_s"] for i in range(1, len(events)) if scores[i] != scores[i - 1]]


@pytest.mark.parametrize(
    ("words", "expected_s"),
    [
        ("train train look", [1.02, 2.04]),
        ("train train update", [1.02, 2.04]),
        ("train train update wait", [1.02, 2.38]),  # The updates come at 1 and 2.23 s.
        ("look train train", [1.02]),
        ("update train train", [1.02]),
    ],
)
def test_anywhere_else_a_look_counts_as_averaging(words, expected_s, tmp_path):
    assert list_change_times_s(words, tmp_path) == pytest.approx(expected_s)


def test_a_resumed_job_gives_the_same_bits(tmp_path, monkeypatch):
    words = ["train", "look", "send", "update", "train", "look", "train", "send", "take"]
    assert_resume_is_identical(make_arm(words, steps=3), tmp_path, monkeypatch)

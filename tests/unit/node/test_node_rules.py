"""The rules of ``Node`` for limits, evaluations, offline periods and waits, with times computed by hand.

A round of training takes 100 ns, and each local step adds 1 to the model's only parameter. A message with
that parameter takes 10 ns.
"""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest

from decentral import INFINITE_NS, NS_PER_S
from decentral.errors import RunFailed
from decentral.mixing import average, pair_average
from decentral.network.periods import Period
from decentral.network.timeline import ComputeSchedule
from decentral.node.availability import Availability
from decentral.node.node import split_steps
from decentral.node.queues import Counters
from decentral.node.round_schedule import Schedule, TimeIsUp
from decentral.seeding import Seeds
from decentral.training.gradients import StepSettings
from tests.support.scripted_nodes import InlineEmulation, network
from tests.support.single_nodes import build_node

FRESH_MODEL = -10.0


class CountingLearner:
    def __init__(self, start):
        self.x = np.full(1, start, np.float32)

    def train(self, steps, rng, poll=None):
        self.x += steps
        return 0.0

    def learning_rate(self, step, now_ns):
        return 1 / (1 + step)


class RecordingLog:
    """Keeps the fields of each round, the (time, model) of each evaluation, and the final model."""

    def __init__(self, now_ns):
        self.now_ns = now_ns
        self.rounds = []
        self.curve = []
        self.final = None

    def start(self):
        pass

    def flush(self):
        pass

    def log_training(self, finished, start_ns):
        pass

    def log_round(self, finished, **fields):
        self.rounds.append(fields)

    def evaluate(self, finished, x, trained, *, final, at_ns=None, **options):
        if final:
            self.final = x.item()
        else:
            self.curve.append((self.now_ns() if at_ns is None else at_ns, x.item()))


def play(*algorithms, synchronous=False, pace=None, has_server=False, local_steps=1, steps=None, **schedule):
    """Run one algorithm per node, and return node 0 and its log. Node i starts with the model 1000 i.

    ``pace`` applies to node 0, and ``steps`` are the ``StepSettings``. A server comes last.
    """
    schedule = Schedule(**{"max_rounds": None, "test_after": 1, **schedule})
    links = network(max(2, len(algorithms)), latency_ns=6)
    emulation = InlineEmulation(links, eager=synchronous, limit_ns=schedule.limit_ns)
    if len(algorithms) == 1:
        algorithms *= 2
    logs = [RecordingLog(each.now_ns) for each in emulation.communicators]
    nodes = [
        build_node(
            id=number,
            n=len(algorithms) - has_server,
            has_server=has_server,
            learner=CountingLearner(1000 * number),
            sizes=[1],
            seeds=Seeds(1),
            communicator=communicator,
            durations=lambda round_: 100,
            local_steps=local_steps,
            step_settings=steps,
            schedule=schedule,
            synchronous=synchronous,
            traffic=Counters(),
            node_log=logs[number],
            pace=pace if number == 0 else None,
            fresh=lambda: np.full(1, FRESH_MODEL, np.float32),
            sends_any_time=True,
        )
        for number, communicator in enumerate(emulation.communicators)
    ]
    for node, algorithm in zip(nodes, algorithms, strict=True):
        emulation.scheduler.add(node.id, partial(run_to_end, node, algorithm))
    emulation.scheduler.run()
    assert all(log.final is not None for log in logs)
    return nodes[0], logs[0]


def run_to_end(node, algorithm):
    try:
        algorithm(node)
    except TimeIsUp:
        node.life_cycle.end(early=True)
    else:
        node.life_cycle.end()


def train_alone(node):
    for _ in node.rounds():
        node.train(steps=1)


def train_and_receive_nothing(node):
    for t in node.rounds():
        node.train(steps=1)
        node.receive(t, [])


def train_and_exchange(node):
    other = 1 - node.id
    for t in node.rounds():
        node.train(steps=1)
        node.exchange(t, [(other, node.model_message(t, node.x))], [(other, 0)])


def train_and_average(node):
    other = 1 - node.id
    fragments = node.fragments()
    for t in node.rounds():
        node.train(steps=1)
        received = node.exchange(t, [(other, node.message(t, 0, fragments))], [(other, 0)])
        node.update(average, received, fragments)


def idle(node):
    for _ in node.rounds():
        node.wait(1e-6)


def offline(from_ns, until_ns, returns_with="own"):
    period = Period(
        nodes=(0,),
        from_s=from_ns / NS_PER_S,
        until_s=until_ns / NS_PER_S,
        away=True,
        returns_with=returns_with,
    )
    return ComputeSchedule([period])


# Limits


@pytest.mark.parametrize(
    ("max_rounds", "limit_ns", "rounds"),
    [(3, INFINITE_NS, 3), (2, 1000, 2), (9, 299, 2), (9, 300, 3), (None, 301, 3)],
)
def test_no_round_ends_after_a_limit(max_rounds, limit_ns, rounds):
    node, log = play(train_alone, max_rounds=max_rounds, limit_ns=limit_ns)
    assert node.finished == len(log.rounds) == log.final == node.age == rounds
    assert node.now_ns == min(limit_ns, 100 * (max_rounds or 9))


@pytest.mark.parametrize(
    ("algorithm", "limit_ns", "rounds", "end_ns"),
    [
        (train_and_exchange, 109, 0, 109),
        (train_and_exchange, 219, 1, 219),
        (train_and_exchange, 220, 2, 220),
        (train_and_exchange, 221, 2, 221),
        (train_and_receive_nothing, 199, 1, 199),
        (train_and_receive_nothing, 200, 2, 200),
    ],
)
def test_synchronous_round_is_undone_unless_it_ends_by_the_limit(algorithm, limit_ns, rounds, end_ns):
    node, log = play(algorithm, synchronous=True, limit_ns=limit_ns)
    assert node.finished == node.x.item() == log.final == rounds
    assert node.now_ns == end_ns


def test_training_after_the_loop_ends_at_the_limit_and_undoes_no_finished_round():
    def fine_tune(node):
        train_and_receive_nothing(node)
        node.train(steps=1)

    node, log = play(fine_tune, synchronous=True, max_rounds=2, limit_ns=250)
    assert node.finished == node.x.item() == log.final == 2
    assert node.now_ns == 250


def test_asynchronous_node_keeps_the_averaging_of_its_unfinished_round():
    def average_and_train(node):
        for _ in node.rounds():
            node.update(average, [], node.fragments())
            node.train(steps=1)
            node.train(steps=1)

    node, log = play(average_and_train, limit_ns=350)
    assert (node.finished, log.final, node.x.item(), node.now_ns) == (1, 2, 3, 350)


def test_algorithm_that_returns_early_is_an_error():
    with pytest.raises(RunFailed, match="returned after 0 rounds"):
        play(lambda node: None, max_rounds=1)


@pytest.mark.parametrize(
    ("settings", "expected"), [({}, False), ({"limit_ns": 1}, True), ({"stops_at_target": True}, True)]
)
def test_only_a_time_limit_or_a_target_can_interrupt_a_round(settings, expected):
    assert Schedule(max_rounds=3, test_after=1, **settings).may_interrupt_round is expected


# Evaluations


@pytest.mark.parametrize(
    ("schedule", "curve"),
    [
        ({"max_rounds": 4, "test_after": 2}, [(0, 0), (200, 2)]),
        ({"max_rounds": 5, "test_after": 2}, [(0, 0), (200, 2), (400, 4)]),
        ({"max_rounds": 2, "test_every_ns": 100, "limit_ns": 200}, [(0, 0), (100, 1)]),
        ({"max_rounds": 2, "test_every_ns": 100, "limit_ns": 201}, [(0, 0), (100, 1), (200, 2)]),
        ({"max_rounds": 2, "test_every_ns": 150}, [(0, 0), (150, 1), (300, 2)]),
        ({"max_rounds": 2, "test_every_ns": 40}, [(0, 0), (40, 0), (120, 1), (200, 2)]),
    ],
)
def test_evaluations_follow_the_schedule_and_end_before_the_limit(schedule, curve):
    _, log = play(train_alone, **schedule)
    assert log.curve == curve


def test_evaluation_uses_the_latest_average_and_skips_an_unchanged_one():
    """The nodes average at 110 and at 220. The training ends at 100 and at 210."""
    _, log = play(train_and_average, synchronous=True, max_rounds=2, test_every_ns=5)
    assert log.curve == [(0, 0), (5, 0), (110, 501), (220, 502)]


@pytest.mark.parametrize(("limit_ns", "model"), [(199, 1), (200, 2)])
def test_model_after_training_counts_only_if_its_round_ends_by_the_limit(limit_ns, model):
    node, log = play(train_alone, limit_ns=limit_ns, evaluates_after_training=True)
    assert node.finished == log.final == model


@pytest.mark.parametrize(("rounds", "model"), [(3, 1), (4, 4), (5, 5)])
def test_node_that_stops_averaging_is_evaluated_with_its_own_model_after_some_rounds(rounds, model):
    def average_once(node):
        for t in node.rounds():
            node.train(steps=1)
            if t == 0:
                node.update(average, [], node.fragments())

    _, log = play(average_once, max_rounds=rounds, test_after=3)
    assert log.final == model


def test_final_averaging_gives_the_mean_of_all_models():
    node, log = play(train_alone, train_alone, train_alone, max_rounds=2, merge_at_end=True)
    assert node.x.item() == log.final == 1002


# Offline periods


@pytest.mark.parametrize(
    ("returns_with", "limit_ns", "rounds", "end_ns", "model"),
    [
        ("own", 400, 1, 150, 1),
        ("own", 449, 1, 449, 1),
        ("own", 450, 2, 450, 2),
        ("fresh", 400, 1, 150, 1),
        ("fresh", 401, 1, 401, FRESH_MODEL),
        ("fresh", 500, 2, 500, FRESH_MODEL + 1),
        ("neighbor", 419, 1, 419, FRESH_MODEL),
        ("neighbor", 420, 1, 420, 1000),
        ("neighbor", 520, 2, 520, 1001),
    ],
)
def test_node_continues_only_if_it_rejoins_before_the_limit(returns_with, limit_ns, rounds, end_ns, model):
    """The node is offline from 150 to 400. Fetching a neighbor's model takes another 20 ns."""

    def hand_over(node):
        node.parts.requests.serve_model()
        idle(node)

    node, log = play(train_alone, hand_over, pace=offline(150, 400, returns_with), limit_ns=limit_ns)
    assert (node.finished, node.x.item()) == (rounds, model)
    assert node.now_ns == end_ns
    assert sum(each["train_ns"] for each in log.rounds) == 100 * rounds


@pytest.mark.parametrize(("returns_with", "rounds"), [("own", 1), ("fresh", 0)])
def test_offline_node_finishes_its_round_only_if_it_keeps_its_model(returns_with, rounds):
    def train_and_pause(node):
        for _ in node.rounds():
            node.train(steps=1)
            node.wait(50e-9)

    node, _ = play(train_and_pause, pace=offline(120, 900, returns_with), max_rounds=1, limit_ns=500)
    assert node.finished == rounds


def test_node_that_loses_its_model_while_it_waits_averages_with_its_new_model():
    """Node 0 trains until 100, is offline from 120 to 150, and gets the other model at 310."""

    def send_late(node):
        for t in node.rounds():
            node.wait(300e-9)
            node.exchange(t, [(0, node.model_message(t, node.x))], [(0, 0)])

    pace = offline(120, 150, "fresh")
    node, _ = play(train_and_average, send_late, synchronous=True, pace=pace, max_rounds=1)
    assert node.x.item() == (FRESH_MODEL + 1000) / 2


def test_node_is_offline_from_the_start_of_a_period_until_just_before_its_end():
    availability = Availability([None, offline(10, 20)])
    assert [availability.list_online(at_ns) for at_ns in (9, 10, 19, 20)] == [[0, 1], [0], [0], [0, 1]]
    assert [availability.find_next_change_ns(at_ns) for at_ns in (9, 10, 20)] == [10, 20, INFINITE_NS]


@pytest.mark.parametrize(("pace", "ticks"), [(None, [0, 1, 2]), (offline(60, 61), [0, 2])])
def test_periodic_messages_are_sent_until_the_training_ends_but_not_while_offline(pace, ticks):
    """The messages are due at 20, 60 and 100."""
    made = []

    def send_periodically(node):
        def make(tick):
            made.append(tick)
            return 1, node.model_message(tick, node.x)

        node.every(40e-9, 20e-9, make)
        train_alone(node)

    play(send_periodically, train_alone, pace=pace, max_rounds=1)
    assert made == ticks


# Waits and the fields of the log


def test_each_round_logs_its_own_times_and_fields():
    def record_once(node):
        for t in node.rounds():
            node.train(steps=1)
            node.wait((t + 1) * 7e-9)
            if t == 0:
                node.record(value=3)

    _, log = play(record_once, pace=offline(150, 170), max_rounds=2)
    logged = [(each["train_ns"], each["wait_ns"], each["extra"]) for each in log.rounds]
    assert logged == [(100, 7, {"value": 3}), (100, 20 + 14, {})]


def test_single_steps_add_up_to_the_time_of_a_round():
    times_ns = []

    def train_step_by_step(node):
        for _ in node.rounds():
            for _ in range(3):
                node.train(steps=1)
                times_ns.append(node.now_ns)

    play(train_step_by_step, idle, local_steps=3, max_rounds=1)
    assert times_ns == [33, 66, 100]


def test_staleness_is_the_mean_age_in_rounds_of_the_aggregated_messages():
    def send_once(node):
        for t in node.rounds():
            if t == node.id - 1:
                node.outqueue.put([(0, node.message(t, 0, node.fragments()))])
            node.train(steps=1)

    def aggregate_in_round_two(node):
        for t in node.rounds():
            node.train(steps=1)
            if t == 2:
                node.update(average, node.inqueue.take_latest(), node.fragments())

    _, log = play(aggregate_in_round_two, send_once, send_once, max_rounds=4)
    assert [each["staleness"] for each in log.rounds] == [None, None, 1.5, None]


@pytest.mark.parametrize(
    ("until_ns", "limit_ns", "end_ns", "rounds"), [(40, 50, 40, 1), (50, 50, 50, 1), (51, 50, 50, 0)]
)
def test_listening_ends_at_its_deadline_or_at_the_limit(until_ns, limit_ns, end_ns, rounds):
    def listen(node):
        for _ in node.rounds():
            assert node.listen(until_ns=until_ns) == []

    node, _ = play(listen, idle, has_server=True, max_rounds=1, limit_ns=limit_ns)
    assert (node.now_ns, node.finished) == (end_ns, rounds)


def test_schedule_of_a_client_follows_the_round_of_an_asynchronous_server():
    """In the server's round 3, a client with 4 local steps per round is at step 12."""
    rates = []

    def listen(node):
        for _ in node.rounds():
            node.listen()
            rates.append(node.lr)

    def send_round_three(server):
        server.send([(0, server.model_message(3, server.x))])
        idle(server)

    scheduled = StepSettings(lr=1.0, batch=1, scheduled=True)
    play(listen, send_round_three, has_server=True, local_steps=4, steps=scheduled, max_rounds=1)
    assert rates == [1 / 13]


@pytest.mark.parametrize(("timeout_s", "model"), [(None, 500), (16e-9, 500), (15e-9, 0)])
def test_answer_is_discarded_after_the_timeout(timeout_s, model):
    """The node checks the timeout at 15, and the answer arrives at 20."""

    def ask(node):
        for _ in node.rounds():
            node.ask(1)
            node.wait(15e-9)
            assert node.awaits_answer(timeout_s) is bool(model)
            node.wait(15e-9)
            assert not node.awaits_answer()

    def serve(node):
        node.serve(pair_average)
        idle(node)

    node, _ = play(ask, serve, max_rounds=1)
    assert node.x.item() == model
    assert (node.parts.core.traffic.aggregated, node.parts.core.traffic.discarded) == (
        (1, 0) if model else (0, 1)
    )


@pytest.mark.parametrize(("steps", "model"), [(50, 500 + 50), (52, (26 + 1000) / 2 + 26)])
def test_request_during_training_sees_the_finished_blocks_of_at_most_50_steps(steps, model):
    """The request arrives at 70, in the second half of the training."""

    def serve_and_train(node):
        node.serve(pair_average)
        for _ in node.rounds():
            node.train(steps=steps)

    def ask_later(node):
        for _ in node.rounds():
            node.wait(60e-9)
            node.ask(0)
            node.wait(60e-9)

    node, _ = play(serve_and_train, ask_later, local_steps=steps, max_rounds=1)
    assert node.x.item() == model


def test_exchanges_of_one_round_get_their_messages_in_the_order_of_sending():
    received = []

    def send_twice(node):
        for t in node.rounds():
            node.send([(0, node.control_message(t, [value])) for value in (7, 8)])

    def receive_twice(node):
        for t in node.rounds():
            node.train(steps=1)
            for _ in range(2):
                received.append([each.values.item() for each in node.receive(t, [(1, 0)])])

    play(receive_twice, send_twice, synchronous=True, max_rounds=1)
    assert received == [[7], [8]]


@pytest.mark.parametrize(
    ("steps", "parts", "expected"), [(7, 3, [2, 2, 3]), (6, 3, [2, 2, 2]), (2, 4, [1, 1]), (5, 1, [5])]
)
def test_steps_are_split_evenly_without_empty_parts(steps, parts, expected):
    assert split_steps(steps, parts) == expected

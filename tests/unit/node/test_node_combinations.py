"""The rules of one ``Node`` where features meet: servers, lost nodes, churn, schedules and checkpoints.

A job has 3 nodes, and its server has the number 3. A round has 4 local steps of 25 ns each. Each step adds 1
to every parameter, and the learning rate after s steps is 1 / (1 + s).
"""

from __future__ import annotations

from unittest.mock import Mock

import numpy as np
import pytest

from decentral import INFINITE_NS, NS_PER_S
from decentral.errors import RunFailed, WireError
from decentral.fragments import whole_model
from decentral.messages import MERGE_ROUND, Kind, Message, Role
from decentral.mixing import average, pair_average
from decentral.network.periods import Period
from decentral.network.timeline import ComputeSchedule
from decentral.node.availability import Availability
from decentral.node.communicator import Communicator
from decentral.node.payload_buffers import REQUEST_KINDS
from decentral.node.queues import Counters
from decentral.node.round_schedule import Schedule, TimeIsUp
from decentral.seeding import Seeds
from decentral.training.gradients import StepSettings
from tests.support.single_nodes import build_node
from tests.unit.node.test_node_rules import FRESH_MODEL, RecordingLog, offline, run_to_end

SERVER = 3
STOP = "stop"


class ScriptedNetwork(Communicator):
    """Plays ``events``, which maps a time to a message, to the number of a node that is lost, or to STOP."""

    def __init__(self, events):
        super().__init__(node=0, client=Mock(), eager=False)
        self.events = dict(events)
        self.sent = []
        self.answers = []
        self.lookaheads_ns = []
        self.has_dropped_queue = None

    def put(self, outgoing, *, role, queue="backlog", at_ns=None):
        self.sent += [(at_ns or self._now_ns, receiver, role) for receiver, _ in outgoing]

    def compute(self, work, duration_ns, *, patient=False):
        return work(None), self._advance(self._now_ns + duration_ns)

    def wait(self, *, count, until_ns, lookahead_ns, **_):
        self.lookaheads_ns.append(lookahead_ns)
        wakeups_ns = [at_ns for at_ns, event in self.events.items() if not isinstance(event, Message)]
        if count < INFINITE_NS:
            wakeups_ns = [*self.events]
        end_ns = min([until_ns, *wakeups_ns]) if count else until_ns
        self.interrupted = end_ns < until_ns and not isinstance(self.events[end_ns], Message)
        return self._advance(max(end_ns, self._now_ns))

    def leave(self, *, drop, evaluate=None):
        self.has_dropped_queue = drop
        if evaluate is not None:
            evaluate()

    def serve_until_end(self):
        self._advance(max([self._now_ns, *self.events]))

    def _advance(self, until_ns):
        arrived = []
        for at_ns in sorted(at_ns for at_ns in self.events if at_ns <= until_ns):
            event = self.events.pop(at_ns)
            if event is STOP:
                self.target_reached_ns = at_ns
            elif isinstance(event, int):
                self.losses.add(event, at_ns, 0.0)
            elif event.kind in REQUEST_KINDS:
                self.answers.append(self._server(event.sender, event))
            else:
                arrived.append(event)
        self._now_ns = until_ns
        return arrived


class Learner:
    """A gradient equals the parameters, and moves each running statistic halfway to 8."""

    def __init__(self, values=(0,), statistics=0):
        self.x = np.array(values, np.float32)
        self.statistics = [(0, statistics)]
        self.step = 0
        self.differentiated = []

    def train(self, steps, rng, poll=None):
        self.x += steps
        self.step += steps
        return float(steps)

    def gradient(self, x, samples, seed, poll=None):
        self.differentiated.append(x.tolist())
        statistics = slice(*self.statistics[0])
        gradient = x.copy()
        gradient[statistics] = 0
        x[statistics] = (x[statistics] + 8) / 2
        return 0.0, gradient

    def skip(self, steps, rng):
        pass

    def learning_rate(self, step, now_ns):
        return 1 / (1 + step)

    def at_step(self, step):
        self.step = step

    def state(self):
        return {"steps": np.array(self.step)}

    def restore(self, state):
        self.step = int(state["steps"])


def make_node(events=(), *, schedule=(), **options):
    """Return a node, its network and its log. ``options`` are arguments of ``build_node``."""
    network = ScriptedNetwork(events)
    log = RecordingLog(network.now_ns)
    defaults = {
        "id": 0,
        "n": 3,
        "learner": Learner(),
        "sizes": [1],
        "seeds": Seeds(1),
        "durations": lambda round_: 100,
        "local_steps": 4,
        "step_settings": StepSettings(lr=1.0, batch=1, scheduled=True),
        "sample_count": 5,
        "schedule": Schedule(**{"max_rounds": 1, "test_after": 1, **dict(schedule)}),
        "synchronous": False,
        "traffic": Counters(),
        "fresh": lambda: np.full(1, FRESH_MODEL, np.float32),
    }
    return build_node(communicator=network, node_log=log, **defaults | options), network, log


def model(sender, value=0, *, t=0, d=1, **fields):
    return Message(sender, t, 0, np.full(d, value, np.float32), whole_model(d).map_hash, **fields)


def pause(node, duration_ns):
    node.wait(duration_ns / NS_PER_S)


def train(node):
    for _ in node.rounds():
        node.train(steps=4)


def take_own_step(node):
    node.apply(-node.lr * node.gradient(node.next_batch()))


# Staleness


@pytest.mark.parametrize(("delay", "staleness"), [(0, [None, None, 1.5, None]), (1, [None, None, None, 2.5])])
def test_apply_logs_the_staleness_of_the_messages_taken_before(delay, staleness):
    node, _, log = make_node({210: model(1, t=0), 220: model(2, t=1)}, schedule={"max_rounds": 4})
    for t in node.rounds():
        node.train(steps=4)
        if t == 2:
            assert len(node.listen()) == 2
            restored, _, _ = make_node()
            restored.life_cycle.saved.restore(node.life_cycle.saved.state())
            assert restored.life_cycle.saved.state()["_unused_round_sum"] == 1
        if t >= 2 + delay:
            node.apply(np.ones(1, np.float32))
    assert [each["staleness"] for each in log.rounds] == staleness


def test_update_decides_the_staleness_in_a_round_with_apply():
    node, _, log = make_node({110: model(1, t=0), 120: model(2, t=1)}, schedule={"max_rounds": 2})
    for t in node.rounds():
        node.train(steps=4)
        if t:
            old, _ = node.listen()
            take_own_step(node)
            node.update(average, [old], node.fragments())
    assert [each["staleness"] for each in log.rounds] == [None, 1]


# Servers


def test_server_wakes_up_whenever_a_node_leaves_fails_or_rejoins():
    availability = Availability([None, offline(10, 30), None])
    server, _, _ = make_node({20: 2}, id=SERVER, has_server=True, availability=availability)
    seen = []
    for _ in range(4):
        assert server.listen(until_ns=99) == []
        seen.append((server.now_ns, server.list_available()))
    assert seen == [(10, [0, 2]), (20, [0]), (30, [0, 1]), (99, [0, 1])]


def test_client_keeps_listening_when_another_node_is_lost():
    node, _, _ = make_node({20: 2, 50: model(SERVER)}, has_server=True)
    assert [each.sender for each in node.listen()] == [SERVER]


@pytest.mark.parametrize("number", [0, SERVER])
def test_stop_of_the_job_ends_the_round_of_a_listener(number):
    node, _, _ = make_node({20: STOP}, id=number, has_server=True)
    with pytest.raises(TimeIsUp):
        node.listen(until_ns=99)


@pytest.mark.parametrize(("sender", "first_step"), [(SERVER, 5 * 4), (1, 0)])
def test_training_continues_the_schedule_at_the_round_of_the_server(sender, first_step):
    learner = Learner()
    node, _, _ = make_node({10: model(sender, t=5)}, has_server=True, learner=learner)
    node.listen()
    node.train(steps=3)
    assert learner.step == first_step + 3
    assert node.lr == 1 / (1 + first_step + 3)


@pytest.mark.parametrize(
    ("synchronous", "evaluates_server", "steps"),
    [(True, True, [0, 2, 8, 10]), (False, True, [0, 2, 2, 4]), (True, False, [0, 2, 2, 4])],
)
def test_schedule_of_a_synchronous_client_skips_the_rounds_that_it_sits_out(
    synchronous, evaluates_server, steps
):
    schedule = {"max_rounds": 4, "evaluates_server": evaluates_server}
    node, _, _ = make_node(has_server=True, synchronous=synchronous, schedule=schedule)
    rates = []
    for t in node.rounds():
        rates.append(node.lr)
        if t != 1:
            node.train(steps=2)
    assert rates == [1 / (1 + step) for step in steps]


@pytest.mark.parametrize(
    ("number", "staleness", "fields"),
    [(SERVER, [0, 1], [{"received_bytes": 4}, {"received_bytes": 8}]), (0, [0, 0], [{}, {}])],
)
def test_only_the_server_logs_staleness_and_received_bytes(number, staleness, fields):
    schedule = {"max_rounds": 2, "evaluates_server": True}
    node, _, log = make_node({10: model(1), 20: model(2)}, id=number, has_server=True, schedule=schedule)
    for _ in node.rounds():
        node.update(average, node.listen(), node.fragments())
    assert [each["staleness"] for each in log.rounds] == staleness
    assert [each["extra"] for each in log.rounds] == fields


@pytest.mark.parametrize(("evaluates_server", "evaluated"), [(True, 5), (False, 0)])
def test_every_update_of_an_evaluated_server_counts(evaluates_server, evaluated):
    schedule = {"max_rounds": 2, "test_after": 9, "evaluates_server": evaluates_server}
    server, _, log = make_node(id=SERVER, has_server=True, schedule=schedule)
    for t in server.rounds():
        if t == 0:
            server.update(average, [], server.fragments())
        else:
            server.apply(np.full(1, 5, np.float32))
    server.life_cycle.end()
    assert log.final == evaluated


def test_messages_of_an_asynchronous_server_replace_each_other():
    server, network, _ = make_node(id=SERVER, has_server=True)
    message = server.model_message(0, server.x)
    server.send([(0, message), (1, message), (1, message._replace(fragment=1))])
    assert network.sent == [(0, 0, Role.LATEST), (0, 1, Role.LATEST), (0, 1, Role.LATEST)]
    with pytest.raises(RunFailed, match="the second would replace the first"):
        server.send([(0, message), (0, message)])


# Lost nodes and requests


def test_round_waits_for_the_other_senders_after_a_loss():
    node, _, _ = make_node({20: 1, 50: model(2)}, synchronous=True)
    assert [each.sender for each in node.receive(0, [(1, 0), (2, 0)])] == [2]
    assert node.now_ns == 50


def test_loss_does_not_shorten_a_pause_but_ends_the_wait_for_that_partner():
    node, _, _ = make_node({10: 2, 40: 1})
    node.ask(1)
    pause(node, 30)
    assert node.now_ns == 30
    assert node.awaits_answer()
    pause(node, 30)
    assert not node.awaits_answer()


def test_second_request_has_its_own_timeout_and_ignores_the_first_answer():
    node, _, _ = make_node({60: model(1, 100, t=1, kind=Kind.REPLY), 80: model(2, 8, t=2, kind=Kind.REPLY)})
    node.ask(1)
    pause(node, 50)
    node.ask(2)
    pause(node, 20)
    assert node.awaits_answer(timeout_s=21e-9)
    pause(node, 20)
    assert node.x.item() == 4
    assert node.parts.core.traffic == Counters(made=2, made_bytes=8, received=2, aggregated=1, discarded=1)


@pytest.mark.parametrize(("requests", "evaluated"), [({}, 52), ({10: model(2, 10, kind=Kind.REQUEST)}, 56)])
def test_late_answer_keeps_all_changes_but_is_evaluated_without_the_training(requests, evaluated):
    """The pair's mean is (2 + 102) / 2. The training adds 4, and so does the request of node 2."""
    events = {**requests, 110: model(1, 102, t=1, kind=Kind.REPLY)}
    node, _, log = make_node(events, learner=Learner([2]))
    node.serve(pair_average)
    for _ in node.rounds():
        node.ask(1)
        node.train(steps=4)
        pause(node, 20)
    node.life_cycle.end()
    assert log.final == evaluated
    assert node.x.item() == evaluated + 4
    assert log.rounds[0]["staleness"] is None


def test_local_update_leaves_out_an_averaging_during_its_steps():
    node, _, _ = make_node({10: model(1, 20, kind=Kind.REQUEST)})
    node.serve(pair_average)
    assert node.local_update(steps=3).item() == 3
    assert node.x.item() == 10


def test_averaging_during_a_wait_is_evaluated_from_the_end_of_the_wait():
    node, _, log = make_node({70: model(1, 8, kind=Kind.REQUEST)}, schedule={"test_every_ns": 50})
    node.serve(pair_average)
    for _ in node.rounds():
        pause(node, 120)
    node.life_cycle.end()
    assert log.curve == [(0, 0), (50, 0), (150, 4)]


def test_finished_node_keeps_averaging_and_is_evaluated_last():
    node, network, log = make_node({500: model(1, 10, t=7, kind=Kind.REQUEST)})
    node.serve(pair_average)
    run_to_end(node, train)
    assert [(each.round, each.values.item()) for each in network.answers] == [(7, 4)]
    assert log.final == 7
    assert network.has_dropped_queue is False


def test_requests_do_not_change_the_model_during_the_final_averaging():
    """The node averages the only parameter, so the second part of the model is empty."""
    events = {
        110: model(1, 90, kind=Kind.REQUEST),
        120: model(1, 90, t=1, kind=Kind.REPLY),
        130: model(1, 10, t=MERGE_ROUND, kind=Kind.MERGE),
        140: Message(1, MERGE_ROUND + 1, 0, np.zeros(0, np.float32), b"", kind=Kind.MERGE),
        150: model(1, 90, kind=Kind.REQUEST),
    }
    node, network, log = make_node(events, n=2, schedule={"merge_at_end": True})
    node.serve(pair_average)
    node.ask(1)
    run_to_end(node, train)
    assert [each.values.item() for each in network.answers] == [4, 7]
    assert log.final == 7
    assert (
        node.parts.core.traffic.received,
        node.parts.core.traffic.aggregated,
        node.parts.core.traffic.discarded,
    ) == (5, 2, 3)


@pytest.mark.parametrize("synchronous", [False, True])
def test_only_an_asynchronous_node_drops_its_queue_at_the_end(synchronous):
    node, network, _ = make_node(synchronous=synchronous)
    run_to_end(node, train)
    assert network.has_dropped_queue is not synchronous


@pytest.mark.parametrize("kind", [Kind.FRAGMENT, Kind.REPLY, Kind.REQUEST])
def test_message_with_another_fragment_map_is_refused(kind):
    node, _, _ = make_node({10: model(1, kind=kind)._replace(map_hash=b"another!")})
    node.serve(pair_average)
    with pytest.raises(WireError, match="fragment map"):
        pause(node, 20)


# Churn


@pytest.mark.parametrize("compute", ["train", "local_update"])
def test_node_that_loses_its_model_restarts_its_age_optimizer_schedule_and_request(compute):
    """The second training would last from 75 to 125, so it starts only at 200."""
    learner = Learner()
    node, _, _ = make_node(pace=offline(110, 200, "fresh"), learner=learner)
    node.train(steps=3)
    node.ask(1)
    getattr(node, compute)(steps=2)
    assert node.now_ns == 250
    assert node.age == learner.step == 2
    assert node.lr == 1 / 3
    assert not node.awaits_answer()


def test_pending_step_is_lost_with_the_model():
    node, _, _ = make_node(pace=offline(30, 40, "fresh"))
    node.gradient(node.next_batch())
    pause(node, 50)
    node.apply(np.zeros(1, np.float32))
    assert (node.x.item(), node.age, node.lr) == (FRESH_MODEL, 0, 1)


def test_rejoining_node_doubles_its_timeout_and_adopts_the_first_model_with_its_age():
    """The first timeout lasts 10 rounds. Only node 2 is reachable. Periodic messages are due from 550 on."""
    pace = offline(10, 20, "neighbor")
    pace.reachable_peers = lambda at_ns: [2]
    events = {3500: model(2, 50, kind=Kind.MODEL_REPLY, age=7), 3550: model(2, 90, kind=Kind.MODEL_REPLY)}
    node, network, _ = make_node(events, pace=pace, n=9)
    node.every(1000e-9, 550e-9, lambda tick: (1, node.model_message(tick, node.x)))
    node.train(steps=4)
    requests = [(at_ns, 2, Role.REQUEST) for at_ns in (20, 1020, 3020)]
    assert network.sent == [*requests, (3550, 1, Role.LATEST)]
    assert (node.x.item(), node.age) == (50 + 4, 7 + 4)
    assert node.parts.core.traffic == Counters(made=4, made_bytes=16, received=2, aggregated=1, discarded=1)


def test_neighbor_hands_over_its_model_and_age_from_before_its_current_training():
    node, network, _ = make_node({60: model(1, kind=Kind.MODEL_REQUEST)}, learner=Learner([10]))
    node.parts.requests.serve_model()
    node.train(steps=2)
    node.train(steps=2)
    assert [(each.kind, each.values.item(), each.age) for each in network.answers] == [
        (Kind.MODEL_REPLY, 12, 2)
    ]
    assert node.parts.core.traffic == Counters(made=1, made_bytes=4, received=1, discarded=1)


@pytest.mark.parametrize(
    ("returns_with", "stop_ns", "end_ns", "value"),
    [("fresh", 5, 5, 0), ("fresh", 100, 200, 0), ("neighbor", 300, 300, FRESH_MODEL)],
)
def test_node_neither_trains_nor_gets_a_new_model_after_the_stop(returns_with, stop_ns, end_ns, value):
    node, network, _ = make_node({stop_ns: STOP}, pace=offline(10, 200, returns_with))
    pause(node, 5)
    with pytest.raises(TimeIsUp):
        node.train(steps=4)
    assert (node.now_ns, node.x.item()) == (end_ns, value)
    assert len(network.sent) == (returns_with == "neighbor")


@pytest.mark.parametrize(("until_s", "evaluated"), [(900e-9, 0), (None, 4)])
def test_last_averaging_before_an_absence_is_hidden_if_the_node_rejoins_after_the_limit(until_s, evaluated):
    pace = ComputeSchedule([Period(from_s=90e-9, until_s=until_s, away=True)])
    schedule = {"test_every_ns": 50, "limit_ns": 500}
    node, _, log = make_node({70: model(1, 8, kind=Kind.REQUEST)}, pace=pace, schedule=schedule)
    node.serve(pair_average)
    run_to_end(node, train)
    assert log.curve == [(0, 0), (50, 0), (100, evaluated)]


@pytest.mark.parametrize(("events", "end_ns"), [({}, 90), ({70: model(1, 8, t=1, kind=Kind.REPLY)}, 500)])
def test_node_with_a_hidden_averaging_ends_only_at_the_limit(events, end_ns):
    node, _, _ = make_node(events, pace=offline(90, 900), schedule={"limit_ns": 500})
    node.ask(1)
    run_to_end(node, train)
    assert node.now_ns == end_ns


# Compute times


@pytest.mark.parametrize(
    ("options", "then_steps", "lookahead_ns"),
    [
        ({}, None, 100),
        ({}, 1, 50),
        ({}, 0, 0),
        ({"pace": offline(900, 901)}, None, 0),
        ({"schedule": {"max_rounds": 1}}, None, 0),
    ],
)
def test_lookahead_is_the_time_of_the_first_steps_of_the_next_round(options, then_steps, lookahead_ns):
    """A step of the second round takes 50 ns."""
    options = {"schedule": {"max_rounds": 2}, **options}
    node, network, _ = make_node(synchronous=True, durations=lambda round_: 100 * (round_ + 1), **options)
    node.train(steps=2)
    node.receive(0, [], then_steps=then_steps)
    assert node.now_ns == 50
    assert network.lookaheads_ns == [lookahead_ns]


def test_training_loss_is_the_mean_over_the_steps_of_a_round():
    """The learner's loss equals the number of steps in the call."""
    node, _, log = make_node(schedule={"max_rounds": 2})
    for t in node.rounds():
        node.train(steps=3)
        node.train(steps=1 + t)
    assert [each["train_loss"] for each in log.rounds] == [(9 + 1) / 4, (9 + 4) / 5]


# Steps with the algorithm's own gradients


def test_own_steps_and_training_share_one_schedule():
    learner = Learner()
    node, _, _ = make_node(learner=learner)
    node.gradient(node.next_batch())
    node.gradient(node.next_batch())
    assert node.lr == 1
    node.train(steps=3)
    assert learner.step == node.age == 5
    assert node.lr == 1 / 6


def test_schedule_that_follows_the_clock_gives_one_rate_to_consecutive_own_steps():
    learner = Learner()
    learner.learning_rate = lambda step, now_ns: now_ns
    node, _, _ = make_node(learner=learner)
    pause(node, 7)
    assert node.lr == 7
    pause(node, 3)
    node.gradient(node.next_batch())
    node.gradient(node.next_batch())
    assert node.lr == 10
    node.train(steps=1)
    assert node.lr == 85


def make_node_with_statistics(events=(), batch=1):
    """The model has a running mean, a running variance, a parameter, and one that stays on the node."""
    learner = Learner([0, 2, 3, 8], statistics=2)
    node, _, _ = make_node(
        events,
        learner=learner,
        sizes=[1, 1, 1],
        statistics=(("norm.running_mean", (1,)), ("norm.running_var", (1,))),
        step_settings=StepSettings(lr=0.25, batch=batch),
    )
    return node, learner


def test_statistics_and_personal_parameters_advance_once_per_batch():
    node, learner = make_node_with_statistics()
    first = node.next_batch()
    assert node.gradient(first).tolist() == [0, 0, 3]
    node.gradient(node.next_batch(), at=[0, 2, 7])
    node.gradient(first, at=[9, 9, 9])
    assert learner.differentiated == [[0, 2, 3, 8], [4, 5, 7, 6], [0, 2, 9, 8]]
    assert node.whole.tolist() == [0, 2, 3, 8]
    node.apply(np.zeros(3, np.float32))
    assert node.whole.tolist() == [6, 6.5, 3, 4.5]


def test_personal_parameters_take_one_step_with_the_mean_of_accumulated_gradients():
    """The batches have 2, 2 and 1 samples, so the mean gradient is (2 * 1 + 2 * 3 + 12) / 5 = 4."""
    node, learner = make_node_with_statistics(batch=2)
    seen = []

    def gradient(x, *_):
        seen.append(x[3])
        return 0.0, np.full(4, (1, 3, 12)[len(seen) - 1], np.float32)

    learner.gradient = gradient
    for at in (None, node.x.copy(), None):
        node.gradient(node.next_batch(), at)
    node.apply(np.zeros(3, np.float32))
    assert seen == [8, 8, 8]
    assert node.whole[3] == pytest.approx(8 - 0.25 * 4)


def test_personal_parameters_take_no_step_of_their_own_with_the_whole_gradient():
    node, _ = make_node_with_statistics()
    node.apply(-node.gradient(node.next_batch(), whole=True) / 2)
    assert node.whole.tolist() == [4, 5, 1.5, 4]


@pytest.mark.parametrize(("change", "expected"), [(-2, [-2, 0, 1]), (-5, [-5, 1, -2])])
def test_update_cannot_make_a_variance_negative(change, expected):
    node, _ = make_node_with_statistics()
    node.apply(np.full(3, change, np.float32))
    assert node.x.tolist() == expected


@pytest.mark.parametrize("applies_training", [True, False])
def test_repaired_variance_is_the_result_of_training(applies_training):
    node, learner = make_node_with_statistics()

    def train(*_):
        learner.x[1] = 1.5
        return 0.0

    learner.train = train
    (node.train if applies_training else node.local_update)(steps=1)
    node.apply(np.full(3, -9, np.float32))
    assert node.x[1] == 1.5


def test_resumed_node_remembers_that_it_repaired_a_variance():
    saved, _ = make_node_with_statistics()
    assert "_repaired_variances" not in saved.life_cycle.saved.state()
    saved.apply(np.full(3, -9, np.float32))
    node, _ = make_node_with_statistics()
    node.life_cycle.saved.restore(saved.life_cycle.saved.state())
    assert node.life_cycle.saved.state()["_repaired_variances"]


@pytest.mark.parametrize("kind", [Kind.REPLY, Kind.REQUEST])
def test_statistics_keep_the_larger_of_two_concurrent_changes(kind):
    """The training alone gives [4, 6, 7], and the averaging alone gives [6, 7, 7.5]."""
    node, _ = make_node_with_statistics({10: model(1, 12, t=1, d=3, kind=kind)})
    node.serve(pair_average)
    node.ask(1)
    node.train(steps=4)
    assert node.x.tolist() == [6, 7, 11.5]


# Checkpoints


@pytest.mark.parametrize("last_step", [take_own_step, lambda node: node.train(steps=1)])
def test_resumed_node_continues_its_schedule_and_does_not_lose_its_model_again(last_step):
    pace = offline(10, 20, "fresh")
    saved, _, _ = make_node(pace=pace)
    saved.train(steps=2)
    last_step(saved)
    learner = Learner()
    node, network, _ = make_node(pace=pace, learner=learner)
    network.compute(lambda poll: None, saved.now_ns)
    node.life_cycle.saved.restore(saved.life_cycle.saved.state())
    assert node.lr == 1 / 4
    node.train(steps=2)
    assert learner.step == node.age == 5
    assert node.x.item() == saved.x.item() + 2


def test_resumed_server_keeps_its_unread_messages_and_its_counts():
    options = {"id": SERVER, "has_server": True, "schedule": {"evaluates_server": True}}
    saved, _, _ = make_node({10: model(1)}, **options)
    pause(saved, 20)
    server, _, log = make_node(**options)
    server.life_cycle.saved.restore(saved.life_cycle.saved.state())
    for _ in server.rounds():
        assert [each.sender for each in server.listen(until_ns=0)] == [1]
    assert log.rounds[0]["extra"] == {"received_bytes": 4}
    assert server.parts.core.traffic == Counters(received=1, aggregated=1)


def test_variable_that_a_checkpoint_lacks_needs_a_default():
    saved, _, _ = make_node()
    saved.keep(old=5)
    node, _, _ = make_node()
    kept = node.keep(old=0, new=0)
    with pytest.raises(RunFailed, match="keeps old, new, but the checkpoint contains old;"):
        node.life_cycle.saved.restore(saved.life_cycle.saved.state())
    node.set_checkpoint_defaults(old=1, new=2)
    node.life_cycle.saved.restore(saved.life_cycle.saved.state())
    assert vars(kept) == {"old": 5, "new": 2}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, [False, False]),
        ({"schedule": {"evaluates_server": True}}, [True, True]),
        ({"schedule": {"merge_at_end": True}}, [False, True]),
        ({"pace": offline(499, 900)}, [False, True]),
        ({"pace": offline(500, 900)}, [False, False]),
    ],
)
def test_round_is_recorded_in_advance_if_the_node_may_wait_long(options, expected):
    """A node looks 4 rounds ahead for offline periods."""
    replay_log = Mock(resuming=False)
    node, _, _ = make_node(replay_log=replay_log, **options)
    train(node)
    assert [call.kwargs["is_long"] for call in replay_log.start_round.call_args_list] == expected

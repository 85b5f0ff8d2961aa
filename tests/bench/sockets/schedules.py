"""When each algorithm sends what to whom. Nothing is trained, and no code of decentral is used."""

from __future__ import annotations

import random
from collections import Counter
from heapq import heappop, heappush
from itertools import count

from tests.bench.sockets.scenario import NODES, STRAGGLERS, Item

STATIC_GRAPH = [
    [1, 2, 6, 8], [0, 4, 5, 7], [0, 4, 7, 9], [4, 5, 6, 8], [1, 2, 3, 7],
    [1, 3, 8, 9], [0, 3, 8, 9], [1, 2, 4, 9], [0, 3, 5, 6], [2, 5, 6, 7],
]  # fmt: skip
MAX_SYNCHRONOUS_S = 280


def draw_regular_graph(degree, *key):
    """Return each node's neighbors, starting with the next higher ID."""
    rng = random.Random(repr(key))
    while True:
        ends = list(range(NODES)) * degree
        rng.shuffle(ends)
        graph = [set() for _ in range(NODES)]
        for i, j in zip(ends[::2], ends[1::2], strict=True):
            graph[i].add(j)
            graph[j].add(i)
        if all(len(neighbors - {i}) == degree for i, neighbors in enumerate(graph)):
            return [sorted(neighbors, key=lambda j: (j - i) % NODES) for i, neighbors in enumerate(graph)]


class Schedule:
    """Calls ``step`` when a node has trained, and ``receive`` when a message arrives."""

    is_fragmented = False
    steps_per_round = 1

    def __init__(self, scenario):
        self.scenario = scenario
        self.fragments = scenario.fragments if self.is_fragmented else 1
        self.step_s = scenario.round_s / self.steps_per_round
        self.timers = [(self.step_s, node, 0) for node in range(NODES)]
        self.limit_s = scenario.round_s * (scenario.asynchronous_rounds + 1) - 1e-4
        self.sequences = count()
        self.delivered = Counter()

    def play(self, network):
        """Run the schedule on ``network``, and return the result in the class's ``unit``."""
        self.network = network
        while network.now_s() < self.limit_s:
            while self.timers and self.timers[0][0] <= min(self.limit_s, network.now_s()):
                self.step(*heappop(self.timers)[1:])
            for sender, item in network.wait(min([self.limit_s, *(at_s for at_s, _, _ in self.timers[:1])])):
                self.delivered[sender] += 1
                self.receive(sender, item)
        return self.summarize()

    def send(self, node, tag, targets, rule="backlog"):
        nbytes = self.scenario.model_bytes // self.fragments
        self.network.put(node, [Item(j, nbytes, next(self.sequences), tag, k) for j, k in targets], rule)

    def train_again(self, node, step):
        heappush(self.timers, (self.step_s * (step + 2), node, step + 1))

    def receive(self, sender, item):
        pass

    def count_deliveries(self, senders):
        """Return the mean number of messages that one of ``senders`` delivers per round."""
        return (
            sum(self.delivered[node] for node in senders) / len(senders) / self.scenario.asynchronous_rounds
        )


class DivShare(Schedule):
    is_fragmented = True
    unit = "fragments delivered"

    def step(self, node, step):
        rng = random.Random(f"{self.scenario.seed} {node} {step}")
        others = [j for j in range(NODES) if j != node]
        targets = [(j, k) for k in range(self.fragments) for j in rng.sample(others, self.scenario.degree)]
        rng.shuffle(targets)
        self.send(node, step, targets, "flush")
        self.train_again(node, step)

    def summarize(self):
        return self.count_deliveries(range(NODES))


class FastDivShareNodes(DivShare):
    def summarize(self):
        return self.count_deliveries([node for node in range(NODES) if node not in STRAGGLERS])


class Swift(Schedule):
    unit = "models delivered"

    def step(self, node, step):
        targets = [(j, 0) for j in sorted(STATIC_GRAPH[node], key=lambda j: (j - node) % NODES)]
        random.Random(f"{self.scenario.seed} {node} {step}").shuffle(targets)
        self.send(node, step, targets, "newest")
        self.train_again(node, step)

    def summarize(self):
        return self.count_deliveries(range(NODES))


class AdPsgd(Schedule):
    """Four times per round, an odd node swaps models with an even one, unless its last swap is unfinished."""

    steps_per_round = 4
    unit = "exchanges completed"

    def __init__(self, scenario):
        super().__init__(scenario)
        self.waiting = set()

    def step(self, node, step):
        if node % 2 and node not in self.waiting:
            self.waiting.add(node)
            rng = random.Random(f"{self.scenario.seed} {node} {self.delivered[node]}")
            self.send(node, step, [(rng.randrange(0, NODES, 2), 0)])
        self.train_again(node, step)

    def receive(self, sender, item):
        if sender % 2:
            self.send(item.destination, item.tag, [(sender, 0)])
        else:
            self.waiting.remove(item.destination)

    def summarize(self):
        return self.count_deliveries(range(0, NODES, 2))


class EpidemicLearning(Schedule):
    unit = "seconds"

    def __init__(self, scenario):
        super().__init__(scenario)
        self.limit_s = MAX_SYNCHRONOUS_S
        self.graphs = [
            [draw_regular_graph(scenario.degree, scenario.seed, t, k) for k in range(self.fragments)]
            for t in range(scenario.rounds)
        ]
        self.missing = Counter()
        """For each node and round, the messages that it lacks. Early arrivals make this negative."""
        self.finished = 0

    def step(self, node, step):
        self.send(node, step, [(j, k) for k, graph in enumerate(self.graphs[step]) for j in graph[node]])
        self.add_missing(node, step, self.scenario.degree * self.fragments)

    def receive(self, sender, item):
        self.add_missing(item.destination, item.tag, -1)

    def add_missing(self, node, step, messages):
        self.missing[node, step] += messages
        if self.missing[node, step]:
            return
        if step + 1 < self.scenario.rounds:
            heappush(self.timers, (self.network.now_s() + self.step_s, node, step + 1))
            return
        self.finished += 1
        if self.finished == NODES:
            self.limit_s = self.network.now_s()

    def summarize(self):
        assert self.finished == NODES, "the run has not finished"
        return self.limit_s / self.scenario.rounds


class Mosaic(EpidemicLearning):
    is_fragmented = True


ALGORITHMS = {
    "DivShare": DivShare,
    "SWIFT": Swift,
    "AD-PSGD": AdPsgd,
    "Mosaic": Mosaic,
    "EL": EpidemicLearning,
}

"""Build synthetic run folders whose learning curves and message counts are known in closed form."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from decentral.results.reading.run_data import OUTCOMES

MESSAGES_PER_ROUND = 6
"""Messages that a node enqueues per round."""
STRAGGLER_FACTOR = 5
FAST_BPS = 60e6
LogEvent = dict[str, Any]


def write_lines(path: Path, lines: Iterable[LogEvent]) -> None:
    """Write events as a JSON Lines log, with null for non-finite numbers."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w", encoding="utf-8") as file:
        for line in lines:
            clean = {k: None if isinstance(v, float) and not math.isfinite(v) else v for k, v in line.items()}
            file.write(json.dumps(clean, separators=(",", ":")) + "\n")


def edit(path: Path, change: Callable[[LogEvent], object]) -> None:
    """Rewrite a log by letting ``change`` modify each event. Drop the events for which it returns False."""
    lines = [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]
    write_lines(path, [line for line in lines if change(line) is not False])


@dataclass(frozen=True, kw_only=True)
class SyntheticArm:
    """An arm in which node i with seed s has the metric ``level - decay(round) + offset(i) + offset(s)``.

    Attributes:
        level: the metric that an average node converges to.
        spread: half the range of the nodes' offsets, which are evenly spaced and sum to zero.
        seed_shift: the metric increases by this amount from one seed to the next.
        period_s: compute time per local round, in seconds.
        diverged: nodes whose metrics are null.
        asynchronous: whether nodes refill their queues every round without waiting for each other.
        stagger: relative increase in compute time from one node to the next, in asynchronous arms only.
        settings: overrides of the arm's tables in resolved.json.
    """

    name: str
    level: float = 0.7
    spread: float = 0.05
    seed_shift: float = 0.01
    period_s: float = 0.25
    rounds: int = 20
    diverged: tuple[int, ...] = ()
    asynchronous: bool = False
    stagger: float = 0.0
    settings: dict[str, Any] = field(default_factory=dict)

    def period(self, node: int, spec: SyntheticRun) -> float:
        """Return the seconds per round of ``node``. In synchronous arms, all wait for the slowest uplink."""
        if self.asynchronous:
            return self.period_s * (1 + self.stagger * node)
        return self.period_s + (
            MESSAGES_PER_ROUND * self.transfer_s(slow=spec.slow > 0) if spec.network else 0.0
        )

    def transfer_s(self, *, slow: bool) -> float:
        """Return the seconds per message. A fast uplink sends a round's six messages in 3/4 of a round."""
        return self.period_s / 8 * (STRAGGLER_FACTOR if slow else 1)

    def score(self, node: int, nodes: int, round_: int, seed: int) -> float:
        if node in self.diverged:
            return math.nan
        offset = self.spread * (2 * node / (nodes - 1) - 1) if nodes > 1 else 0.0
        return self.level * (1 - math.exp(-3 * round_ / self.rounds)) + offset + self.seed_shift * (seed - 1)


class Transfer(NamedTuple):
    to: int
    round: int
    start_s: float
    end_s: float
    fate: str


class Uplink:
    """A simulated uplink that sends one message at a time. Each refill replaces the messages still queued.

    Every fifth message is superseded after it has arrived. At ``end_s``, queued messages are dropped and a
    running transfer stays in flight.
    """

    def __init__(self, node: int, nodes: int, refills: list[float], transfer_s: float, end_s: float) -> None:
        self.refills, self.transfers = refills, list[Transfer]()
        self.dropped: list[tuple[int, str]] = []  # receiver and outcome of each unsent message
        self.dropped_by = [0]  # number of messages that each refill dropped
        free = 0.0
        for number, (begin, until) in enumerate(zip(refills, [*refills[1:], end_s], strict=True), start=1):
            queue = [(node + 1 + m % (nodes - 1)) % nodes for m in range(MESSAGES_PER_ROUND)]
            free = max(free, begin)
            while queue and free < until:
                fate = "replaced" if len(self.transfers) % 5 == 4 else "delivered"
                fate = "in_flight" if free + transfer_s > end_s else fate
                self.transfers.append(Transfer(queue.pop(0), number, free, free + transfer_s, fate))
                free += transfer_s
            fate = "dropped_end" if number == len(refills) else "dropped_flush"
            self.dropped += [(to, fate) for to in queue]
            self.dropped_by.append(len(queue))

    def sent_by(self, time_s: float) -> int:
        """Return the number of transfers that have finished by ``time_s``."""
        return sum(transfer.end_s <= time_s for transfer in self.transfers)


@dataclass(frozen=True, kw_only=True)
class SyntheticRun:
    """The specification of a synthetic run folder.

    Attributes:
        stop: the last round of jobs that stop early, by (arm, seed). These jobs log no final evaluation and
            no end event.
        absent: jobs that never started.
        network: whether to emulate a network and write its log. Otherwise rounds take only compute time.
        slow: the first ``slow`` nodes have uplinks that are five times slower.
        clock: the value of ``clock`` in the manifest.
        target: the value of ``target`` in resolved.json.
        fidelity: content of fidelity.json by (arm, seed).
    """

    arms: tuple[SyntheticArm, ...] = (SyntheticArm(name="mosaic"), SyntheticArm(name="el", level=0.65))
    seeds: tuple[int, ...] = (1, 2, 3)
    nodes: int = 4
    every: int = 5
    metric: str = "acc"
    higher_is_better: bool = True
    evaluations: bool = True
    state: str = "done"
    cause: str | None = None
    stop: dict[tuple[str, int], int] = field(default_factory=dict)
    absent: tuple[tuple[str, int], ...] = ()
    network: bool = False
    slow: int = 0
    clock: str = "virtual"
    target: float | None = None
    fidelity: dict[tuple[str, int], dict[str, Any]] = field(default_factory=dict)

    def write(self, folder: Path) -> Path:
        """Write the folder and return it."""
        jobs = []
        for number, arm in enumerate(self.arms):
            for seed in self.seeds:
                place, stopped = f"arm-{number}/seed-{seed}", (arm.name, seed) in self.stop
                state, cause = (self.state, self.cause) if stopped else ("done", None)
                if (arm.name, seed) in self.absent:
                    state = "pending"
                else:
                    _Job(self, arm, seed).write(folder / place)
                job = {"arm": arm.name, "seed": seed, "folder": place, "state": state}
                jobs.append({**job, "cause": cause, "wall_s": 12.5})
        host = {
            "name": "host-a",
            "cores": 2,
            "cpu": "Example CPU",
            "memory_bytes": 24 << 30,
            "kernel": "6.12",
        }
        manifest = {
            "v": 1,
            "name": "synthetic",
            "command": ["decentral", "run", "synthetic.toml", "--seeds", "1,2,3"],
            "started_utc": "2026-01-02T03:04:05Z",
            "ended_utc": "2026-01-02T03:05:25Z",
            "state": self.state,
            "cause": self.cause,
            "exit_code": 0 if self.state == "done" else 4,
            "versions": {"python": "3.11.9", "torch": "2.13.0", "numpy": "2.4.6", "decentral": "0.1.0"},
            "git": {"commit": "0123456789abcdef0123456789abcdef01234567", "dirty": False},
            "hosts": [host],
            "placement": {"host-a": list(range(self.nodes))},
            "jobs": jobs,
            "clock": self.clock,
        }
        resolved = {"name": "synthetic", "description": "Synthetic curves.", "seeds": list(self.seeds)}
        resolved |= {
            "target": self.target,
            "arms": [self._settings(number) for number in range(len(self.arms))],
        }
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "manifest.json").write_text(json.dumps(manifest), encoding="utf-8")
        (folder / "resolved.json").write_text(json.dumps(resolved), encoding="utf-8")
        (folder / "experiment.toml").write_text('name = "synthetic"\n', encoding="utf-8")
        return folder

    def _settings(self, number: int) -> dict[str, Any]:
        arm = self.arms[number]
        return {
            "name": arm.name,
            "nodes": self.nodes,
            "algorithm": {"name": arm.name, "local_steps": 8},
            "topology": {"name": "regular", "degree": 2},
            "fragments": {"count": 8 if number == 0 else 1, "map": "per_tensor"},
            "data": {"name": "digits", "partition": {"name": "dirichlet", "settings": {"alpha": 0.1}}},
            "train": {"lr": 0.05, "batch": 8},
            "network": {"name": "star", "settings": {"latency_ms": 1.0, "contention": "uplink"}},
            "run": {"clock": "virtual", "max_rounds": arm.rounds, "time_limit_s": None},
            "evaluate": {"every": self.every, "samples": 500},
            "compute": {"time_per_round": arm.period_s},
            **arm.settings,
        }


class _Job:
    """A writer for the logs of one synthetic job."""

    def __init__(self, spec: SyntheticRun, arm: SyntheticArm, seed: int) -> None:
        self.spec, self.arm, self.seed = spec, arm, seed
        self.last = spec.stop.get((arm.name, seed), arm.rounds)
        self.evaluated = range(0, self.last + 1, spec.every) if spec.evaluations else range(0)
        self.size = 2_000_000 // MESSAGES_PER_ROUND if spec.network else 0
        self.end_s = max(arm.period(node, spec) * self.last for node in range(spec.nodes))
        self.uplinks = (
            [self._uplink(node) for node in range(spec.nodes)] if spec.network and self.last else []
        )

    def write(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        if (details := self.spec.fidelity.get((self.arm.name, self.seed))) is not None:
            (folder / "fidelity.json").write_text(json.dumps(details))
        if self.uplinks:
            write_lines(folder / "network.jsonl", self._network())
        for node in range(self.spec.nodes):
            write_lines(folder / "nodes" / f"{node:03d}.jsonl", self._node(node))
        write_lines(folder / "metrics.jsonl", self._metrics())

    def _uplink(self, node: int) -> Uplink:
        # Computing comes first: in a synchronous round, messages leave at the end of the compute window.
        arm, period_s = self.arm, self.arm.period(node, self.spec)
        first = period_s if arm.asynchronous else arm.period_s
        refills = [first + period_s * k for k in range(self.last)]
        refills = [when for when in refills if when < self.end_s]
        transfer_s = arm.transfer_s(slow=node < self.spec.slow)
        return Uplink(node, self.spec.nodes, refills, transfer_s, self.end_s + 1e-9)

    def _header(self, **fields: Any) -> LogEvent:
        spec = self.spec
        details = {"metric": spec.metric, "higher_is_better": spec.higher_is_better, "nodes": spec.nodes}
        job = {"run": "r", "arm": self.arm.name, "seed": self.seed, "algorithm": "a", "d": 100}
        return {"v": 1, "event": "header", **job, **details, **fields}

    def _evaluation_events(self, round_: int, fields: LogEvent) -> Iterable[LogEvent]:
        """Yield an evaluation on a subset of the test split and, in the last round, one on the full split."""
        base = {"event": "evaluation", "round": round_, "split": "test", **fields}
        yield {**base, "samples": 500, "final": False}
        if round_ == self.arm.rounds:
            yield {**base, "samples": 10000, "final": True}

    def _metrics(self) -> Iterable[LogEvent]:
        spec, arm = self.spec, self.arm
        yield self._header()
        for t in self.evaluated:
            mean = (
                float(np.mean([arm.score(node, spec.nodes, t, self.seed) for node in range(spec.nodes)]))
                + 0.02
            )
            # An asynchronous arm is evaluated at multiples of the nominal compute time.
            fields = {"time_s": t * (arm.period_s if arm.asynchronous else arm.period(0, spec))}
            fields |= {"models": spec.nodes, "consensus": 3.0 * math.exp(-t / 10) + 0.1 * self.seed}
            yield from self._evaluation_events(
                t, fields | {"test_loss": 1.0 - mean, f"test_{spec.metric}": mean}
            )
        if self.last == arm.rounds:
            yield {"event": "end", "reason": "done"}

    def _node(self, node: int) -> Iterable[LogEvent]:
        spec, arm = self.spec, self.arm
        yield self._header(node=node, host="host-a", pid=100 + node, shard=50, start_unix_s=1.0)
        period_s = arm.period(node, spec)
        computed = period_s if arm.asynchronous else arm.period_s
        for t in range(self.last + 1):
            clock = {"node": node, "round": t, "time_s": t * period_s, "wall_s": t * 0.1}
            counters = self._counters(node, t, t * period_s)
            if t:
                loss = math.nan if node in arm.diverged else 2.3 * math.exp(-t / arm.rounds)
                spent = {"train_s": computed, "wait_s": period_s - computed, "train_loss": loss}
                age = 1.0 + 0.5 * node if arm.asynchronous else 0.0
                yield {"event": "round", **clock, **spent, **counters, "staleness": age}
            if t in self.evaluated:
                score = arm.score(node, spec.nodes, t, self.seed)
                scores = {"test_loss": 1 - score, f"test_{spec.metric}": score}
                sizes = {key: counters[key] for key in ("total_bytes", "made_bytes") if key in counters}
                yield from self._evaluation_events(t, {**clock, **sizes, **scores})
        if self.last == arm.rounds:
            yield {"event": "end", **clock, "reason": "done", "model_sha256": "00" * 32, **counters}

    def _counters(self, node: int, t: int, time_s: float) -> dict[str, int]:
        if not self.uplinks:
            enqueued = MESSAGES_PER_ROUND * t
            counts = {"made": enqueued, "sent": enqueued - t, "received": enqueued - t, "dropped": t}
            return {
                "total_bytes": 2_000_000 * t,
                "total_meta": 40 * enqueued,
                "replaced": 0,
                "aggregated": t,
                **counts,
            }
        uplink = self.uplinks[node]
        enqueued = MESSAGES_PER_ROUND * sum(when <= time_s for when in uplink.refills)
        sent, dropped = uplink.sent_by(time_s), sum(uplink.dropped_by[:t])
        counts = {
            "made": enqueued,
            "sent": sent,
            "received": sent,
            "replaced": 0,
            "dropped": dropped,
            "aggregated": t,
        }
        sizes = {"total_bytes": sent, "made_bytes": enqueued, "dropped_bytes": dropped}
        return {
            **{name: count * self.size for name, count in sizes.items()},
            "total_meta": 40 * sent,
            **counts,
        }

    def _network(self) -> Iterable[LogEvent]:
        arm, spec, end_s = self.arm, self.spec, self.end_s
        stagger = arm.stagger if arm.asynchronous else 0.0
        links = {"contention": "uplink", "concurrency": 1, "abort_on_flush": False, "overhead_bytes": 0}
        compute_s = [arm.period_s * (1 + stagger * i) for i in range(spec.nodes)]
        yield self._header(**links, overhead_s=0.0, loss=0.0, jitter_s=0.0, compute_s=compute_s)
        for node, uplink in enumerate(self.uplinks):
            busy_s = sum(min(each.end_s, end_s) - each.start_s for each in uplink.transfers)
            ended = sum(each.fate != "in_flight" for each in uplink.transfers)
            rate = FAST_BPS / STRAGGLER_FACTOR if node < spec.slow else FAST_BPS
            used = {
                "time_s": end_s,
                "busy_s": busy_s,
                "utilisation": busy_s / end_s,
                "sent_bytes": ended * self.size,
            }
            yield {"event": "uplink", "node": node, "rate_bps": rate, "downlink_bps": rate, **used}
        for node, uplink in enumerate(self.uplinks):
            fates = Counter([*((each.to, each.fate) for each in uplink.transfers), *uplink.dropped])
            to = sorted({to for to, _ in fates})
            table = {fate: [fates[j, fate] for j in to] for fate in OUTCOMES}
            table["made"] = [sum(column) for column in zip(*table.values(), strict=True)]
            sizes = {f"{name}_bytes": [count * self.size for count in row] for name, row in table.items()}
            yield {"event": "links", "node": node, "to": to, **table, **sizes}
        for node, uplink in enumerate(self.uplinks):
            for number, each in enumerate(uplink.transfers):
                if each.start_s < 5 * arm.period_s:
                    details = {"node": node, "to": each.to, "fragment": number % 3, "tag": each.round}
                    span = {"start_s": each.start_s, "end_s": each.end_s, "bytes": self.size}
                    yield {"event": "transfer", **details, **span, "outcome": "delivered"}
        yield {"event": "end", "time_s": end_s, "reason": "done", "cpu_s": 0.5}

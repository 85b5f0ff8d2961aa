"""Save a node's state for a checkpoint, and restore it.

A round from a checkpoint of version 0.6.0 or earlier is replayed under its old rules.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

from decentral.errors import RunFailed
from decentral.node.byzantine import EavesdroppingCommunicator
from decentral.node.parts import NodeParts
from decentral.state import snapshot
from decentral.topology.graphs import SORTS_RECIPIENTS
from decentral.training.interfaces import Resumable

_SAVED = {
    "_round": "core.finished",
    "_train_loss": "steps.train_loss",
    "_requests": "requests.last_number",
    "_asked": "requests.pending",
    "_ticks": "timer.ticks",
    "_next_test_ns": "evaluator.next_point_ns",
    "_scored": "evaluator.evaluated_averagings",
    "_seen_ns": "rejoiner.handled_until_ns",
    "_merging": "requests.model_frozen",
    "_merged": "final_averager.received",
    "age": "core.age",
}
"""Maps each checkpoint key to the attribute that is stored under it. The paths start at ``NodeParts``.

The keys are part of the checkpoint format and must not change (tests/released/checkpoint_keys.toml).
"""
_SAVED_IF_SET = {
    "_unused_messages": ("model.choice.has_unused_messages", False),
    "_unused_count": ("round_log.unused_count", 0),
    "_unused_round_sum": ("round_log.unused_round_sum", 0),
    "_idle_rounds": ("model.choice.idle_rounds", 0),
    "_received_bytes": ("round_log.received_bytes", 0),
    "_repaired_variances": ("model.statistics.was_repaired", False),
    "_cut_short": ("clock.was_cut_short", False),
    "_read_links": ("links.was_read", False),
    "_wait_periods": ("clock.waits.saved_periods", ()),
    "_traffic_when_in_vain": ("waiter.traffic_when_in_vain", None),
    # A resumed node must repeat its requests to the timekeeper exactly, so it keeps the checkpoint's rule.
    "_sends_any_time": ("sends_any_time", False),
}
"""Like ``_SAVED``, but with a default. A key is stored only if its value differs, which is rare."""
_get_saved = attrgetter(*_SAVED.values())
_get_saved_if_set = attrgetter(*(path for path, _ in _SAVED_IF_SET.values()))


@dataclass(eq=False, repr=False)
class NodeState:
    """Saves and restores the node that consists of ``parts``.

    Attributes:
        kept: The variables that the algorithm has declared with ``Node.keep``.
        kept_defaults: The values of the variables that a checkpoint lacks.
    """

    parts: NodeParts
    kept: SimpleNamespace = field(default_factory=SimpleNamespace)
    kept_defaults: Mapping[str, Any] = field(default_factory=dict)

    first_current_round: int = 0
    """The first round under today's rules. It is above 0 if the job comes from version 0.6.0 or earlier.

    A resumed node must repeat the messages of its round exactly. Until this round, ``draw_recipients``
    therefore sorts its rows, and ``model_order`` defaults to false.
    """

    @property
    def replays_older_round(self) -> bool:
        return self.parts.core.finished < self.first_current_round

    def prepare_resume(self, state: Mapping[str, Any]) -> None:
        """Let the code before the algorithm's loop run as it did in the job that has saved ``state``."""
        self.first_current_round = state.get("_first_current_round", state["_round"] + 1)
        self.select_rules()

    def select_rules(self) -> None:
        """Choose the rules for the node's current round."""
        if self.first_current_round:
            SORTS_RECIPIENTS.set(self.replays_older_round)

    def state(self) -> dict[str, Any]:
        """Return a copy of the state."""
        assert isinstance(self.parts.learner, Resumable), (
            "decentral.launch.worker.workload refuses other learners"
        )
        optional = zip(_SAVED_IF_SET, _get_saved_if_set(self.parts), strict=True)
        return dict(zip(_SAVED, _get_saved(self.parts), strict=True)) | {
            **{key: value for key, value in optional if value},
            **self.parts.steps.state(),
            "_first_current_round": self.first_current_round,
            "x": self.parts.model.save_whole(),
            "model": self.parts.model.choice.state(),
            "learner": self.parts.learner.state(),
            "kept": snapshot(vars(self.kept), self.parts.model.copies_messages),
            "inqueue": self.parts.inqueue.state(),
            "traffic": self.parts.core.traffic.state(),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restore the node from the result of ``state``.

        Raises:
            RunFailed: The algorithm passed other names to ``keep`` than the checkpoint contains.
        """
        assert isinstance(self.parts.learner, Resumable), (
            "decentral.launch.worker.workload refuses other learners"
        )
        kept = vars(self.kept)
        saved = {**self.kept_defaults, **state["kept"]}
        if kept.keys() != saved.keys():
            raise RunFailed(
                f"node {self.parts.core.id} was resumed and its algorithm keeps "
                f"{', '.join(kept) or 'nothing'}, but the checkpoint contains "
                f"{', '.join(state['kept']) or 'nothing'}; resume with the algorithm that wrote the "
                "checkpoint"
            )
        kept.update(snapshot(saved, copies_messages=True) if self.parts.model.copies_messages else saved)
        for key, path in _SAVED.items():
            _set_attribute(self.parts, path, state[key])
        for key, (path, default) in _SAVED_IF_SET.items():
            _set_attribute(self.parts, path, state.get(key, default))
        self.parts.core.communicator.set_tentative_lookahead(self.parts.sends_any_time)
        self.parts.model.whole[:] = state["x"]
        self.parts.model.choice.restore(state["model"])
        self.parts.model.clear_cache()
        try:
            self.parts.learner.restore(state["learner"])
        except (KeyError, TypeError, ValueError) as error:
            error.add_note(
                'The optimizer state of the checkpoint does not fit. With train.device = "auto", resume the '
                "job on the kind of device that it started on."
            )
            raise
        self.parts.steps.restore(state)
        self.parts.inqueue.restore(state["inqueue"])
        self.parts.core.traffic.restore(state["traffic"])

    def list_unsaved(self) -> dict[str, object]:
        """Return what the user's code has given the node and no checkpoint saves, by a name for messages."""
        sender: object = self.parts.core.communicator
        return {
            "the attack": sender.combine_models if isinstance(sender, EavesdroppingCommunicator) else None,
            "the rule of node.serve": self.parts.requests.rule,
            "the function of node.answer_pings": self.parts.requests.make_ping_answer,
            "the function of node.every": self.parts.timer.make_message,
            "the fragment map": self.parts.model.fragment_map,
        }


def _set_attribute(root: object, path: str, value: Any) -> None:
    """Set the attribute of ``root`` at the dotted ``path`` to ``value``."""
    owner, _, name = path.rpartition(".")
    setattr(attrgetter(owner)(root) if owner else root, name, value)

"""Find the advantages that one arm has over another, and put them into words.

The rules use only facts that both a planned job and a run folder have, and they import no large package.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import permutations
from math import ceil, isclose
from typing import Any, NamedTuple

from decentral.errors import format_number, format_toml_value, join_with_and
from decentral.files.old_settings import OUTDATED, Change, list_changes
from decentral.files.run_records import (
    ResolvedRecord,
    flatten_settings,
)
from decentral.results.reading.scenarios import (
    CONCURRENCY_KEY,
    SERVER_LINK_KEYS,
    group_arms,
    is_scenario,
    map_base_arms,
)

_MAX_LISTED = 3
"""The most keys that a sentence lists, and the most values that it lists for each key."""
_SPEED_TOLERANCE = 0.01
"""The relative difference up to which two processors count as equally fast."""
_TIME_TOLERANCE = 0.1
"""The fraction by which an arm may run longer than a rival, and still beat it in a final result."""
_KEYS = {
    "network": ("network.", "mobility.", *SERVER_LINK_KEYS),
    "adversaries": ("adversaries.",),
    "data": ("nodes", "data.", "evaluate.split", "evaluate.scope", "evaluate.samples"),
    "initial models": ("run.init",),
}
"""The prefixes of the settings that must be equal, by what they describe."""
_PACKET_KEYS = {
    f"network.{name}" for name in ("tcp", "queue_ms", "concurrency", "contention", "tcp_window_bytes")
}
"""The settings that the automatic choice of TCP changes."""
_RECEIPTS_KEY = "network.waits_for_receipts"
"""A property of the runs up to version 0.3.0. No experiment can set it."""
LEARNING_RATE = "learning rate"
"""The name of ``train.lr`` among the settings that are tuned or fixed."""
TUNING = "tuning"
"""The subject of the difference that one arm has a tuned setting which is fixed in another."""
_NO_WINNER = "Arms that differ in this way do not beat each other."


class Difference(NamedTuple):
    """A condition that differs between arms.

    Attributes:
        subject: the condition, such as ``network``.
        details: its values in the arms.
        advice: a sentence that says how to make the arms equal.
        consequence: a sentence that says which wins the difference prevents, or "" if it prevents none.
    """

    subject: str
    details: str
    advice: str
    consequence: str = ""

    def describe(self, arms: str = "The arms") -> str:
        """Return the sentences that state the difference. They start with ``arms``."""
        sentences = [f"{arms} differ in {self.subject}: {self.details}.", self.consequence, self.advice]
        return " ".join(filter(None, sentences))


@dataclass(frozen=True, eq=False)
class Conditions:
    """The conditions of one arm.

    Attributes:
        settings: the settings of the arm, as in ``resolved.json``.
        compute_s: each node's compute time per round in one job, without jitter. It is empty if unknown.
        sample_counts: each node's number of training samples. Only ``train.full_epochs`` needs them.
        duration_s: the mean duration of the arm's jobs, or None if it is unknown or has no final result.
        tunes_concurrency: whether the experiment varies ``network.concurrency`` as a hyperparameter.
        dataset_checksum: a checksum of the samples, if the arms come from several runs.
        idle_fraction: the mean fraction of a job for which a node idled after ``run.max_rounds`` rounds.
        variant: the arm's entry in ``variants`` of ``resolved.json``, which says how the arm was tuned.
    """

    settings: Mapping[str, Any]
    compute_s: Sequence[float] = ()
    sample_counts: Sequence[int] = ()
    duration_s: float | None = None
    tunes_concurrency: bool = False
    dataset_checksum: str | None = None
    idle_fraction: float = 0.0
    variant: Mapping[str, Any] = field(default_factory=dict)

    @cached_property
    def tuned_settings(self) -> Mapping[str, str]:
        """The settings that a tuning has varied, such as ``learning rate``, each with its key."""
        return dict(self.variant.get("tuning", {}).get("tuned", {}))

    @cached_property
    def fixed_settings(self) -> Mapping[str, str]:
        """The settings that the user has fixed, each with a clause that says how to tune it."""
        return dict(self.variant.get("tuning", {}).get("fixed", {}))

    @cached_property
    def values(self) -> dict[str, Any]:
        """The settings by their dotted keys, without those that do not affect the job's conditions."""
        omitted_if_unused = {"mobility.name": None}
        values: dict[str, Any] = omitted_if_unused | flatten_settings(self.settings)
        values[_RECEIPTS_KEY] = Change.RECEIPTS in list_changes(self.settings)
        unused = ["data.verify", OUTDATED]
        if not values.get("compute.slow_nodes"):
            unused += ["compute.slow_factor", "compute.slow_which"]
        if values.get("network.stragglers") == 0:
            unused += ["network.straggler_factor", "network.sd_mbps", "network.min_mbps", "network.which"]
        return {key: value for key, value in values.items() if key not in unused}

    @cached_property
    def scenario(self) -> dict[str, dict[str, Any]]:
        """The settings that define the arm's problem, for each subject of ``_KEYS``."""
        values = {key: value for key, value in self.values.items() if is_scenario(key)}
        if self.tunes_concurrency:
            values.pop(CONCURRENCY_KEY, None)
        scenario = {
            subject: {key: value for key, value in values.items() if key.startswith(prefixes)}
            for subject, prefixes in _KEYS.items()
        }
        if not values.get("adversaries.count") and not values.get("adversaries.nodes"):
            scenario["adversaries"] = {"adversaries.count": 0, "adversaries.nodes": None}
        return scenario

    @cached_property
    def steps(self) -> list[int]:
        """Each node's number of local steps per round, or an empty list if a node's number is unknown."""
        train = self.settings.get("train", {})
        if steps := train.get("local_steps"):
            return steps if isinstance(steps, list) else [steps] * self.settings["nodes"]
        if not train.get("full_epochs") or len(self.sample_counts) != self.settings["nodes"]:
            return []
        round_batches = int if train.get("drop_last") else ceil
        batches = [max(1, round_batches(count / train["batch"])) for count in self.sample_counts]
        return [max(1, round(train["full_epochs"] * count)) for count in batches]

    @property
    def samples_per_step(self) -> float:
        """The mean size of a batch. It accounts for the smaller last batch of an epoch."""
        if epochs := self.values.get("train.full_epochs"):
            return float(epochs * sum(self.sample_counts) / sum(self.steps))
        return float(self.values["train.batch"])

    @property
    def is_measured(self) -> bool:
        """Whether a step takes as long as it really takes on the machine."""
        rule = self.values.get("compute.time_per_round")
        if self.values.get("network.name") == "real":
            return isinstance(rule, str)
        return rule == "measured" or self.values.get("run.clock") == "wall"

    @property
    def slowdowns(self) -> list[float]:
        """The factors by which ``compute.slow_nodes`` lengthens the nodes' training, smallest first."""
        slow = [self.values.get("compute.slow_factor", 1.0)] * self.values.get("compute.slow_nodes", 0)
        return [1.0] * (self.settings["nodes"] - len(slow)) + slow

    @cached_property
    def step_s(self) -> list[float]:
        """The nodes' emulated times per local step, fastest first, or an empty list if they are unknown."""
        if self.is_measured or self.values.get("train.mode") == "none" or not (self.steps and self.compute_s):
            return []
        return sorted(time_s / steps for time_s, steps in zip(self.compute_s, self.steps, strict=True))

    @cached_property
    def sample_s(self) -> list[float]:
        """The nodes' emulated times per sample, in the order of ``step_s``."""
        samples = self.samples_per_step if self.step_s else 1
        return [time_s / samples for time_s in self.step_s]


def has_advantage(arm: Conditions, rival: Conditions, *, is_final: bool) -> bool:
    """Return whether the conditions forbid ``arm`` to beat ``rival``.

    ``is_final`` says whether the result is measured at the end of a job, and not at the target.
    """
    return any(rule.applies(arm, rival) for rule in _RULES if is_final or not rule.is_only_final)


def explain_advantages(arms: Sequence[Conditions], resolved: ResolvedRecord) -> list[Difference]:
    """Return the reasons for ``has_advantage`` between arms of the same scenario, at most one per subject.

    Args:
        arms: the ranked arms. If possible, their compute times come from the same seed.
        resolved: the experiment, as in ``resolved.json``. Its arms are not read.
    """
    groups = _group_by_scenario(arms, resolved)
    differences = []
    for rule in _RULES:
        for group in groups:
            involved = {arm for pair in permutations(group, 2) if rule.applies(*pair) for arm in pair}
            if involved:
                differences.append(rule.explain([arm for arm in group if arm in involved]))
                break
    return differences


def find_other_differences(arms: Sequence[Conditions], resolved: ResolvedRecord) -> list[Difference]:
    """Return the differences that may be unintended, but prevent no win. See ``explain_advantages``."""
    found: list[Difference] = []
    for group in _group_by_scenario(arms, resolved):
        found += _compare_graphs(group, resolved)
        for subject, key in (("jitter", "compute.jitter"), ("slow nodes", "compute.slow_which")):
            if details := _describe_key(group, key):
                found.append(Difference(subject, details, f"Give all arms the same {key}."))
    for group in _group_over_nodes(arms, resolved):
        if any(_has_faster_processors(*pair) for pair in permutations(group, 2)):
            found.append(_explain_processors(group)._replace(consequence=""))
    return list({each.subject: each for each in reversed(found)}.values())


def _group_by_scenario(arms: Sequence[Conditions], resolved: ResolvedRecord) -> list[list[Conditions]]:
    named = {arm.settings["name"]: arm for arm in arms}
    return [[named[name] for name in names] for _, names in group_arms(resolved, list(named))]


def _group_over_nodes(arms: Sequence[Conditions], resolved: ResolvedRecord) -> list[list[Conditions]]:
    """Return the groups of ``arms`` that differ only in the entry of the sweep that varies ``nodes``."""
    entries = [[key.strip() for key in entry.split(",")] for entry in resolved.get("sweep") or ()]
    keys = next((keys for keys in entries if "nodes" in keys), None)
    variants = resolved.get("variants") or {}
    groups: dict[str, list[Conditions]] = {}
    for arm in arms:
        if keys is not None and (variant := variants.get(arm.settings["name"])):
            others = {key: value for key, value in variant["values"].items() if key not in keys}
            groups.setdefault(repr((variant["arm"], others)), []).append(arm)
    return list(groups.values())


def _has_faster_processors(arm: Conditions, rival: Conditions) -> bool:
    """Return whether a node of ``rival`` needs more time per sample than the node of its rank in ``arm``.

    A measured time cannot be compared with an emulated one, so each of the two may be the faster one.
    """
    if arm.is_measured != rival.is_measured:
        return True
    if arm.is_measured:
        has_more_threads = arm.values.get("train.threads", 1) > rival.values.get("train.threads", 1)
        has_other_device = arm.values.get("train.device") != rival.values.get("train.device")
        return has_more_threads or has_other_device or _is_slower(rival.slowdowns, arm.slowdowns)
    if not _is_slower(rival.sample_s, arm.sample_s):
        return False
    # The smaller last batch of an epoch does not make a processor slower.
    has_equal_steps = not _is_slower(rival.step_s, arm.step_s) and not _is_slower(arm.step_s, rival.step_s)
    return not (has_equal_steps and arm.values["train.batch"] == rival.values["train.batch"])


def _is_slower(times_s: Sequence[float], others_s: Sequence[float]) -> bool:
    """Compare two sorted lists node by node. If the numbers of nodes differ, only the fastest ones count."""
    if times_s == others_s:
        return False
    count = len(times_s) if len(times_s) == len(others_s) else 1
    pairs = zip(times_s[:count], others_s[:count], strict=False)
    return any(own > other and not isclose(own, other, rel_tol=_SPEED_TOLERANCE) for own, other in pairs)


def _explain_processors(arms: Sequence[Conditions]) -> Difference:
    def describe(arm: Conditions) -> str:
        return f"{arm.sample_s[0]:.3g} s" if arm.sample_s else "its measured time"

    clauses = []
    lines = []
    keys = ["compute.slow_nodes", "compute.slow_factor"]
    if all(arm.is_measured for arm in arms):
        keys += ["train.threads", "train.device"]
    elif len(set(map(describe, arms))) > 1 or not any(_describe_key(arms, key) for key in keys):
        clauses.append(f"training on one sample takes {_list_values(arms, describe)}")
        slowest_s = max((arm.sample_s[0] for arm in arms if arm.sample_s), default=0.001)
        lines.append(f"compute.time_per_sample = {slowest_s:.3g} in place of other compute times")
    for key in keys:
        if clause := _describe_key(arms, key):
            clauses.append(clause)
            lines.append(_format_line(arms, key))
    return Difference(
        "processor speed",
        "; ".join(clauses),
        f"For a fair comparison, give all arms {join_with_and(lines)}.",
        "No arm beats an arm with slower processors.",
    )


def _ran_longer(arm: Conditions, rival: Conditions) -> bool:
    if arm.duration_s is None or rival.duration_s is None:
        return False
    allowed_s = (1 + _TIME_TOLERANCE) * rival.duration_s
    return arm.duration_s > allowed_s and not isclose(arm.duration_s, allowed_s)


def _explain_durations(arms: Sequence[Conditions]) -> Difference:
    durations_s = {arm: arm.duration_s or 0.0 for arm in arms}
    ordered = sorted(arms, key=durations_s.__getitem__, reverse=True)
    values = _list_values(ordered, lambda arm: f"{format_number(durations_s[arm])} s")
    longest_s = durations_s[ordered[0]]
    limit_s = min(longest_s, ordered[0].values.get("run.time_limit_s") or longest_s)
    line = f"run.time_limit_s = {format_number(limit_s)}"
    if any(arm.values.get("run.max_rounds") for arm in arms):
        line += " in place of run.max_rounds"
    if any(arm.values.get("run.merge_at_end") for arm in arms):
        line += ", and run.merge_at_end = false"
    return Difference(
        "duration",
        f"a job takes {values}",
        f"For a fair comparison, give all arms {line}.",
        f"An arm does not beat another in a final result if it ran over {100 * _TIME_TOLERANCE:g} % longer.",
    )


def _idled_less(arm: Conditions, rival: Conditions) -> bool:
    """Return whether the nodes of ``rival`` were active for a clearly smaller part of their job."""
    return 1 - arm.idle_fraction > (1 + _TIME_TOLERANCE) * (1 - rival.idle_fraction)


def _explain_idling(arms: Sequence[Conditions]) -> Difference:
    ordered = sorted(arms, key=lambda arm: arm.idle_fraction, reverse=True)
    values = _list_values(ordered, lambda arm: f"{100 * arm.idle_fraction:.0f} % of the job")
    limit_s = format_number(max(arm.duration_s or 0.0 for arm in arms))
    line = f"run.time_limit_s = {limit_s}" if all(arm.duration_s for arm in arms) else "run.time_limit_s"
    return Difference(
        "idle time",
        f"after its last round, a node idles on average for {values}",
        f"For a fair comparison, give all arms {line} in place of run.max_rounds.",
        "No arm beats an arm whose nodes idled clearly longer.",
    )


def _list_unequal_keys(subject: str, arm: Conditions, rival: Conditions) -> list[str]:
    """Return the keys of ``subject`` in which the arms differ.

    Other components and other releases have other keys, so a key must be in both arms. The exception is a
    custom task, whose settings may have no defaults.
    """
    own, other = arm.scenario[subject], rival.scenario[subject]
    if own == other:
        return []
    task = own.get("data.name", "")
    has_same_custom_task = ":" in task and task == other.get("data.name")
    keys = [key for key in own | other if has_same_custom_task or (key in own and key in other)]
    if _got_tcp_for_server(arm, rival) or _got_tcp_for_server(rival, arm):
        keys = [key for key in keys if key not in _PACKET_KEYS]
    return [key for key in keys if own.get(key) != other.get(key)]


def _got_tcp_for_server(arm: Conditions, rival: Conditions) -> bool:
    """Return whether ``arm`` has TCP because its server's link is the only limited link of both arms."""
    has_limited_server = any(arm.values.get(f"algorithm.server_{way}_mbps") for way in ("upload", "download"))
    is_unlimited = rival.values.get("network.name") == "ideal" and not rival.values.get("network.tcp")
    return has_limited_server and is_unlimited


def _differ_in(subject: str, arm: Conditions, rival: Conditions) -> bool:
    return bool(_list_unequal_keys(subject, arm, rival))


def _explain_settings(subject: str, arms: Sequence[Conditions]) -> Difference:
    pairs = permutations(arms, 2)
    keys = list(dict.fromkeys(key for pair in pairs for key in _list_unequal_keys(subject, *pair)))
    clauses = []
    for key in keys[:_MAX_LISTED]:
        owners = [arm for arm in arms if key in arm.scenario[subject]]
        shown = owners if _describe_key(owners, key) else arms
        clauses.append(f"{key} is {_list_values(shown, partial(_format_value, key))}")
    if keys[_MAX_LISTED:]:
        clauses.append("further settings differ too")
    return Difference(
        subject, "; ".join(clauses), f"For a fair comparison, {_advise(arms, keys)}.", _NO_WINNER
    )


def _advise(arms: Sequence[Conditions], keys: Sequence[str]) -> str:
    """Return a clause that says how to make ``arms`` equal in these ``keys`` of one subject."""
    if _RECEIPTS_KEY in keys:
        return "run all arms with the same version of decentral"
    if keys[0].startswith("adversaries."):
        return "write [adversaries] only at the top level, or list the values in [sweep]"
    line = _format_line(arms, keys[0])
    line = f"the same values, such as {line}" if keys[1:] else line
    return f"give all arms {line}, or list the values in [sweep]"


def _differ_in_timeline(arm: Conditions, rival: Conditions) -> bool:
    """Return whether the timelines differ in a key that the releases of both arms know."""
    own, other = (each.settings.get("timeline") or [] for each in (arm, rival))
    if len(own) != len(other):
        return True
    pairs = zip(own, other, strict=True)
    return any(first[key] != second[key] for first, second in pairs for key in first.keys() & second.keys())


def _explain_timelines(arms: Sequence[Conditions]) -> Difference:
    pair = next(pair for pair in permutations(arms, 2) if _differ_in_timeline(*pair))
    first, second = (arm.settings["name"] for arm in pair)
    return Difference(
        "timeline",
        f'links or nodes change in other ways in "{first}" than in "{second}"',
        "For a fair comparison, write [[timeline]] only at the top level.",
        _NO_WINNER,
    )


def _differ_in_samples(arm: Conditions, rival: Conditions) -> bool:
    checksums = {arm.dataset_checksum, rival.dataset_checksum} - {None}
    return len(checksums) > 1 and arm.values["data.name"] == rival.values["data.name"]


def _explain_samples(arms: Sequence[Conditions]) -> Difference:
    details = f"the checksum of the dataset is {_list_values(arms, lambda arm: str(arm.dataset_checksum))}"
    return Difference(
        "samples", details, "For a fair comparison, run all arms on the same files.", _NO_WINNER
    )


def _list_unequally_tuned(arm: Conditions, rival: Conditions) -> list[str]:
    """Return the settings that were tuned in ``arm``, and that the user has fixed in ``rival``."""
    fixed = rival.fixed_settings
    return [setting for setting in arm.tuned_settings if setting in fixed]


def _explain_tuning(arms: Sequence[Conditions]) -> Difference:
    tuned: dict[str, list[str]] = {}
    fixed: dict[str, list[str]] = {}
    steps = []
    for arm, rival in permutations(arms, 2):
        for setting in _list_unequally_tuned(arm, rival):
            tuned.setdefault(setting, []).append(arm.variant["arm"])
            fixed.setdefault(setting, []).append(rival.variant["arm"])
            steps.append(rival.fixed_settings[setting])

    def quote(names: Sequence[str]) -> str:
        return join_with_and([f'"{name}"' for name in dict.fromkeys(names)])

    clauses = [
        f"the tuning varies the {setting} of {quote(tuned[setting])}, but not of {quote(fixed[setting])}"
        for setting in tuned
    ]
    return Difference(
        TUNING,
        "; ".join(clauses),
        f"For a fair comparison, {', and '.join(dict.fromkeys(steps))}.",
        "An arm with a tuned setting does not beat an arm in which that setting is fixed.",
    )


class _Rule(NamedTuple):
    """One kind of advantage.

    Attributes:
        applies: returns whether the first arm may not beat the second one.
        explain: describes the arms between which the rule applies.
        is_only_final: whether the rule spares the costs of reaching the target.
    """

    applies: Callable[[Conditions, Conditions], bool]
    explain: Callable[[Sequence[Conditions]], Difference]
    is_only_final: bool = False


_RULES = (
    _Rule(_has_faster_processors, _explain_processors),
    *(_Rule(partial(_differ_in, subject), partial(_explain_settings, subject)) for subject in _KEYS),
    _Rule(_differ_in_timeline, _explain_timelines),
    _Rule(_differ_in_samples, _explain_samples),
    _Rule(_ran_longer, _explain_durations, is_only_final=True),
    _Rule(_idled_less, _explain_idling),
    _Rule(lambda arm, rival: bool(_list_unequally_tuned(arm, rival)), _explain_tuning),
)


def _compare_graphs(arms: Sequence[Conditions], resolved: ResolvedRecord) -> Iterator[Difference]:
    """Yield a difference if an arm ignores the experiment's graph, while another is limited to a graph."""
    ignored = resolved.get("ignored_topologies", {})
    base_arms = map_base_arms(resolved)
    bases = dict.fromkeys(base_arms.get(arm.settings["name"], arm.settings["name"]) for arm in arms)
    free = [name for name in bases if name in ignored]
    limited = [arm for arm in arms if arm.settings.get("topology")]
    if free and limited:
        names = join_with_and([f'"{name}"' for name in free])
        graphs = _list_values(limited, partial(_format_value, "topology.name"))
        topology = f'topology = "{ignored[free[0]]}"'
        details = f"nodes can send to any node in {names} despite {topology}, but the graph is {graphs}"
        yield Difference("graph", details, 'Set topology in each arm, to a graph or to "none".')


def _describe_key(arms: Sequence[Conditions], key: str) -> str:
    """Return a clause with the values of ``key`` if they differ between the arms that have it, or else ""."""
    arms = [arm for arm in arms if key in arm.values]
    if all(arm.values[key] == arms[0].values[key] for arm in arms):
        return ""
    return f"{key} is {_list_values(arms, partial(_format_value, key))}"


def _format_line(arms: Sequence[Conditions], key: str) -> str:
    """Return the line that sets ``key`` to its value in the first arm that has one."""
    arm = next(arm for arm in arms if arm.values.get(key) is not None)
    return f"{key} = {_format_value(key, arm)}"


def _format_value(key: str, arm: Conditions) -> str:
    value = arm.values.get(key)
    if isinstance(value, str):  # Two paths often differ only at their ends, so they are not shortened.
        return f'"{value}"'
    return "not set" if value is None else format_toml_value(value)


def _list_values(arms: Sequence[Conditions], describe: Callable[[Conditions], str]) -> str:
    """Return each value from ``describe`` with its arms, as in ``2 in "A" (and 3 more) and 4 in "B"``."""
    names: dict[str, list[str]] = {}
    for arm in arms:
        names.setdefault(describe(arm), []).append(arm.settings["name"])
    phrases = []
    for value, (first, *others) in names.items():
        more = f" (and {len(others)} more)" if others else ""
        phrases.append(f'{value} in "{first}"{more}')
    if len(phrases) > _MAX_LISTED + 1:
        phrases[_MAX_LISTED - 1 : -1] = [f"{len(phrases) - _MAX_LISTED} other values in other arms"]
    return join_with_and(phrases)

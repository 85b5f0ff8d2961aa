"""Let the arms that have not changed keep the values that an earlier run has chosen (``tune.from``)."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from decentral.errors import ConfigError, format_problem, format_toml_value
from decentral.files.run_records import flatten_settings
from decentral.launch.experiment.document import change_arm
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.schema import Arm, Experiment, Variant, VariantTuning
from decentral.launch.experiment.sweep import group_candidates, name_variant, split_arm_values
from decentral.launch.plan.tuning.earlier_tuning import Choice, EarlierTuning
from decentral.launch.plan.tuning.search import BuildJob
from decentral.launch.run_folder.input_files import read_input_files, replace_arm_paths
from decentral.launch.user_code.script_classes import describe_script, list_changed_names
from decentral.launch.user_code.user_modules import find_changed_modules, find_user_modules
from decentral.notes import Note
from decentral.results.reading.scenarios import is_scenario

_IGNORED_KEYS = (
    *("name", "checkpoint.", "train.compile", "train.together", "train.device", "train.threads"),
    *("evaluate.batch", "data.verify"),
    *("run.test_after", "run.test_every_s", "run.stop_at_target", "run.save_models", "run.log_messages"),
    *("run.on_node_failure", "run.liveness_timeout_s", "run.outage_timeout_s", "run.failure_deadline_s"),
    # The time per round that follows from these keys is compared instead.
    *("compute.time_per_", "compute.match_comm", "compute.recipients"),
)
"""The prefixes of the keys whose change does not call for other hyperparameters."""


class _Kept(NamedTuple):
    """The candidate with which an arm keeps its earlier values in one scenario."""

    arm: Arm
    variant: Variant


def keep_earlier_values(
    experiment: Experiment, earlier: EarlierTuning, build_job: BuildJob
) -> tuple[Experiment, set[str]]:
    """Return ``experiment`` with the ``earlier`` choices marked, and the candidates that they have beaten.

    Raises:
        ConfigError: the earlier run has one set of values for all scenarios, and an arm cannot be tuned in
            these scenarios.
    """
    assert experiment.tune is not None
    comparison = _Comparison(experiment, earlier, build_job)
    groups_by_base: dict[str, list[list[Arm]]] = {}
    for group in group_candidates(experiment):
        groups_by_base.setdefault(experiment.find_base_name(group[0]), []).append(group)
    arms: dict[str, Arm] = {}
    variants = dict(experiment.variants)
    discarded = set[str]()
    remarks = [*experiment.remarks]
    for base, groups in groups_by_base.items():
        choices = comparison.find_choices(base, groups)
        for group, choice in zip(groups, choices, strict=True):
            arms |= {arm.name: arm for arm in group}
            kept = None if choice is None else comparison.apply(choice, group)
            if kept is not None:
                arms[kept.arm.name] = kept.arm
                variants[kept.arm.name] = kept.variant
                discarded |= {arm.name for arm in group} - {kept.arm.name}
            elif not experiment.tune.per_scenario and not comparison.list_same_scenarios(group):
                variants |= {arm.name: _leave_untried(variants[arm.name]) for arm in group}
        if base in comparison.changes:
            cause = f"{comparison.changes[base]} has changed since {earlier.name}"
            note = Note(f"arm {format_toml_value(base)} is tuned again, because {cause}")
            remarks.append((note, frozenset([base])))
        if None in choices and len(groups[0]) > earlier.budget:
            warning = (
                f"arm {format_toml_value(base)} tries {len(groups[0])} combinations, which favors it, "
                f"because the arms of {earlier.name} tried at most {earlier.budget}; "
                "add --tune to try as many"
            )
            remarks.append((Note.warning(warning), frozenset([base])))
    changes = {
        "arms": tuple(arms.values()),
        "variants": {name: variants[name] for name in arms},
        "remarks": tuple(remarks),
    }
    return experiment.model_copy(update=changes), discarded


def _leave_untried(variant: Variant) -> Variant:
    assert variant.tuning is not None
    return variant.model_copy(update={"tuning": variant.tuning.model_copy(update={"is_tried": False})})


class _Comparison:
    """Compares the arms of an experiment with those of an earlier run.

    A *group* is the list of the candidates of one arm in one scenario.

    Attributes:
        changes: what has changed, for each arm that cannot keep its values in an earlier scenario.
    """

    def __init__(self, experiment: Experiment, earlier: EarlierTuning, build_job: BuildJob) -> None:
        assert experiment.tune is not None
        self.changes: dict[str, str] = {}
        self._experiment = experiment
        self._tune = experiment.tune
        self._earlier = earlier
        self._build_job = build_job

    def find_choices(self, base: str, groups: Sequence[list[Arm]]) -> list[Choice | None]:
        """Return the earlier choice that each of the ``groups`` of the arm ``base`` keeps, or None."""
        same = [self.list_same_scenarios(group) for group in groups]
        matches = [self._find_match(group, choices) for group, choices in zip(groups, same, strict=True)]
        if self._tune.per_scenario:
            return matches
        known = [match for match, choices in zip(matches, same, strict=True) if choices]
        if not known:
            known = [self._find_match(groups[0], self._earlier.choices, in_any_scenario=True)]
        if None not in known:
            return [known[0]] * len(groups)
        covered = {repr(choice.values.scenario) for choices in same for choice in choices}
        for choice in self._earlier.choices:
            if repr(choice.values.scenario) not in covered and len(groups[0]) > 1:
                raise ConfigError(self._describe_missing_scenario(base, choice))
        return [None] * len(groups)

    def _describe_missing_scenario(self, base: str, choice: Choice) -> str:
        values = ", ".join(
            f"{key} = {format_toml_value(each)}" for key, each in choice.values.scenario.items()
        )
        problem = (
            f"arm {format_toml_value(base)} must be tuned in the same scenarios as the arms of that run, but "
            f"this experiment lacks the scenario {f'with {values}' if values else 'of that run'}"
        )
        advice = "add the earlier scenarios to [sweep], or remove tune.from"
        return format_problem("tune.from", self._earlier.name, problem, advice)

    def list_same_scenarios(self, group: Sequence[Arm]) -> list[Choice]:
        """Return the earlier choices of all arms that agree with ``group`` in the swept scenario keys."""
        values = split_arm_values(self._experiment, group[0]).scenario
        arm = self._build_job(group[0]).arm
        return [
            choice
            for choice in self._earlier.choices
            if _has_values(choice.arm, values, choice.values.scenario)
            and _has_values(arm, choice.values.scenario, values)
        ]

    def _find_match(
        self, group: Sequence[Arm], choices: Sequence[Choice], *, in_any_scenario: bool = False
    ) -> Choice | None:
        """Return the one of the ``choices`` whose arm has not changed in ``group``, or None."""
        base = self._experiment.find_base_name(group[0])
        changes = []
        for choice in choices:
            if choice.variant.arm == base:
                changes.append(self._find_change(group, choice, in_any_scenario=in_any_scenario))
                if changes[-1] is None:
                    return choice
        if changes and changes[0] is not None:
            self.changes.setdefault(base, changes[0])
        return None

    def _find_change(self, group: Sequence[Arm], choice: Choice, *, in_any_scenario: bool) -> str | None:
        """Return what has changed in the arm of ``group`` since ``choice`` was made, or None."""
        if self._tune.criterion == "time_to_target" and self._experiment.target != self._earlier.target:
            return "the target"
        kept = self.apply(choice, group)
        if kept is None or self._has_other_space(self._experiment.variants[group[0].name], choice):
            return "its search space"
        if kept.arm.algorithm.name != choice.arm.algorithm.name:
            return "its algorithm"
        if self._has_other_code(kept.arm):
            return "its code"
        return self._compare_settings(kept.arm, choice.arm, in_any_scenario=in_any_scenario)

    def _has_other_space(self, variant: Variant, choice: Choice) -> bool:
        """Return whether the user has changed the grids of an arm or the centers of its search."""
        assert variant.tuning is not None
        if choice.variant.tuning is None or self._tune.is_search != self._earlier.tune.is_search:
            return False
        return variant.tuning.written != choice.variant.tuning.written

    def apply(self, choice: Choice, group: Sequence[Arm]) -> _Kept | None:
        """Return the candidate of ``group`` with the values of ``choice``, or None if it cannot have them."""
        values = choice.values.hyperparameters
        variant = self._experiment.variants[group[0].name]
        assert variant.tuning is not None
        tuning = self._inherit_record(variant.tuning, choice)
        for arm in group:
            if split_arm_values(self._experiment, arm).hyperparameters == values:
                return _Kept(arm, self._experiment.variants[arm.name].model_copy(update={"tuning": tuning}))
        if not self._tune.is_search:
            return None
        fixed = {key: values[key] for key in variant.tuning.written["fixed"] if key in values}
        if not _has_values(group[0], fixed, {}):
            return None
        shown = split_arm_values(self._experiment, group[0]).scenario | values
        name = name_variant(variant.arm, shown, {key: [value] for key, value in shown.items()})
        try:
            arm = change_arm(group[0], values | {"name": name})
        except ConfigError:
            return None
        return _Kept(arm, Variant(arm=variant.arm, values=shown, tuning=tuning))

    def _inherit_record(self, planned: VariantTuning, choice: Choice) -> VariantTuning:
        """Return the record of a candidate that is kept. ``planned`` says how it would be tuned today."""
        record = choice.variant.tuning
        if record is None:
            keys = choice.values.hyperparameters
            tuned = {setting: key for setting, key in planned.tuned.items() if key in keys}
            record = VariantTuning(candidates=self._earlier.budget, tuned=tuned)
        fixed = dict(planned.fixed)
        if self._tune.is_search and not self._earlier.tune.is_search:
            advice = f"write the grids of {self._earlier.name} again, or remove tune.from"
            fixed |= {setting: advice for setting in planned.tuned if setting not in record.tuned}
        elif choice.variant.tuning is not None:
            fixed = record.fixed | fixed
        changes = {"fixed": fixed, "written": planned.written, "is_tried": True}
        return record.model_copy(update=changes | {"taken_from": record.taken_from or self._earlier.name})

    def _compare_settings(self, arm: Arm, earlier_arm: Arm, *, in_any_scenario: bool) -> str | None:
        """Return how two arms with the same tuned values differ in their settings or files, or None."""
        paths = {hashlib.sha256(content).hexdigest(): path for path, content in read_input_files(arm).items()}
        moved = {path: paths[each] for path, each in self._earlier.checksums.items() if each in paths}
        if len(paths) != len(set(moved.values())) and not in_any_scenario:
            return "an input file"
        try:
            job = self._build_job(arm)
            earlier_job = self._build_job(replace_arm_paths(earlier_arm, moved))
        except ConfigError:  # The earlier arm may need a module or a file that is gone.
            return "its configuration"
        own, other = _list_settings(job), _list_settings(earlier_job)
        changed = [key for key in own | other if own.get(key) != other.get(key)]
        if abs(job.world.compute.nominal_ns - earlier_job.world.compute.nominal_ns) > 1:
            changed.append(f"compute.{arm.compute.time_key}")
        if in_any_scenario:
            changed = [key for key in changed if not is_scenario(key)]
        return changed[0] if changed else None

    def _has_other_code(self, arm: Arm) -> bool:
        manifest = self._earlier.manifest
        script = describe_script([arm])
        return bool(
            find_changed_modules(manifest, find_user_modules([arm]))
            or list_changed_names(manifest.get("script_classes", {}), script["script_classes"])
        )


def _list_settings(job: JobSpec) -> dict[str, Any]:
    settings = flatten_settings(job.arm.model_dump(mode="json"))
    return {key: value for key, value in settings.items() if not key.startswith(_IGNORED_KEYS)}


def _has_values(arm: Arm, values: Mapping[str, Any], swept: Mapping[str, Any]) -> bool:
    """Return whether ``arm``, to which its sweep has given the values ``swept``, has these ``values``."""
    if any(swept[key] != values[key] for key in values.keys() & swept.keys()):
        return False
    others = {key: value for key, value in values.items() if key not in swept}
    try:
        return not others or change_arm(arm, others).model_dump() == arm.model_dump()
    except ConfigError:
        return False

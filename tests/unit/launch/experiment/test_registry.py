"""Tests of looking up components by name, validating their settings and building them."""

from __future__ import annotations

import sys
import tomllib
from types import ModuleType

import pytest

from decentral.errors import ConfigError
from decentral.launch.experiment import registry
from decentral.launch.experiment.pickling import deserialize, serialize
from decentral.launch.experiment.schema import COMPONENT_KEYS, Component, Kind
from decentral.seeding import Seeds
from tests.support.example_parts import Knobs, Pairs

EXAMPLES_MODULE = "tests.support.example_parts"


def build_problems(kind: Kind, component: Component) -> tuple[str, ...]:
    with pytest.raises(ConfigError) as caught:
        registry.build(kind, component, {})
    return caught.value.problems


@pytest.mark.parametrize("kind", ["algorithm", "topology", "task", "partition", "network", "mobility"])
def test_built_in_components_have_descriptions_and_settings_models(kind):
    assert registry.describe_built_ins(kind)
    for name, line in registry.describe_built_ins(kind).items():
        assert line, f"{kind} {name} has no docstring"
        registry.settings_model(kind, registry.resolve(kind, name))


def test_components_receive_their_settings_and_injected_arguments():
    pairs = Component(name=f"{EXAMPLES_MODULE}:Pairs", settings={"weight": 2})
    injected = {"n": 4, "seeds": Seeds(1), "fragments": 3}
    assert registry.build("topology", pairs, injected) == Pairs(n=4, seeds=Seeds(1), weight=2.0)
    settings = {"count": 3, "levels": [1, 0.5], "limit": 4, "mode": "fast"}
    component = Component(name=f"{EXAMPLES_MODULE}:Knobs", settings=settings)
    injected = {"local_steps": 1, "topology": None, "fragmenter": None}
    assert registry.build("algorithm", component, injected) == Knobs(
        **{**settings, "levels": (1.0, 0.5)}, **injected
    )
    defaults = {"rate": 0.5, "flush": True, "share": 0.5}
    assert registry.validate_settings("algorithm", component).model_dump(mode="json") == {
        **settings,
        **defaults,
    }


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        (
            {},
            'algorithm.count = (not set): is required; in the table algorithm = { name = "...", ... }, '
            "add count",
        ),
        ({"count": "3"}, 'algorithm.count = "3": must be a valid integer; remove the quotes: 3'),
        ({"count": True}, "algorithm.count = true: must be a valid integer; correct the value"),
        ({"count": 3.0}, "algorithm.count = 3.0: must be a valid integer; correct the value"),
        (
            {"count": 3, "rate": float("nan")},
            "algorithm.rate = nan: must be a finite number; write for example rate = 0.5",
        ),
        (
            {"count": 3, "mode": "fats"},
            "algorithm.mode = \"fats\": must be 'slow' or 'fast'; did you mean fast?",
        ),
        (
            {"count": 3, "levels": [0.1, "x"]},
            'algorithm.levels[1] = "x": must be a valid number; write for example levels = [0.1, 0.2]',
        ),
        (
            {"count": 3, "limit": "x"},
            'algorithm.limit = "x": must be a valid integer; correct the value',
        ),
        (
            {"count": 3, "flush": 1},
            "algorithm.flush = 1: must be true or false; write for example flush = true",
        ),
        (
            {"count": 3, "share": "?"},
            "algorithm.share = \"?\": must be a valid number or 'all' or 'half'; "
            "write for example share = 0.5",
        ),
        (
            {"count": 3, "share": "hal"},
            "algorithm.share = \"hal\": must be a valid number or 'all' or 'half'; did you mean half?",
        ),
        (
            {"count": 3, "share": 0},
            "algorithm.share = 0: must be greater than 0 or 'all' or 'half'; write for example share = 0.5",
        ),
        ({"count": 3, "modes": 1}, "algorithm.modes = 1: is not a known key; did you mean algorithm.mode?"),
        (
            {"count": 3, "local_steps": 1},
            "algorithm.local_steps = 1: is not a known key; set train.local_steps instead",
        ),
    ],
)
def test_invalid_settings_are_rejected_with_advice(settings, problem):
    assert build_problems("algorithm", Component(name=f"{EXAMPLES_MODULE}:Knobs", settings=settings)) == (
        problem,
    )


@pytest.mark.parametrize(
    ("kind", "name", "phrases"),
    [
        ("algorithm", "mosiac", ["algorithm.name", '"mosiac"', "did you mean mosaic?"]),
        ("task", "../secrets", ["data.name", "use one of"]),
        ("topology", "__init__", ["topology.name", "is not a known topology"]),
        ("topology", "no_such_package.sub:Ring", ["no_such_package", "cannot be imported", "PYTHONPATH"]),
        ("topology", f"{EXAMPLES_MODULE}:Piars", ["has no class Piars", "did you mean Pairs?"]),
        ("topology", f"{EXAMPLES_MODULE}:HERE", ["has no class HERE"]),
        ("algorithm", f"{EXAMPLES_MODULE}:Pairs", ["is not a valid algorithm", "lacks run, synchronous"]),
        ("task", f"{EXAMPLES_MODULE}:LoadedLine", ["is not a valid task", "lacks"]),
        ("partition", f"{EXAMPLES_MODULE}:Unusable", ["Unusable", "correct the class"]),
    ],
)
def test_invalid_component_names_are_rejected(kind, name, phrases):
    (text,) = build_problems(kind, Component(name=name))
    assert all(phrase in text for phrase in phrases), text


def test_a_module_that_fails_on_import_is_named_with_its_cause(tmp_path, monkeypatch):
    (tmp_path / "broken_lab.py").write_text("import math\nmath.no_such_function()\n", encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    (text,) = build_problems("algorithm", Component(name="broken_lab:Rumor"))
    assert "module broken_lab cannot be imported (AttributeError: " in text
    assert "broken_lab" not in sys.modules


@pytest.mark.parametrize("kind", [kind for kind in COMPONENT_KEYS if kind != "mix"])
def test_every_setting_that_is_required_has_an_example(kind: Kind) -> None:
    for name, cls in registry.built_in_components(kind).items():
        if required := [
            key
            for key, field in registry.settings_model(kind, cls).model_fields.items()
            if field.is_required()
        ]:
            with pytest.raises(ConfigError) as caught:
                registry.validate_settings(kind, Component(name=name))
            examples = [problem.partition("write for example ")[2] for problem in caught.value.problems]
            settings = tomllib.loads("\n".join(examples))
            assert list(settings) == required
            registry.validate_settings(kind, Component(name=name, settings=settings))


def test_a_built_in_class_does_not_depend_on_a_module_that_re_exported_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    module = ModuleType("re_export")
    vars(module)["Mine"] = built_in = registry.resolve("algorithm", "dpsgd")
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "re_export", module)
        assert registry.resolve("algorithm", "re_export:Mine") is built_in
    assert deserialize(serialize(built_in)) is built_in

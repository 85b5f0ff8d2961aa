"""The programs of a commit: its experiments, its examples, its starter study and those of its manual."""

import json
import random
import re
from pathlib import Path
from typing import NamedTuple

from decentral.launch.experiment.document import read_experiment
from tests.support.recipes import reduce_recipe

ROUNDS = 8
RUN_OPTIONS = ("--seeds", "1", "--executor", "inline", "--no-report", "--out", "runs")


class Program(NamedTuple):
    """A program, with the files in its folder and the arguments of its ``decentral`` commands."""

    name: str
    files: dict[str, bytes]
    commands: list[list[str]]


def list_programs(tree):
    """Return the programs of the checkout ``tree``."""
    return [*list_experiments(tree), *list_examples(tree), make_starter_study(), *list_manual_programs(tree)]


def list_experiments(tree):
    """Yield the built-in experiments. Those that need hours are only validated."""
    folder = tree / "launch" / "experiments"
    for path in sorted(folder.rglob("*.toml")):
        name = path.relative_to(folder).with_suffix("").as_posix()
        text = path.read_text(encoding="utf-8")
        needs_hours = re.search(r"^# Cost: .*\b(hours?|days?|GPU)\b", text, re.MULTILINE)
        command = ["validate", name, "--seeds", "1"] if needs_hours else shorten(name, text)
        yield Program(f"experiments/{name}", {"phones.txt": make_phone_trace()}, [command])


def list_examples(tree):
    for path in sorted(tree.glob("examples/*/*.toml")):
        files = {each.name: each.read_bytes() for each in path.parent.iterdir() if each.is_file()}
        command = shorten(path.name, path.read_text(encoding="utf-8"))
        yield Program(path.relative_to(tree).with_suffix("").as_posix(), files, [command])


def make_starter_study():
    run = ["run", "study/experiment.toml", *RUN_OPTIONS, "--set", f"run.max_rounds={ROUNDS}"]
    return Program("starter", {}, [["new", "study"], run])


def list_manual_programs(tree):
    """Yield each experiment file that a page names in its first line, with the page's other named files."""
    for page in [tree / "README.md", *sorted(tree.glob("docs/**/*.md"))]:
        pattern = r"^```(?:python|toml)\n(# ([\w-]+\.(?:py|toml))\n.*?)^```"
        blocks = re.findall(pattern, page.read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE)
        files = {name: code.encode() for code, name in blocks}
        for code, name in blocks:
            if name.endswith(".toml"):
                yield Program(f"manual/{page.stem}/{Path(name).stem}", files, [shorten(name, code)])


def shorten(name, text):
    """Return the arguments that run a few rounds of the experiment ``name``, whose file contains ``text``."""
    is_small = bool(re.search(r"^\[small\]", text, re.MULTILINE))
    overrides = reduce_recipe(read_experiment(Path(name), source=text, small=is_small), ROUNDS)
    del overrides["run.stop_at_target"]
    words = [word for key, value in overrides.items() for word in ("--set", f"{key}={json.dumps(value)}")]
    return ["run", name, *RUN_OPTIONS, *(["--scale", "small"] if is_small else []), *words]


def make_phone_trace():
    """Return a made-up trace. Most phones are offline at the start, and one in five for the whole day."""
    rng = random.Random(1)
    lines = []
    for phone in range(40):
        hours = [rng.randrange(1, 6) for _ in range(12)]
        if phone % 5 == 1:
            hours[0] = 30
        is_online = int(phone % 5 == 0)
        durations_ms = " ".join(str(3_600_000 * each) for each in hours)
        lines.append(f"phone/{phone} {is_online} 1402358400000 {len(hours)} {durations_ms}\n")
    return "".join(lines).encode()

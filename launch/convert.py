"""An experiment of DecentralizePy as TOML: its config.ini, and what its programs are told beside it.

What keys do there was read in github.com/sacs-epfl/decentralizepy, commit a5d46be.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterator, Mapping
from configparser import ConfigParser, Error
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias, TypeVar

from decentral.errors import ConfigError, said_of, sentence
from decentral.files import read_json
from decentral.launch.experiment.document import file_text, read
from decentral.launch.experiment.schema import NAME_LENGTH
from decentral.topology.files import TextFormat, read_undirected, text_in

T = TypeVar("T")
Table: TypeAlias = dict[str, Any]


@dataclass(frozen=True, kw_only=True)
class Flags:
    """What DecentralizePy's programs are told on the command line; None: it was not said.

    ``script`` is the program.
    """

    script: str | None = None
    graph: Path | None = None
    graph_type: TextFormat = "edges"
    machines: int = 1
    procs_per_machine: int | None = None
    iterations: int | None = None
    test_after: int = 5
    reset_optimizer: bool = True


class Converted(NamedTuple):
    """The same experiment here.

    Attributes:
        toml: the experiment file; its head has the notes.
        notes: what has no counterpart, or another meaning.
        hosts: the machines, for a hosts file; none where one has all nodes.
        advice: on what will take long; empty: nothing will.
    """

    toml: str
    notes: list[str]
    hosts: list[str]
    advice: str


_QUICKER = "Every node is tested on all test rows, which takes long: --set evaluate.samples=1000 is quicker."


def convert(path: Path, flags: Flags) -> Converted:
    """The experiment in the config.ini ``path``.

    Raises:
        ConfigError: a file cannot be read, or its values are impossible: all problems at once.
    """
    ini = _Ini(path)
    nodes, topology = _graph(ini, flags)
    document: Table = {
        "name": path.stem[:NAME_LENGTH],
        "nodes": nodes,
        "seeds": [ini.take("DATASET", "random_seed", 97)],
        "algorithm": _algorithm(ini),
        "topology": topology,
        "data": _data(ini),
        "train": _train(ini, reset=flags.reset_optimizer),
        "run": _run(ini, flags),
    }
    if document["data"]["name"] == "movielens":
        document["evaluate"] = {"scope": "local"}
    hosts = _hosts(ini, flags.machines)
    ini.finish()
    head = [f"From DecentralizePy's {path.name}.", *(f"* {note}" for note in ini.notes)]
    toml = "".join(f"{line}\n" for line in (*(f"# {line}" for line in head), *_lines(document)))
    advice = _QUICKER if document["data"]["name"] in {"cifar10", "shakespeare"} else ""
    toml += f"# {advice}\n" * bool(advice)
    read(path, source=toml)  # refuses what is no experiment
    return Converted(toml, ini.notes, hosts, advice)


def _lines(document: Mapping[str, Any]) -> Iterator[str]:
    """``document`` as TOML."""
    for name, value in document.items():
        if name in {"data", "train", "run", "evaluate"}:
            yield f"[{name}]"
            yield from (f"{key} = {_spelled(item)}" for key, item in value.items())
        else:
            yield f"{name} = {_spelled(value)}"


def _spelled(value: object) -> str:
    if isinstance(value, Mapping):
        if value.keys() == {"name"}:
            return _spelled(value["name"])
        return f"{{ {', '.join(f'{key} = {_spelled(item)}' for key, item in value.items())} }}"
    return json.dumps(value, ensure_ascii=False)


# Reading


def _finite(text: str) -> float:
    if not math.isfinite(number := float(text)):
        raise ValueError(text)
    return number


_KINDS: Mapping[type, tuple[Callable[[str], Any], str]] = {
    int: (int, "must be a whole number"),
    float: (_finite, "must be a number"),
    bool: (lambda text: ConfigParser.BOOLEAN_STATES[text.lower()], "must be True or False"),
    str: (str, ""),
}


class _Ini:
    """A config.ini. What nobody has asked for in the end is told, as is what means something else here."""

    def __init__(self, path: Path) -> None:
        parser = ConfigParser(interpolation=None, inline_comment_prefixes=(";", "#"))
        try:
            parser.read_string(file_text("config", path), path.name)
        except Error as error:
            problem = f"is no config.ini of DecentralizePy ({' '.join(str(error).split())})"
            raise ConfigError(sentence("config", path, problem, "correct it")) from error
        self.notes: list[str] = []
        self._problems: list[str] = []
        self._left = {
            section: {key: re.sub(r"^(['\"])(.*)\1$", r"\2", value) for key, value in parser[section].items()}
            for section in parser.sections()
        }

    def has(self, section: str, key: str) -> bool:
        """Whether the file has this key, perhaps empty, and nobody has asked for it."""
        return key in self._left.get(section, {})

    def take(self, section: str, key: str, default: T, *, required: bool = False) -> T:
        """The value of a key, which has the type of ``default``; that, where it is missing."""
        text = self._left.get(section, {}).pop(key, None)
        if not text and required:
            self.refuse(section, key, text, "is required", "add it, as DecentralizePy needs it too")
        elif text or (text == "" and default):
            convert, expectation = _KINDS[type(default)]
            try:
                return convert(text)  # type: ignore[no-any-return]
            except (ValueError, KeyError):
                self.refuse(section, key, text, expectation, f"write for example {default}")
        return default

    def rest(self, section: str) -> dict[str, str]:
        """All keys of ``section`` that are left."""
        return self._left.pop(section, {})

    def class_of(self, section: str, what: str) -> str:
        """The class, or function, that ``what`` names, with its package where that is the user's."""
        package = self.take(section, f"{what}_package", "", required=True)
        name = self.take(section, what, "") or self.take(section, f"{what}_class", "", required=True)
        return name if package.startswith(("decentralizepy.", "torch.")) else f"{package}.{name}"

    def fixed(self, section: str, key: str, default: T, here: T) -> None:
        """Tell of a key that cannot be set here, unless it is as ``here``."""
        if (value := self.take(section, key, default)) != here:
            self.tell(section, key, value, f"is always {here} here")

    def tell(self, section: str, key: str, value: object, text: str) -> None:
        """Note what becomes of a key that has a value."""
        if value != "":
            self.notes.append(f"{section}.{key} = {' '.join(str(value).split())}: {text}")

    def refuse(self, section: str, key: str, value: object, expectation: str, step: str) -> None:
        """Note a problem, which ``finish`` raises."""
        self._problems.append(sentence(f"{section}.{key}", value, expectation, step))

    def finish(self) -> None:
        """Tell of all keys that are left.

        Raises:
            ConfigError: there were problems.
        """
        if self._problems:
            raise ConfigError(self._problems)
        for section, keys in self._left.items():
            for key, value in keys.items():
                reason = _REASONS.get(f"{section}.{key}", "has no counterpart that is known")
                self.tell(section, key, value, reason)


_REASONS = {
    **dict.fromkeys(("DATASET.alpha", "DATASET.shards"), "this partition does not use it"),
    "DATASET.test_batch_size": "no score depends on it",
    "NODE.graph_degree": "testing.py does not use it",
    "COMMUNICATION.offset": "free ports are found",
    "COMMUNICATION.recv_timeout": "nodes are woken up by messages",
    "SHARING.save_shared": "how much was sent is kept, not what",
    "SHARING.save_accumulated": "changes are not kept",
}
"""Why keys have no counterpart."""


# What is converted


def _graph(ini: _Ini, flags: Flags) -> tuple[int, Table]:
    """How many nodes there are, and who sends to whom."""
    nodes, complete = (flags.procs_per_machine or 0) * flags.machines, True
    if flags.graph is not None:
        with said_of("--graph", flags.graph):
            first = text_in(flags.graph).split("\n", 1)[0].strip()
            if not nodes and not first.isdecimal():
                raise ConfigError("does not begin with the number of nodes; add --procs-per-machine")
            nodes = nodes or int(first)
            graph = read_undirected(flags.graph, nodes, flags.graph_type)
        complete = all(len(neighbors) == nodes - 1 for neighbors in graph.neighbors)
    if older := ini.take("DATASET", "n_procs", 0):  # in files from before the graph had the number
        if nodes not in (0, older):
            ini.tell("DATASET", "n_procs", older, f"there are {nodes} nodes, as the flags say")
        nodes = nodes or older
    if not nodes:
        nodes = 16
        ini.notes.append("--graph and --procs-per-machine were not given: there are 16 nodes")
    if flags.script in {"testingPeerSamplerDynamic.py", "testingEL_Oracle.py"}:
        return nodes, {"name": "regular", "degree": ini.take("NODE", "graph_degree", 4, required=True)}
    if flags.script == "testingEL_Local.py":
        if not complete:
            ini.notes.append("--graph: nodes send to any random others here, not to random neighbors alone")
        return nodes, {"name": "epidemic", "degree": ini.take("NODE", "graph_degree", 2)}
    if flags.script is None and (degree := ini.take("NODE", "graph_degree", "")):
        expectation = "counts for some of DecentralizePy's programs alone"
        ini.refuse("NODE", "graph_degree", degree, expectation, "add for example --script testingEL_Local.py")
    if flags.graph is None:
        ini.notes.append("--graph was not given: every node has 4 random neighbors")
        return nodes, {"name": "regular", "degree": 4, "dynamic": False}
    return nodes, {"name": "edges", "path": str(flags.graph), "format": flags.graph_type}


def _algorithm(ini: _Ini) -> Table:
    """What nodes send, and how they average."""
    name = ini.class_of("SHARING", "sharing")
    compressor, _, _ = (
        ini.take("SHARING", key, "")
        for key in ("compression_class", "compression_package", "float_precision")
    )
    if ini.take("SHARING", "compress", False):
        exact = compressor in {"Elias", "EliasFpzip", "Lz4Wrapper"}
        text = "values are not compressed here" + (", so messages weigh more" if exact else ", nor rounded")
        ini.tell("SHARING", "compress", f"True ({compressor})", text)
    if name in {"Sharing", "PlainAverageSharing"}:
        return {"name": "dpsgd" if name == "Sharing" else "epidemic"}
    if name == "Choco":
        share, gamma = (ini.take("SHARING", key, 1.0, required=True) for key in ("alpha", "step_size"))
        return {"name": "choco", "share": share, "gamma": gamma}
    full = ini.take("SHARING", "metadata_cap", 1.0)  # who is to send more sends the whole model
    ini.take("SHARING", "dict_ordered", True)
    if name == "SubSampling":
        for key in ("layerwise", "pickle"):  # every parameter is as likely to be sent
            ini.take("SHARING", key, False)
        share = ini.take("SHARING", "alpha", 1.0)
        return {"name": "subsampling", "share": share if share <= full else 1.0}
    if name == "PartialModel":
        share = ini.take("SHARING", "alpha", 1.0)
        accumulate = ini.take("SHARING", "accumulation", False)
        ini.fixed("SHARING", "accumulate_averaging_changes", False, here=False)
        return {"name": "topk", "share": share if share < full else 1.0, "accumulate": accumulate}
    if name in {"JWINS", "Wavelet"}:
        ini.fixed("SHARING", "wavelet", "haar", here="sym2")
        ini.fixed("SHARING", "level", 4, here=4)
        ini.fixed("SHARING", "change_based_selection", True, here=True)
        ini.fixed("SHARING", "accumulation", False, here=True)
        ini.fixed("SHARING", "accumulate_averaging_changes", False, here=True)
        shares = _shares(ini) if name == "JWINS" else [ini.take("SHARING", "alpha", 1.0)]
        return {"name": "jwins", "shares": [share if share < full else 1.0 for share in shares]}
    module = _module(name)
    text = f"decentral has no such algorithm; write it in {module}.py (docs/own-algorithm.md)"
    ini.tell("SHARING", "sharing_class", name, text)
    return {"name": f"{module}:{name.rpartition('.')[2]}"}


def _shares(ini: _Ini) -> list[float]:
    """The ``shares`` of JWINS."""
    text = ini.take("SHARING", "alpha_list", "[0.1, 0.2, 0.3, 0.4, 1.0]")
    try:
        return [_finite(word) for word in text.strip("[]()").split(",") if word.strip()]
    except ValueError:
        ini.refuse("SHARING", "alpha_list", text, "must be a list of numbers", "write for example [0.1, 1.0]")
        return [1.0]


def _module(name: str) -> str:
    """The file in which users write what ``name`` is there."""
    return f"my_{re.sub(r'[^a-z0-9]+', '_', name.lower())}"


_TASKS: Mapping[tuple[str, str, str], Table] = {
    ("CIFAR10", "LeNet", "CrossEntropyLoss"): {"name": "cifar10"},
    ("MovieLens", "MatrixFactorization", "MSELoss"): {"name": "movielens"},
    ("Shakespeare", "LSTM", "CrossEntropyLoss"): {"name": "shakespeare", "format": "leaf"},
}
"""Tasks by data set, model and loss."""


def _data(ini: _Ini) -> Table:
    """Data set and model, and who gets which rows."""
    name, model = ini.class_of("DATASET", "dataset"), ini.take("DATASET", "model_class", "", required=True)
    loss = ini.class_of("TRAIN_PARAMS", "loss")
    train, test = (ini.take("DATASET", key, "") for key in ("train_dir", "test_dir"))
    data = dict(_TASKS.get((name, model, loss), {}))
    place = "the folder that DECENTRAL_DATA names"
    if not data:
        module = _module(name)
        data = {"name": f"{module}:TASK"}
        text = f"decentral has no such task with {model} and {loss}; write it in {module}.py"
        ini.tell("DATASET", "dataset_class", name, f"{text} (docs/own-model.md)")
        images = ini.take("DATASET", "images_dir", "")
        for key, folder in {"train": train, "test": test, "images": images}.items():
            ini.tell("DATASET", f"{key}_dir", folder, f"let {module}.py read it")
    elif name == "Shakespeare":
        for key, folder in {"train": train, "test": test}.items():
            ini.tell("DATASET", f"{key}_dir", folder, f"link it to shakespeare/leaf/{key} in {place}")
        ini.notes.append("tests: on all test samples here, on every 30th there")
    else:
        ini.tell("DATASET", "train_dir", train, f"let this be {place}")
        if test != train:
            ini.tell("DATASET", "test_dir", test, "test rows are in the same folder here")
    data["partition"] = _partition(ini, name)
    source, size = ini.take("DATASET", "validation_source", ""), ini.take("DATASET", "validation_size", 0.0)
    if size and source == "Train":
        data["validation"] = size
    elif size:
        ini.tell("DATASET", "validation_size", size, "models are scored on all test rows here")
    ini.fixed("DATASET", "only_local", False, here=False)
    text = 'nodes have equal parts here; partition = "file" takes others'
    ini.tell("DATASET", "sizes", ini.take("DATASET", "sizes", ""), text)
    return data


def _partition(ini: _Ini, name: str) -> Table:
    """Who gets which rows of the data set ``name``."""
    if name != "CIFAR10":
        return {"name": "by_group"} if name == "MovieLens" else {"name": "by_group", "shuffle": True}
    kind = ini.take("DATASET", "partition_niid", "simple")
    if kind == "dirichlet":
        return {"name": "dirichlet", "alpha": ini.take("DATASET", "alpha", 100.0)}
    if kind == "kshard" or ConfigParser.BOOLEAN_STATES.get(kind.lower()):
        key = "shard" if ini.has("DATASET", "shard") and not ini.has("DATASET", "shards") else "shards"
        shards = ini.take("DATASET", key, 1)
        if key == "shard":
            ini.tell("DATASET", key, shards, "taken for shards, as DecentralizePy calls it")
        return {"name": "shards", "shards": shards}
    if kind in {"iid", "simple"}:
        return {"name": kind}
    if kind and kind.lower() not in ConfigParser.BOOLEAN_STATES:
        expectation = "must be iid, simple, dirichlet or kshard"
        ini.refuse("DATASET", "partition_niid", kind, expectation, "use one of these")
    return {"name": "iid"}


def _train(ini: _Ini, *, reset: bool) -> Table:
    """How a node trains; ``reset``: its optimizer forgets after every round."""
    if (trainer := ini.class_of("TRAIN_PARAMS", "training")) != "Training":
        ini.tell("TRAIN_PARAMS", "training_class", trainer, "nodes take plain steps of the optimizer here")
    ini.fixed("TRAIN_PARAMS", "shuffle", False, here=True)
    count = "full_epochs" if ini.take("TRAIN_PARAMS", "full_epochs", False) else "local_steps"
    train: Table = {
        "lr": ini.take("OPTIMIZER_PARAMS", "lr", 0.01, required=True),
        "batch": ini.take("TRAIN_PARAMS", "batch_size", 1),
        count: ini.take("TRAIN_PARAMS", "rounds", 1),
    }
    name = ini.class_of("OPTIMIZER_PARAMS", "optimizer")
    given = ini.rest("OPTIMIZER_PARAMS")
    others = {key: _typed(text) for key, text in given.items() if text not in {"", "None"}}
    if name == "SGD" and others.keys() <= {"momentum", "weight_decay"}:
        train |= others
    else:
        train["optimizer"] = {"name": name, **others}
    if reset and (train.get("momentum") or "optimizer" in train):
        train["optimizer_state"] = "reset"
    return train


def _typed(text: str) -> object:
    for convert in (int, _finite, _KINDS[bool][0]):
        try:
            return convert(text)
        except (ValueError, KeyError):
            pass
    return text


def _run(ini: _Ini, flags: Flags) -> Table:
    """How long the run lasts, and how often models are scored."""
    rounds = flags.iterations
    if rounds is None:
        rounds = 80
        ini.notes.append("--iterations was not given: there are 80 rounds")
    if rounds > 50 * flags.test_after:
        ini.notes.append("--test-after: DecentralizePy tests half as often after its 50th test")
    return {"max_rounds": rounds, "test_after": flags.test_after}


def _hosts(ini: _Ini, machines: int) -> list[str]:
    """The addresses of the machines, if there are several."""
    if not (line := ini.class_of("COMMUNICATION", "comm")).startswith("TCP"):
        ini.tell("COMMUNICATION", "comm_class", line, "messages go over an emulated network")
    path = ini.take("COMMUNICATION", "addresses_filepath", "")
    if machines == 1:
        text = "one machine needs none; with --machines N they become a hosts file"
        ini.tell("COMMUNICATION", "addresses_filepath", path, text)
        return []
    addresses = read_json(Path(path))
    found = [str(addresses[key]) for key in map(str, range(machines)) if key in addresses]
    if len(found) == machines:
        return found
    text = f"has no {machines} machines, or is not here; write a hosts file (docs/hosts.md)"
    ini.tell("COMMUNICATION", "addresses_filepath", path, text)
    return []

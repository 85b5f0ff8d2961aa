"""Find the installed packages that an experiment needs besides decentral's own requirements.

These *extra packages* come from three sources:

* A task's ``required_modules``, such as ``transformers``.
* Components that the experiment file names as ``module:Class``, such as ``byzpy:LittleAttack``.
* The import statements in the user's modules.
"""

from __future__ import annotations

import ast
import hashlib
import importlib.metadata
import json
import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from importlib.metadata import Distribution
from pathlib import Path
from urllib.parse import unquote, urlparse

from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.utils import canonicalize_name

from decentral.installed import module_variables
from decentral.launch.user_code.imports import list_imports, parse_imports
from decentral.launch.user_code.user_modules import UserModules, locate_module

NOT_NEEDED = r"torch/(include|test|share|bin)/(?!torch_shm_manager)|(scipy|sklearn|sympy|networkx)/.*tests/"
"""Matches the paths of package files that are not copied because nothing imports them.

These headers and tests make up half of the files and a fifth of the bytes.
"""


def resolve_dependencies(
    requirements: Iterable[Requirement], markers: Mapping[str, str] | None = None
) -> dict[str, Distribution]:
    """Return the installed distributions that ``requirements`` need, directly or indirectly, by name.

    A dependency that is not installed, as after ``pip install --no-deps``, is left out. So is decentral.
    ``markers`` describes the platform whose dependencies are wanted (see ``list_dependencies``).
    """
    return _resolve(requirements, markers)[0]


def _resolve(
    requirements: Iterable[Requirement], markers: Mapping[str, str] | None
) -> tuple[dict[str, Distribution], list[Requirement]]:
    """Return the result of ``resolve_dependencies``, and the dependencies that only the other platform has.

    The second value lists only the dependencies that are not installed on the launcher.
    """
    found: dict[str, Distribution] = {}
    seen: set[tuple[str, str]] = set()
    foreign: set[Requirement] = set()
    waiting = list(requirements)
    while waiting:
        requirement = waiting.pop()
        name = canonicalize_name(requirement.name)
        for extra in ("", *requirement.extras):
            if name == "decentral" or (name, extra) in seen:
                continue
            seen.add((name, extra))
            with suppress(importlib.metadata.PackageNotFoundError):
                found[name] = importlib.metadata.distribution(name)
                declared = found[name].requires or ()
                needed = list_dependencies(declared, extra, markers)
                waiting += needed
                if markers is not None:
                    foreign |= set(needed) - set(list_dependencies(declared, extra))
    absent = [requirement for requirement in foreign if canonicalize_name(requirement.name) not in found]
    return dict(sorted(found.items())), sorted(absent, key=str)


def list_dependencies(
    declared: Iterable[str], extra: str, markers: Mapping[str, str] | None = None
) -> list[Requirement]:
    """Return the ``declared`` dependencies of a package whose conditions hold on a platform.

    Args:
        declared: the dependencies in the package's metadata, such as ``appnope; sys_platform == "darwin"``.
        extra: an optional feature of the package, or an empty string.
        markers: the values that the conditions test, such as ``sys_platform``, or None for the launcher's.
    """
    values = {**(markers or {}), "extra": extra}
    dependencies = map(_parse_dependency, declared)
    return [each for each in dependencies if not each.marker or each.marker.evaluate(values)]


def find_python_conflict(distributions: Mapping[str, Distribution], python: str) -> str | None:
    """Return a message if one of ``distributions`` does not support the Python version ``python``."""
    for name, distribution in distributions.items():
        for supported in distribution.metadata.get_all("Requires-Python") or ():
            with suppress(InvalidSpecifier):  # pip ignores an invalid value too
                if not SpecifierSet(supported).contains(python):
                    return (
                        f"{name} {distribution.version} needs Python {supported}, but the host has {python}"
                    )
    return None


def pin_versions(distributions: Mapping[str, Distribution]) -> dict[str, SpecifierSet]:
    """Return the release of each of ``distributions`` as a version constraint, such as ``==2.13.0``.

    Build suffixes such as ``+cpu`` are left out, so each host can get the build that suits it.
    """
    return {
        name: SpecifierSet(f"=={distribution.version.partition('+')[0]}")
        for name, distribution in distributions.items()
    }


def _parse_dependency(text: str) -> Requirement:
    """Parse a dependency from a package's metadata, such as ``numpy>=1.26``.

    An invalid version constraint, such as the ``>=1.9.*`` of some old packages, is ignored.
    """
    try:
        return Requirement(text)
    except InvalidRequirement:
        return Requirement(re.sub(r"[(<>=!~][^;]*", "", text, count=1))


def files_to_copy(distributions: Iterable[Distribution]) -> dict[str, list[str]]:
    """Return the files of ``distributions`` that a host needs, grouped by their installation folder."""
    found: dict[str, list[str]] = {}
    for distribution in distributions:
        root = str(distribution.locate_file(""))
        for file in sorted({str(file) for file in distribution.files or () if ".." not in file.parts}):
            if not re.match(NOT_NEEDED, file) and os.path.isfile(os.path.join(root, file)):
                found.setdefault(root, []).append(file)
    return found


def total_file_bytes(files: Mapping[str, Iterable[str]]) -> int:
    """Return the total size in bytes of ``files``, which are grouped by their folder."""
    return sum(os.path.getsize(os.path.join(root, name)) for root in files for name in files[root])


@dataclass(frozen=True)
class ExtraPackages:
    """The packages that one host must get for an experiment, beyond decentral's own requirements.

    Attributes:
        copied: the distributions whose files are copied from the launcher, by name.
        by_pip: the distributions that pip installs on the host, by name.
        modules: the modules that the host must be able to import afterwards.
        host_only: the dependencies that the host's platform needs, but that the launcher does not have.
    """

    copied: Mapping[str, Distribution]
    by_pip: Mapping[str, Distribution]
    modules: Collection[str]
    host_only: Sequence[Requirement] = ()

    @cached_property
    def files(self) -> dict[str, list[str]]:
        """The package files to copy to the host, grouped by the folder in which the launcher has them."""
        return files_to_copy(self.copied.values())

    @property
    def pip_arguments(self) -> list[str]:
        """The arguments for ``pip install`` on the host, or an empty list if pip has nothing to install.

        They include ``--no-deps``, because the dependencies have already been resolved on the launcher.
        Otherwise, a package that depends on torch would make pip install a second copy of torch.
        """
        pinned = [f"{name}{version}" for name, version in pin_versions(self.by_pip).items()]
        return ["--no-deps", *pinned] if pinned else []

    def folder_name(self, soabi: str, libc: str) -> str:
        """Return the name of the folder that holds these packages on a host.

        The name is a hash of the host's Python ABI (``soabi``), its C library version (``libc``) and the
        packages' files. Version numbers would not be enough, because a package can be rebuilt with the same
        version.
        """
        records = [
            distribution.read_text("RECORD")
            for distribution in (*self.copied.values(), *self.by_pip.values())
        ]
        content = json.dumps([records, self.pip_arguments, soabi, libc, *map(str, self.host_only)])
        return f"env-extra-{hashlib.sha256(content.encode()).hexdigest()[:16]}"


@dataclass(frozen=True)
class NeededModule:
    """An installed top-level module that the experiment imports, with the packages that provide it.

    Attributes:
        module: the module's name.
        certain: whether the module is always imported. It is false if the import statement may never run, for
            example because it is inside a function.
        distributions: the packages that provide the module and its dependencies, by name, except for
            decentral's own requirements. It is empty if no package lists the module among its files.
        providers: the names of the packages that provide the module.
        host_only: the dependencies that a host's platform needs, but that the launcher does not have.
    """

    module: str
    certain: bool
    distributions: Mapping[str, Distribution]
    providers: Collection[str] = ()
    host_only: Sequence[Requirement] = ()

    def for_platform(self, markers: Mapping[str, str], base: Collection[str]) -> NeededModule:
        """Return this module with the dependencies that it has on another platform.

        ``markers`` describes that platform (see ``list_dependencies``). ``base`` names the distributions that
        a host with that platform gets anyway.
        """
        found, host_only = _resolve(map(Requirement, self.providers), markers)
        found |= {name: self.distributions[name] for name in self.providers if name in self.distributions}
        distributions = {name: distribution for name, distribution in found.items() if name not in base}
        return replace(self, distributions=distributions, host_only=host_only)

    def find_obstacle(self, *, compatible: bool) -> str | None:
        """Return the reason why this module cannot be deployed to a host, or None if it can.

        ``compatible`` says whether the host can run the launcher's compiled files.
        """
        if not self.distributions:
            return "it is installed in editable mode or without a list of its files"
        for name, distribution in self.distributions.items():
            if _editable_source(distribution) is not None:
                return f"{name} is installed in editable mode"
            if distribution.read_text("RECORD") is None:
                return f"{name} is installed without a list of its files"
            # An index may have another package of that name. conda records an origin for every package.
            by_conda = (distribution.read_text("INSTALLER") or "").strip() == "conda"
            local = distribution.read_text("direct_url.json") and not by_conda
            if local and not compatible and not _is_pure(distribution):
                return f"{name} is compiled for another Python or system, and is not from a package index"
        return None


def choose_extras(needs: Iterable[NeededModule], *, compatible: bool) -> ExtraPackages:
    """Decide which of the packages in ``needs`` are copied to a host, and which pip installs there.

    Pure Python packages are always copied. Packages with compiled code are copied only if ``compatible`` is
    true, which means that the host can run the launcher's compiled files.
    """
    needs = list(needs)
    distributions = dict(
        sorted(
            {
                name: distribution for need in needs for name, distribution in need.distributions.items()
            }.items()
        )
    )
    copied = {
        name: distribution
        for name, distribution in distributions.items()
        if compatible or _is_pure(distribution)
    }
    by_pip = {name: distribution for name, distribution in distributions.items() if name not in copied}
    host_only = sorted({requirement for need in needs for requirement in need.host_only}, key=str)
    return ExtraPackages(copied, by_pip, [need.module for need in needs if need.certain], host_only)


def find_needed_modules(user_modules: UserModules, base: Collection[str]) -> list[NeededModule]:
    """Return the installed modules that an experiment imports beyond decentral's requirements.

    ``base`` names the distributions that every host gets anyway.
    """
    files = [
        Path(root, name)
        for root, names in user_modules.files.items()
        for name in names
        if name.endswith(".py")
    ]
    loaded = {str(module_variables(module).get("__file__")) for module in sys.modules.copy().values()}
    unconditional = [name for file in files if str(file) in loaded for name in _unconditional_imports(file)]
    certain = _top_level_names([*user_modules.required, *user_modules.imports, *unconditional])
    needs, copied = [], {module.name for module in user_modules.modules if module.files}
    for name in sorted(certain | _top_level_names(name for file in files for name in parse_imports(file))):
        module = locate_module(name)
        if module is None or name in copied:
            continue
        # This module is not installed. The user's code may change sys.path to find it, also on a host.
        if module.files and name not in user_modules.required and not _is_editable(module.root):
            continue
        providers = {
            canonicalize_name(distribution.name): distribution
            for distribution in _find_providers(name, module.root)
        }
        if not providers or not providers.keys() <= set(base):
            found = resolve_dependencies(map(Requirement, providers)) | providers
            needs.append(
                NeededModule(
                    name,
                    name in certain,
                    {key: distribution for key, distribution in found.items() if key not in base},
                    tuple(providers),
                )
            )
    return needs


def _top_level_names(modules: Iterable[str]) -> set[str]:
    return {name.partition(".")[0] for name in modules} - {"__main__", "decentral", *sys.stdlib_module_names}


def _unconditional_imports(file: Path) -> Iterator[str]:
    """Yield the modules that ``file`` imports outside of any function, condition or ``try`` block."""
    yield from list_imports(ast.parse(file.read_bytes()).body)


def _find_providers(module: str, folder: Path) -> Iterator[Distribution]:
    """Yield the distributions in ``folder`` that have installed files of the top-level ``module``."""
    entry = re.compile(rf"^{re.escape(module)}(/|\.py,|\.([^/,]*\.)?so,)", re.MULTILINE)
    for distribution in importlib.metadata.distributions(path=[str(folder)]):
        if entry.search(distribution.read_text("RECORD") or ""):
            yield distribution


def _editable_source(distribution: Distribution) -> Path | None:
    """Return the project folder of a distribution that is installed in editable mode, or None."""
    origin = json.loads(distribution.read_text("direct_url.json") or "{}")
    editable = origin.get("dir_info", {}).get("editable")
    return Path(unquote(urlparse(origin["url"]).path)) if editable else None


def _is_editable(folder: Path) -> bool:
    """Return whether ``folder`` is in a project, other than decentral, that is installed in editable mode."""
    sources = (
        (distribution, _editable_source(distribution)) for distribution in importlib.metadata.distributions()
    )
    return any(
        source and folder.is_relative_to(source) and distribution.name != "decentral"
        for distribution, source in sources
    )


def _is_pure(distribution: Distribution) -> bool:
    """Return whether a distribution has no compiled code, so that every Python can use a copy of it."""
    return bool(re.search(r"^Tag: py3-none-any\s*$", distribution.read_text("WHEEL") or "", re.MULTILINE))

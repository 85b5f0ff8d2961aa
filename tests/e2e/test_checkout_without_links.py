"""decentral builds and runs from a checkout without symbolic links.

Git on Windows, and most programs that unpack a ZIP file, replace each link with a text file that names the
target.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import tarfile
import zipfile
from pathlib import Path

import pytest

from tests.support.checkouts import LINKS, build, copy_checkout, run_python
from tests.support.paths import ROOT

EXPERIMENT = """
name = "tiny"
nodes = 4
seeds = [1]
algorithm = "dpsgd"
topology = "ring"
data = "quadratic"
train = { lr = 0.05, batch = 2, local_steps = 2 }
run = { max_rounds = 2, test_after = 1 }
"""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    return copy_checkout(tmp_path / "checkout", links=False)


def read_package(wheel: Path) -> dict[str, bytes]:
    """Return the contents of the files that ``wheel`` installs, by name."""
    with zipfile.ZipFile(wheel) as archive:
        return {name: archive.read(name) for name in archive.namelist() if ".dist-info/" not in name}


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("links", [False, pytest.param(True, marks=pytest.mark.linux)])
def test_wheel_has_every_source_file_and_page(links: bool, checkout: Path, tmp_path: Path) -> None:
    """The wheel is built from the source distribution, so the test covers both."""
    patterns = ["decentral/**/*.py", "docs/**/*.md", "launch/experiments/**/*.toml"]
    patterns += ["results/reporting/templates/*"]
    patterns += [f"{name}/**/*.py" for name in LINKS if name != "docs"]
    patterns += ["decentral/py.typed", "decentral/**/*.json", "launch/cluster.sbatch", "launch/templates/*"]
    expected = {
        "decentral/" + path.relative_to(checkout).as_posix().removeprefix("decentral/"): path.read_bytes()
        for pattern in patterns
        for path in checkout.glob(pattern)
    }
    source = copy_checkout(tmp_path / "linked", links=True) if links else checkout
    with tarfile.open(build(source, "sdist")) as archive:
        archive.extraction_filter = lambda member, _: member
        archive.extractall(tmp_path / "unpacked")
    (unpacked,) = (tmp_path / "unpacked").iterdir()
    package = read_package(build(unpacked, "wheel"))
    assert sorted(package) == sorted(expected)
    assert package == expected


@pytest.mark.slow
def test_editable_installation_uses_the_files_of_the_checkout(checkout: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(build(checkout, "editable")) as archive:
        archive.extractall(tmp_path / "site")
    (finder,) = (tmp_path / "site").glob("*_finder.py")
    assert re.search(r"^NAMESPACES.* = \{\}$", finder.read_text(), re.MULTILINE), "they would change sys.path"
    program = (
        "import site; site.addsitedir('site'); import decentral.results as r, decentral.installed as i;"
        "print(r.__file__, i.RUNS, i.docs_page_path('guides/hosts.md'), i.is_own_file(r.__file__), sep='\\n')"
    )
    files = [checkout / name for name in ("results/__init__.py", "results/runs", "docs/guides/hosts.md")]
    assert run_python(tmp_path, "-I", "-S", "-c", program).splitlines() == [*map(str, files), "True"]


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("executor", [pytest.param("processes", marks=pytest.mark.linux), "inline"])
def test_a_run_works_and_is_repeated_after_a_change_in_a_linked_folder(executor: str, checkout: Path) -> None:
    (checkout / "tiny.toml").write_text(EXPERIMENT)
    command = ("-m", "decentral", "run", "tiny.toml", "--no-report", "--executor", executor, "--reuse")
    run_python(checkout, *command)
    assert len([*checkout.glob("results/runs/tiny-*/**/*.npy")]) == 4
    assert "reused" in run_python(checkout, *command)
    with (checkout / "launch" / "plan" / "compose.py").open("a") as file:
        file.write("CHANGED = True\n")
    assert "reused" not in run_python(checkout, *command)


def test_every_file_can_be_checked_out_on_windows_and_macos() -> None:
    if not (ROOT / ".git").exists() or not shutil.which("git"):
        pytest.skip("only Git can list the files of the repository")
    listing = subprocess.check_output(
        ["git", "ls-files", "--stage", "--eol", "-z"], cwd=ROOT, encoding="utf-8"
    )
    entries = [entry.split("\t") for entry in listing.split("\0") if entry]
    names = {str(part) for *_, name in entries for part in (Path(name), *Path(name).parents[:-1])}
    assert len({name.casefold() for name in names}) == len(names), "two names differ only in case"
    illegal = re.compile(r'[<>:"|?*\\\0-\x1f]|[. ]$|^(con|prn|aux|nul|com\d|lpt\d)(\.|$)', re.IGNORECASE)
    assert [name for name in names if illegal.search(Path(name).name)] == []
    assert max(map(len, names)) <= 100, "Windows limits a whole path to 260 characters"
    links = [name for mode, _, name in entries if mode.startswith("120000")]
    assert links == [f"decentral/{name}" for name in LINKS], "other links would break on Windows"
    assert [name for _, endings, name in entries if "eol=lf" not in endings] == []

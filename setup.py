"""Record the Git commit that a package is built from, and add the documentation to the package.

All other settings are in setup.cfg.
"""

import json
import subprocess
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

ROOT = Path(__file__).resolve().parent

if (ROOT / ".git").exists():
    git = ["git", "-C", str(ROOT)]
    try:
        commit, changes = (
            subprocess.run([*git, *words], capture_output=True, text=True, check=True).stdout.strip()
            for words in (["rev-parse", "HEAD"], ["status", "--porcelain"])
        )
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"setup.py: runs will not tell their commit: {error}")
    else:
        about = {"commit": commit, "dirty": bool(changes)}
        (ROOT / "decentral" / "commit.json").write_text(json.dumps(about), encoding="utf-8")


class BuildWithDocs(build_py):
    """Copy the pages in docs/ into the package, because error messages refer to them."""

    pages = tuple(sorted(path.relative_to(ROOT).as_posix() for path in ROOT.glob("docs/**/*.md")))

    def get_source_files(self):
        return [*super().get_source_files(), *self.pages]

    def run(self):
        super().run()
        for page in self.pages:
            target = Path(self.build_lib, "decentral", page)
            self.mkpath(str(target.parent))
            self.copy_file(page, str(target))


setup(cmdclass={"build_py": BuildWithDocs})

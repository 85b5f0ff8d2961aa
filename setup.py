"""Record the Git commit that a package is built from, and leave out the code of the documentation website.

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


class BuildWithoutWebsiteCode(build_py):
    """Install the pages in docs/, but not the Python files there, which only MkDocs uses."""

    def find_package_modules(self, package, package_dir):
        return [] if package == "decentral.docs" else super().find_package_modules(package, package_dir)


setup(cmdclass={"build_py": BuildWithoutWebsiteCode})

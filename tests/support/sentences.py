"""Runs a program that relied on a sentence of a release's manual, on that release and on this tree.

The tests are in tests/released/sentences/. Each quotes its sentence, and names the releases that
kept it. A plain pytest runs them on this tree alone. `make last-release-sentences` also sets
RELEASE_FOLDERS, and so shows that the program was right on those releases.
"""

from __future__ import annotations

import functools
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support import command, owned, pages
from tests.support.tied import tied


class Version(NamedTuple):
    """The hpcai in a folder, with a number such as "0.7.0", or "tree"."""

    number: str
    folder: Path

    def variables(self) -> dict[str, str]:
        """Return the environment in which `python`, `hpcai` and `mpirun` use this version."""
        return pages.with_this_python(_alone(self.folder))

    def run(
        self, script: str, folder: Path, limit: float = 300, **variables: str
    ) -> subprocess.CompletedProcess[str]:
        """Run shell commands in a folder. The first that fails ends them."""
        words = tied(["bash", "-euo", "pipefail", "-c", script])
        streams = {
            "stdin": subprocess.DEVNULL,
            "stdout": subprocess.PIPE,
            "stderr": subprocess.PIPE,
        }
        environment = self.variables() | variables
        with subprocess.Popen(words, cwd=folder, env=environment, text=True, **streams) as process:
            try:
                printed = process.communicate(timeout=limit)
            except subprocess.TimeoutExpired:
                command.end(process)
                raise
        return subprocess.CompletedProcess(script, process.returncode, *printed)

    def output(self, script: str, folder: Path, **variables: str) -> str:
        """As `run`, for commands that must succeed. Return their stdout."""
        done = self.run(script, folder, **variables)
        assert done.returncode == 0, f"{done.stdout[-2000:]}\n{done.stderr[-4000:]}"
        return done.stdout


@functools.cache
def _alone(folder: Path) -> Path:
    """Return a folder with only a link to the package. A release's `tests` would hide this one."""
    links = owned.folder("version")
    (links / "hpcai").symlink_to((folder / "hpcai").resolve(strict=True))
    return links


TREE = Version("tree", pages.ROOT)
RELEASES = []


def kept_by(*numbers: str) -> pytest.MarkDecorator:
    """Run a test, whose argument is `version`, on this tree and on these releases, such as "0.7.0"."""
    versions = [release for release in RELEASES if release.number in numbers]
    cases = [pytest.param(one, id=one.number, marks=pytest.mark.slow) for one in (*versions, TREE)]
    return pytest.mark.parametrize("version", cases)

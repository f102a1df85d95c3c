"""`hpcai torch --check-resume` gives each package the verdict that its row states, and leaves no file.

`make zoo-resumes` sets ZOO_RESUMES to the packages that must run, or to "" for all.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from hpcai.run.queue.signals import REQUEUE
from tests.zoo import install
from tests.zoo.launch import Launches
from tests.zoo.package import names

ZOO = os.environ.get("ZOO_RESUMES")

pytestmark = pytest.mark.skipif(ZOO is None, reason="run make zoo-resumes")

MAX_STARTS = 4

EXIT_CODES = {"exact": 0, "no": 2, "begins": 3, "cannot": 4, "differs": 5, "not": 6}
"""By the first word of a verdict."""

CACHES = {"__pycache__", "cache"}
"""The check leaves caches, which other jobs may need. Some packages have HF_HOME=cache."""


def contents(folder: Path) -> dict[str, bytes | None]:
    """Return the bytes of each file, and None for each directory."""
    found = {}
    for path in folder.rglob("*"):
        name = path.relative_to(folder)
        if CACHES.isdisjoint(name.parts):
            found[str(name)] = path.read_bytes() if path.is_file() else None
    return found


@pytest.mark.parametrize("name", (ZOO or "").split() or names())
def test_the_check_gives_a_package_its_verdict(name: str, tmp_path: Path) -> None:
    assert install.is_installed(name), f"run make zoo-install ZOO={name}"
    launches = Launches(name, tmp_path)
    package = launches.package
    before = contents(tmp_path / "input")

    for _ in range(MAX_STARTS):
        outcome = launches.check_resume()
        said = re.search(r"--check-resume: (([^:,]*).*)", outcome.log)
        assert said, outcome.log[-6000:]
        text, verdict = said.groups()
        print(f"{package.title} {install.version(name)}: {text}")
        if outcome.code != REQUEUE:
            break

    after = contents(tmp_path / "input")
    assert after.keys() == before.keys()
    assert after == before
    assert verdict == package.resume.verdict, outcome.log[-6000:]
    assert outcome.code == EXIT_CODES[verdict.split()[0]]

"""The record: on which commit each test file and each part of release.mk last passed.

It is a state, and git has its history. `make rest` writes it. Each pytest tells `make rest` the
versions that it ran with. A part without pytest does so by this line, in its own environment:

    python -m tests.support.record [FRAMEWORK ...]
"""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import importlib.metadata
import json
import os
import platform
import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).parents[2]
RECORD = "tests/record.tsv"
PARTS_FILE = "tests/support/release.mk"

PACKAGES = ("mpi4py", "numpy", "numba")
FRAMEWORKS = ("torch", "lightning", "transformers", "jax")

VERDICT_SEPARATOR = ": "

PRINT_MPI = """
import mpi4py
mpi4py.rc.initialize = False
from mpi4py import MPI
name, version = MPI.get_vendor()
print(name, ".".join(map(str, version)))
"""


@dataclasses.dataclass
class Row:
    """A test file, or a target of make.

    Attributes:
        commit: the last on which it passed.
        seconds: how long it took; at least that long, if the budget ended it.
        passed, skipped: its tests on that commit. Both are 0 for a part without pytest.
        versions: what it ran with, as in "Python 3.11.2, MPICH 5.0.2". A test may add its
            verdict on a software, as in "NequIP: exact".
        failed: the commit on which it has failed since.
    """

    name: str
    commit: str = ""
    seconds: int = 0
    passed: int = 0
    skipped: int = 0
    versions: str = ""
    failed: str = ""

    @property
    def is_part(self) -> bool:
        return not self.name.endswith(".py")

    @property
    def was_skipped(self) -> bool:
        return bool(self.skipped and not self.passed)


def git(root: Path, *words: str) -> list[str]:
    """Return the lines that git prints; none if it fails."""
    done = subprocess.run(["git", *words], cwd=root, capture_output=True, text=True)
    return done.stdout.splitlines() if done.returncode == 0 else []


def read(root: Path = ROOT) -> list[Row]:
    """Return a row for each test file and part that exists today."""
    stored = {}
    lines = (root / RECORD).read_text().splitlines()
    for number, line in enumerate(lines[1:], 2):
        try:
            name, commit, seconds, passed, skipped, versions, failed = line.split("\t")
            counts = int(seconds), int(passed), int(skipped)
        except ValueError:
            sys.exit(f"{RECORD}:{number}: expected a row, got {line!r}. Delete that line.")
        if name in stored:
            sys.exit(f"{RECORD}:{number}: expected one row of {name}, got two. Delete one.")
        stored[name] = Row(name, commit, *counts, versions, failed)

    files = sorted(str(path.relative_to(root)) for path in root.glob("tests/**/test_*.py"))
    makefile = (root / PARTS_FILE).read_text().replace("\\\n", "")
    (parts,) = re.findall(r"^PARTS := (.*)", makefile, re.MULTILINE)
    return [stored.get(name, Row(name)) for name in (*files, *parts.split())]


def write(row: Row, root: Path = ROOT) -> None:
    """Replace one row. An interruption leaves the old record or the new one."""
    draft = root / "build/record.tsv"
    draft.parent.mkdir(exist_ok=True)
    with draft.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # against a second queue
        rows = [row if old.name == row.name else old for old in read(root)]
        head = [field.name for field in dataclasses.fields(Row)]
        lines = ["\t".join(map(str, cells)) for cells in (head, *map(dataclasses.astuple, rows))]
        draft.write_text("\n".join(lines) + "\n")
        draft.replace(root / RECORD)


def versions_in_use(text: str) -> list[str]:
    """Return this process's versions of Python, MPI, PACKAGES and the FRAMEWORKS that a text names."""
    mpi = subprocess.run([sys.executable, "-c", PRINT_MPI], capture_output=True, text=True)
    versions = [f"Python {platform.python_version()}", *mpi.stdout.splitlines()]
    for package in (*PACKAGES, *(name for name in FRAMEWORKS if name in text)):
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            versions.append(f"{package} {importlib.metadata.version(package).partition('+')[0]}")
    return versions


def tested_with(rows: Iterable[Row]) -> dict[str, list[str]]:
    """Return the versions of each software with which tests have passed, the oldest first."""
    versions: dict[str, set[str]] = {}
    for row in rows:
        if row.versions and not row.failed and not row.was_skipped:
            for entry in row.versions.split(", "):
                if VERDICT_SEPARATOR not in entry:
                    software, _, version = entry.rpartition(" ")
                    versions.setdefault(software, set()).add(version)

    def numbers(version: str) -> list[int]:
        return [int(number) for number in re.findall(r"\d+", version)]

    return {software: sorted(found, key=numbers) for software, found in versions.items()}


def verdicts(row: Row) -> dict[str, str]:
    """Return a row's verdict on each software; none if the row has failed since."""
    entries = [] if row.failed else row.versions.split(", ")
    parts = (entry.partition(VERDICT_SEPARATOR) for entry in entries)
    return {software: verdict for software, _, verdict in parts if verdict}


def summarize(
    path: str, versions: list[str], passed: int = 0, skipped: int = 0, failed: int = 0
) -> None:
    """Add a line to the file in which `make rest` learns what ran."""
    summary = {"passed": passed, "skipped": skipped, "failed": failed, "versions": versions}
    with open(path, "a") as file:
        print(json.dumps(summary), file=file)


if __name__ == "__main__" and "TEST_SUMMARIES" in os.environ:
    summarize(os.environ["TEST_SUMMARIES"], versions_in_use(" ".join(sys.argv[1:])))

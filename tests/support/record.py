"""The record: on which commit each test file and each part of release.mk last passed.

    python -m tests.support.record RELEASE    lists what has not passed since that commit

It is a state, and git has its history. `make rest` writes it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import importlib.metadata
import platform
import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).parents[2]
RECORD = "tests/record.tsv"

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
    makefile = (root / "tests/support/release.mk").read_text().replace("\\\n", "")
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


def versions_in_use(test_files: Iterable[Path] = ()) -> list[str]:
    """Return this process's versions of Python, MPI, PACKAGES and the FRAMEWORKS that tests name."""
    text = "".join(path.read_text() for path in test_files)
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


def check(release: str, root: Path = ROOT) -> int:
    """Print what has not passed since a release, and return the exit code."""
    if not git(root, "rev-parse", "--verify", "--quiet", f"{release}^{{commit}}"):
        sys.exit(f"expected the commit of a release, got {release}. Fetch the whole history.")
    since = tuple(git(root, "rev-list", f"{release}..HEAD"))
    rows = read(root)
    missing = 0
    for row in rows:
        if row.failed:
            reason = f"failed on {row.failed}"
        elif not row.commit:
            reason = "has never passed"
        elif not any(commit.startswith(row.commit) for commit in since):
            reason = f"last passed on {row.commit}"
        else:
            if row.was_skipped:
                print(f"{row.name}: all its tests were skipped; see that a part runs them")
            continue
        missing += 1
        print(f"{row.name}: {reason}")
    advice = " Run `make rest`." if missing else ""
    print(f"{len(rows) - missing} of {len(rows)} rows have passed since {release}.{advice}")
    return 1 if missing else 0


if __name__ == "__main__":
    sys.exit(check(sys.argv[1]) if len(sys.argv) == 2 else __doc__)

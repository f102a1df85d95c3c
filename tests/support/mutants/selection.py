"""Which cases execute a line, how they were started, and how long each takes."""

from __future__ import annotations

import functools
import operator
import os
import pickle
import subprocess
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np

from tests.support.mutants.probes import Probes

IMPORT_S = 0.1
"""What each further file of tests costs."""


class Start(NamedTuple):
    """How pytest is started. ranks: 0 without a launcher. per_node: HPCAI_RANKS_PER_NODE."""

    python: str
    ranks: int
    per_node: str


class Case(NamedTuple):
    """One case of a test. reached: a bit for each probe."""

    name: str
    start: Start
    seconds: float
    passed: bool
    reached: int


def record(copy: Path, probes: Probes, command: str, folder: Path) -> None:
    """Run a shell command that starts pytest in a copy of the repository, and record its cases."""
    folder.mkdir(parents=True)
    variables = {
        "PYTHONPATH": str(copy),
        "PYTEST_PLUGINS": "tests.support.mutants.recording",
        "MUTANTS_RECORDS": str(folder.absolute()),
    }
    probes.install()
    subprocess.run(command, shell=True, cwd=copy, env=os.environ | variables)
    probes.remove()


def read(folder: Path) -> list[Case]:
    """Return the recorded cases, each with the probes of all its ranks."""
    cases = {}
    for path in sorted(folder.rglob("*.cases")):
        with path.open("rb") as file:
            while file.peek():
                name, start, seconds, passed, probes = pickle.load(file)
                flags = np.frombuffer(zlib.decompress(probes), np.uint8)
                reached = int.from_bytes(np.packbits(flags, bitorder="little"), "little")
                if (name, start) in cases:
                    reached |= cases[name, start].reached
                cases[name, start] = Case(name, Start(*start), seconds, passed, reached)
    return list(cases.values())


def branch_coverage(cases: list[Case], probes: Probes) -> dict[str, float]:
    """Return the share of each package's branches that some case reaches."""
    reached = _reached(cases)
    branches = defaultdict(int)
    for file, numbers in probes.branches.items():
        branches["/".join(Path(file).parent.parts[:2])] |= _bits(numbers)
    return {
        package: (bits & reached).bit_count() / bits.bit_count()
        for package, bits in branches.items()
    }


def unreached(cases: list[Case], probes: Probes) -> Iterator[str]:
    """Yield the file and first line of each block of statements that no case reaches."""
    reached = _reached(cases)
    for file, lines in probes.of_lines.items():
        for line, probe in sorted(lines.items()):
            if not reached >> probe & 1 and lines.get(line - 1) != probe:
                yield f"{file}:{line}"


def executing(cases: list[Case], probes: Probes, file: str, line: int) -> list[Case]:
    """Return the passing cases that execute a line, the most promising first.

    For a line that only imports execute, these are the cases that use the file or its folder.
    """
    lines = probes.of_lines[file]
    imported = any(not case.name and case.reached >> lines.get(line, 0) & 1 for case in cases)
    is_exact = line in lines and not imported
    bits = _bits([lines[line]] if is_exact else lines.values())
    folder = str(Path("tests", *Path(file).parts[1:-1]))
    package = f"tests/{Path(file).parts[1]}/"
    earlier = Counter()
    costs = {}
    for case in sorted(cases, key=lambda case: case.name):
        if case.passed and (case.reached & bits or (not is_exact and case.name.startswith(folder))):
            function = case.name.partition("[")[0]
            earlier[function] += 1
            nearness = 1 + 3 * function.startswith(package) + 12 * (Path(file).stem in function)
            costs[case] = (case.seconds + IMPORT_S) * earlier[function] ** 0.5 / nearness
    return sorted(costs, key=costs.get)


def _reached(cases: list[Case]) -> int:
    return functools.reduce(operator.or_, (case.reached for case in cases), 0)


def _bits(numbers: Iterable[int]) -> int:
    return sum(1 << number for number in set(numbers))

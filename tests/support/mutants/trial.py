"""Runs chosen cases in a copy of the repository that has a fault."""

from __future__ import annotations

import os
import py_compile
import re
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from tests.support.command import end
from tests.support.mutants.operators import Fault
from tests.support.mutants.selection import Case, Start

ROOT = Path(__file__).parents[3]
FIRST_ROUND_S = 1.0


def copied(to: Path) -> Path:
    """Copy the repository without its bytecode. The copy shares its environments and builds."""
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(listing, cwd=ROOT, text=True).splitlines()
    names += [path.relative_to(ROOT) for path in ROOT.glob("hpcai/*.so")]
    for name in names:
        if (ROOT / name).is_file():
            (to / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, to / name)
    (to / "build").mkdir()
    (ROOT / "build/emulated").mkdir(parents=True, exist_ok=True)
    for path in [*ROOT.glob(".venv*"), *ROOT.glob("build/cupy"), ROOT / "build/emulated"]:
        (to / path.relative_to(ROOT)).symlink_to(path)
    return to


def catcher(fault: Fault, copy: Path, cases: list[Case], budget_s: float) -> str:
    """Return the case that fails with the fault and passes without it; "" if there is none."""
    path = copy / fault.file
    source = path.read_text()
    for start, some in _rounds(cases, budget_s):
        _write(path, fault.planted(source))
        failed = _first_failure(copy, start, some)
        if failed and len(some) > 1:  # another case may have been the cause
            failed = _first_failure(copy, start, [failed])
        _write(path, source)
        if failed and not _first_failure(copy, start, [failed]):
            return failed.name
    return ""


def _write(path: Path, source: str) -> None:
    path.write_text(source)
    py_compile.compile(path)  # Python compares the age of bytecode in whole seconds


def _rounds(cases: list[Case], budget_s: float) -> Iterator[tuple[Start, list[Case]]]:
    """Yield growing groups of cases that one pytest can run. Most faults fall in the first."""
    groups = defaultdict(list)
    total_s = 0.0
    round_s = FIRST_ROUND_S
    for case in cases:
        if total_s > budget_s:
            break
        if total_s > round_s:
            round_s *= 10
        total_s += case.seconds
        groups[round_s, case.start].append(case)
    for (_, start), group in sorted(
        groups.items(), key=lambda item: (item[0][0], item[0][1].ranks)
    ):
        yield start, group


def _first_failure(copy: Path, start: Start, cases: list[Case]) -> Case | None:
    """Return the case in which pytest fails, crashes or hangs."""
    listing = copy / "cases.txt"
    listing.write_text("\n".join(case.name for case in cases))
    programs = Path(start.python).parent
    hang_s = 20 + 4 * max(case.seconds for case in cases)
    command = [start.python, "-m", "pytest", "-xv", "--tb=no", f"--timeout={hang_s}", f"@{listing}"]
    if start.ranks:
        command = [programs / "mpirun", "-n", str(start.ranks), *command]
    variables = os.environ | {"PYTHONPATH": str(copy), "PATH": f"{programs}:{os.environ['PATH']}"}
    if start.per_node:
        variables["HPCAI_RANKS_PER_NODE"] = start.per_node
    log = copy / "trial.log"
    with log.open("w") as file:
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        process = subprocess.Popen(command, cwd=copy, env=variables, **streams)
    try:
        if process.wait(60 + hang_s + 4 * sum(case.seconds for case in cases)) == 0:
            return None
    except subprocess.TimeoutExpired:
        end(process)
    text = log.read_text(errors="replace")
    uncollected = re.findall(r"^ERROR (\S+\.py)(?: |$)", text, re.MULTILINE)
    suspects = [case for case in cases if case.name.startswith(tuple(uncollected))]
    return max(suspects or cases, key=lambda case: text.rfind(f"{case.name} "))

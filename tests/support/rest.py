"""`make rest`: runs the rows of the record in turn, for some minutes.

First come the tests of what has changed, then those that passed longest ago. Each result is
recorded at once, so the next call goes on where an interrupted one has ended.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import json
import math
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

from tests.support import command, record, touched
from tests.support.record import ROOT, Row, git

OWN_FILES = {record.RECORD, "docs/limits.md"}
"""`make rest` writes them, so they are no change to what it tests."""

MARGIN = 1.2
"""A row starts only if so many times its recorded seconds are left."""


def changes_since(commit: str, root: Path) -> set[str]:
    """Return the files that differ from a commit, also those that are not committed."""
    return set(touched.files_since(commit, root)) - OWN_FILES


def in_order(rows: list[Row], root: Path) -> list[Row]:
    """Return the rows that have not passed on today's files, the most urgent first."""
    history = git(root, "rev-list", "HEAD")
    recorded = {commit for row in rows for commit in (row.commit, row.failed) if commit}
    ages = {
        commit: age
        for age, whole in enumerate(history)
        for commit in recorded
        if whole.startswith(commit)
    }
    last_turn = min(ages, key=ages.__getitem__, default="HEAD")
    changes = {commit: changes_since(commit, root) for commit in {*ages, last_turn}}
    covering = {
        commit: {name.partition("::")[0] for path in paths for name in touched.tests_of(path)}
        for commit, paths in changes.items()
    }

    def is_today(commit: str) -> bool:
        return commit in ages and not changes[commit]

    def urgency(row: Row) -> tuple[bool, bool, float]:
        since = row.commit if row.commit in ages else last_turn
        has_changed = any(Path(row.name).is_relative_to(name) for name in covering[since])
        # What has failed on these very files comes last, or it would take every turn.
        return is_today(row.failed), not has_changed, -ages.get(row.commit, math.inf)

    return sorted((row for row in rows if row.failed or not is_today(row.commit)), key=urgency)


def commands_of(row: Row, root: Path) -> list[str]:
    """Return the shell commands that run all tests of a row."""
    if row.is_part:
        return [f"make {row.name}"]
    text = (root / row.name).read_text()
    pytest = f"pytest -q -rfEs {shlex.quote(row.name)}"
    commands = [f"{pytest} -m 'not open_mpi and not big'"]
    if "mark.mpi" in text:
        commands.append(f"mpirun -n 4 {pytest}")
    if re.search("mark.open_mpi|ulfm", text):
        commands.append(f'PATH="$PWD/.venv-openmpi/bin:$PATH" {pytest} -m open_mpi')
    return commands


class Turn:
    """A row that is running. pytest adds a line to `summaries` at its end (tests/conftest.py)."""

    def __init__(self, row: Row, root: Path) -> None:
        self.row = row
        self.began = time.monotonic()
        self.log = root / "build/rest" / f"{row.name}.log"
        self.summaries = self.log.with_suffix(".jsonl")
        self.log.parent.mkdir(parents=True, exist_ok=True)
        self.summaries.write_text("")
        lines = [f"{line} || status=1" for line in commands_of(row, root)]
        script = "\n".join(["status=0", *lines, "exit $status"])
        variables = os.environ | {"TEST_SUMMARIES": str(self.summaries)}
        with self.log.open("w") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.process = subprocess.Popen(
                ["sh", "-c", script], cwd=root, env=variables, **streams
            )

    def seconds(self) -> int:
        return math.ceil(time.monotonic() - self.began)

    def result(self, commit: str) -> Row:
        """Return the row after its end."""
        if self.process.returncode:
            return dataclasses.replace(self.row, failed=commit)
        summaries = [json.loads(line) for line in self.summaries.read_text().splitlines()]
        passed = sum(summary["passed"] for summary in summaries)
        skipped = sum(summary["skipped"] for summary in summaries)
        used = [summary["versions"] for summary in summaries if summary["passed"]]
        if not summaries:  # a part without pytest
            used = [record.versions_in_use()]
        versions = ", ".join(dict.fromkeys(entry for entries in used for entry in entries))
        return Row(self.row.name, commit, self.seconds(), passed, skipped, versions)

    def end(self) -> None:
        """Interrupt all its processes, so that fixtures clean up, and kill those that stay."""
        processes = command.descendants(self.process.pid)
        self.process.kill()
        self.process.wait()
        for number in (signal.SIGINT, signal.SIGKILL):
            for pid in processes:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
            deadline = time.monotonic() + 10
            while any(map(command.command_line, processes)) and time.monotonic() < deadline:
                time.sleep(0.1)
            processes = [pid for pid in processes if command.command_line(pid)]


def run(rows: list[Row], seconds: float, jobs: int, root: Path = ROOT) -> int:
    """Run rows in their order until the time is over, and return the exit code."""
    (commit,) = git(root, "rev-parse", "--short=8", "HEAD")
    deadline = time.monotonic() + seconds
    waiting = list(rows)
    running: list[Turn] = []
    results: list[Row] = []

    def keep(row: Row) -> str:
        """Record a row if it ran on a commit; else return why not."""
        if changes := changes_since(commit, root):
            return f" (not recorded: {min(changes)} differs from {commit})"
        record.write(row, root)
        return ""

    def finish(turn: Turn) -> None:
        row = turn.result(commit)
        results.append(row)
        verdict = "FAILED" if row.failed else "skipped" if row.was_skipped else "passed"
        log = f", see {turn.log.relative_to(root)}" if row.failed else ""
        print(f"{turn.seconds():6} s  {verdict:8} {row.name}{log}{keep(row)}", flush=True)

    def may_start(row: Row) -> bool:
        """A part runs alone: it installs packages, or has several processes of pytest."""
        if any(turn.row.is_part for turn in running):
            return False
        return not running if row.is_part else len(running) < jobs

    was_interrupted = False
    try:
        while (waiting or running) and (left := deadline - time.monotonic()) > 0:
            if ended := [turn for turn in running if turn.process.poll() is not None]:
                time.sleep(0.1)  # Ctrl-C also ends the tests, which is no failure of theirs
                running.remove(ended[0])
                finish(ended[0])
            elif waiting and MARGIN * waiting[0].seconds > left:
                waiting.pop(0)
            elif waiting and may_start(waiting[0]):
                running.append(Turn(waiting.pop(0), root))
            else:
                time.sleep(0.1)
    except KeyboardInterrupt:
        was_interrupted = True
    finally:
        for turn in running:
            least = max(turn.row.seconds, turn.seconds())
            turn.end()
            keep(dataclasses.replace(turn.row, seconds=least))
            print(f"{turn.seconds():6} s  stopped  {turn.row.name}")

    failed = [row.name for row in results if row.failed]
    left_out = len(rows) - len(results)
    print(f"{len(results) - len(failed)} passed, {len(failed)} failed, {left_out} left for later")
    for name in failed:
        print(f"FAILED {name}")
    return 130 if was_interrupted else 1 if failed else 0


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.support.rest", description=__doc__)
    parser.add_argument("names", nargs="*", help="test files, folders or parts; by default all")
    parser.add_argument("--minutes", type=float, default=30, help="the budget")
    parser.add_argument("--jobs", type=int, default=3, help="test files at the same time")
    options = parser.parse_args()
    if not options.minutes > 0 or options.jobs < 1:
        got = f"{options.minutes:g} and {options.jobs}"
        parser.error(f"expected minutes and jobs above 0, got {got}")
    if not git(ROOT, "rev-parse", "HEAD"):
        parser.error(f"expected a clone with a commit, got {ROOT}. Run pytest instead.")

    rows = record.read()
    chosen = set()
    for name in options.names or ["."]:
        found = {row.name for row in rows if Path(row.name).is_relative_to(name)}
        if not found:
            parser.error(f"expected a test file, its folder, or a part of release.mk, got {name}")
        chosen |= found
    due = [row for row in in_order(rows, ROOT) if row.name in chosen]
    print(f"{len(due)} of {len(chosen)} rows have not passed on these files", flush=True)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    code = run(due, 60 * options.minutes, options.jobs)
    subprocess.run([sys.executable, ROOT / "docs/tables.py"], check=True)  # the tested versions
    return code


if __name__ == "__main__":
    sys.exit(main())

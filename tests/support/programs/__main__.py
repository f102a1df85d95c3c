"""The command: launches the programs on each version, and fails if the tree's runs differ."""

import json
import shutil
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

from tests.support import command, programs
from tests.support.family.versions import ROOT, number_of, parse_arguments
from tests.support.programs import scripts, verdicts
from tests.support.programs.cell import RANKS, Cell, facts_in
from tests.support.programs.table import PROGRAMS, SCRIPTS

ALL = PROGRAMS | SCRIPTS
WORKER = Path(__file__).with_name("worker.py")

LIMIT_S = 900
"""A launch that hangs is ended after this time."""


class Version:
    """The hpcai in a folder. The runs that it finishes lie in `scratch`, by who began them."""

    def __init__(self, folder, scratch, name):
        self.name = name
        self.scratch = Path(scratch, name)
        self.scratch.mkdir()
        # A link, since the folder may have a package `tests` too, which would hide this one.
        (self.scratch / "hpcai").symlink_to(Path(folder, "hpcai").resolve(strict=True))

    def folder(self, name, stop=0, stopper=None):
        """Return the folder of a run that `stopper` has begun, by default this version."""
        return self.scratch / (stopper or self).name / name / str(stop)

    def launch(self, *arguments, **variables):
        """Run Python on all ranks, and return whether it has succeeded."""
        variables |= {"PYTHONPATH": f"{self.scratch}:{ROOT}", "OMP_NUM_THREADS": "1"}
        safe_path = ["-P"]  # or the working directory's hpcai would come first
        try:
            code, _, errors = command.run(
                RANKS, *arguments, program=safe_path, limit=LIMIT_S, **variables
            )
        except subprocess.TimeoutExpired:
            code, errors = 1, f"it has hung for {LIMIT_S} s"
        if code:
            print(f"  a launch failed:\n{textwrap.indent(errors[-1000:], '    ')}", flush=True)
        return not code

    def start(self, starts):
        """Make the starts that worker.py takes, in one launch unless that crashes."""
        path = self.scratch / "starts.json"
        while starts:
            path.write_text(json.dumps(starts, default=str))
            has_succeeded = self.launch("-m", "hpcai.torch", WORKER, path)
            begun = len(starts) - len(json.loads(path.read_text()))
            if not begun:
                sys.exit(f"{self.name} cannot start the programs")
            if not has_succeeded:
                Cell(starts[begun - 1][1], 0).note("endings", "crashed")
            starts = starts[begun:]

    def run_and_stop(self, names):
        cells = [(name, stop) for name in names for stop in (0, *PROGRAMS[name].stops)]
        for name, stop in cells:
            self.folder(name, stop).mkdir(parents=True)
        self.start([(name, self.folder(name, stop), stop) for name, stop in cells])

    def take_over(self, release):
        """Copy the runs that a release has stopped."""
        stopped = release.scratch / release.name
        shutil.copytree(stopped, self.scratch / release.name, symlinks=True)

    def resume(self, names, stoppers):
        cells = [(name, stop) for name in names for stop in PROGRAMS[name].stops]
        self.start([(cell[0], self.folder(*cell, one), 0) for cell in cells for one in stoppers])

    def run_script(self, name):
        folder = self.folder(name)
        folder.mkdir(parents=True)
        arguments = "-m", scripts.__name__, SCRIPTS[name].start.__name__, folder
        has_succeeded = self.launch(*arguments, HPCAI_TIMEOUT_S=str(scripts.TIMEOUT_S))
        Cell(folder, 0).note("endings", "finished" if has_succeeded else "crashed")

    def runs(self, name, stopper=None):
        """Return the facts of a program's runs."""

        def facts(stop):
            found = facts_in(self.folder(name, stop, stopper))
            return verdicts.in_any_order(found) if ALL[name].has_any_order else found

        return verdicts.Runs(facts(0), {stop: facts(stop) for stop in ALL[name].stops})


def run_all(names, releases, tree):
    stoppable = [name for name in names if name in PROGRAMS]
    for version in *releases, tree:
        print(f"running {version.name}", flush=True)
        for name in names:
            if name in SCRIPTS:
                version.run_script(name)
        version.run_and_stop(stoppable)
        if version is tree:
            tree.resume(stoppable, [*releases, tree])
        else:
            tree.take_over(version)
            version.resume(stoppable, [version])


def failures_of(name, release, tree):
    fault = ALL[name].faults.get(release.name)
    expected = release.runs(name)
    yield from verdicts.own_failures(expected, fault)
    yield from verdicts.failures(expected, tree.runs(name), tree.runs(name, release).resumed, fault)


def main():
    arguments = parse_arguments(programs.__doc__, ALL)
    failed = set()
    with tempfile.TemporaryDirectory() as scratch:
        releases = [Version(folder, scratch, number_of(folder)) for folder in arguments.release]
        tree = Version(arguments.tree, scratch, "tree")
        run_all(arguments.names, releases, tree)
        for name in arguments.names:
            print(name)
            for release in releases:
                if fault := ALL[name].faults.get(release.name):
                    print(f"  {release.name} was wrong: {fault.what}")
                for line in failures_of(name, release, tree):
                    print(f"  FAILED against {release.name}, {line}")
                    failed.add(name)
    print(f"\n{len(failed)} of {len(arguments.names)} programs failed", *sorted(failed), sep="\n")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()

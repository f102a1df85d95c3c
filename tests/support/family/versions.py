"""Runs members on a version of hpcai, and caches their files and what the releases give."""

import argparse
import hashlib
import json
import pickle
import re
import shutil
import subprocess
import sys
import tempfile
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

from tests.support.command import environment
from tests.support.family.verdicts import Outcome

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
CACHE = (ROOT / "build/family").resolve()

SOURCES = "files", "member", "models", "problems", "worker"
"""The modules that decide what a member gives. Its row in members.py counts by itself."""

ATTEMPTS = 3
"""A release that refuses a member is asked again, since 0.5 refuses some folders by a race."""


def parse_arguments(description, names):
    """Return the command line: `release` and `tree` are folders, and `names` the chosen ones."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", default=["*"], metavar="NAME")
    parser.add_argument("--release", action="append", required=True, metavar="FOLDER")
    parser.add_argument("--tree", default=ROOT, metavar="FOLDER")
    arguments = parser.parse_args()
    patterns = arguments.names
    arguments.names = [name for name in names if any(map(partial(fnmatch, name), patterns))]
    if not arguments.names:
        parser.error(f"no name matches; there are {', '.join(names)}")
    return arguments


def number_of(folder):
    """Return the version of the hpcai in a folder, such as "0.5.0"."""
    (path,) = Path(folder).glob("hpcai/*/version.py")  # in core/ up to 0.7, then in common/
    return re.search(r"\d+\.\d+\.\w+", path.read_text())[0]


def folder_of(member):
    """Return the member's folder in the cache, with its files written."""
    source = b"".join((HERE / f"{name}.py").read_bytes() for name in SOURCES)
    key = hashlib.sha256(source + pickle.dumps(member)).hexdigest()[:12]
    folder = CACHE / f"{member.name}-{key}"
    if not folder.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        unfinished = Path(tempfile.mkdtemp(dir=CACHE))
        member.write_files(unfinished)
        unfinished.rename(folder)
    return folder


class Version:
    """The hpcai in a folder. Its worker starts at the first run, and again after a crash."""

    def __init__(self, folder):
        self.package = Path(folder, "hpcai").resolve()
        self.number = number_of(folder)
        self._scratch = tempfile.TemporaryDirectory()
        self._worker = None
        # A link, since the folder may have a package `tests` too, which would hide this one.
        Path(self._scratch.name, "hpcai").symlink_to(self.package)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self._worker:
            self._worker.kill()
            self._worker.communicate()
        self._scratch.cleanup()

    def _start(self):
        self._worker = subprocess.Popen(
            [sys.executable, "-m", "tests.support.family.worker"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=self._scratch.name,
            env=environment(PYTHONPATH=f"{self._scratch.name}:{ROOT}", OMP_NUM_THREADS="1"),
        )
        imported = Path(json.loads(self._worker.stdout.readline())).resolve().parent
        assert imported == self.package, f"expected the hpcai in {self.package}, got {imported}"

    def _run(self, member, run_dir, options):
        if not self._worker:
            self._start()
        folder = folder_of(member)
        request = {"name": member.name, "folder": folder, "run_dir": run_dir, "options": options}
        print(json.dumps(request, default=str), file=self._worker.stdin, flush=True)
        if answer := self._worker.stdout.readline():
            return Outcome(**json.loads(answer.replace(f"{folder}/", "")))
        crashed, self._worker = self._worker, None
        crashed.communicate()
        return Outcome(refusal=f"the process ended with exit code {crashed.returncode}")

    def train(self, member):
        """Return the Outcome of a fresh run."""
        with tempfile.TemporaryDirectory() as folder:
            return self._run(member, Path(folder, "run"), {})

    def store(self, member, run_dir):
        """As `train`, and keep the run."""
        shutil.rmtree(run_dir, ignore_errors=True)
        return self._run(member, run_dir, {})

    def resume(self, member, stored):
        """Return the Outcome of one more epoch for a copy of a stored run."""
        options = {"resume": "auto", "epochs": member.options["epochs"] + 1}
        with tempfile.TemporaryDirectory() as folder:
            return self._run(member, shutil.copytree(stored, Path(folder, "run")), options)


def stored_run(release, member):
    return folder_of(member) / release.number


def released_outcomes(release, member):
    """Return the Outcomes of a release's fresh run and of its resume, cached with that run."""
    run_dir = stored_run(release, member)
    path = Path(f"{run_dir}.json")
    if not path.exists():
        fresh = _persistently(release.store, member, run_dir)
        resumed = fresh if fresh.refusal else _persistently(release.resume, member, run_dir)
        path.write_text(json.dumps([fresh._asdict(), resumed._asdict()]))
    return [Outcome(**fields) for fields in json.loads(path.read_text())]


def _persistently(run, *arguments):
    for _ in range(ATTEMPTS):
        outcome = run(*arguments)
        if not outcome.refusal:
            break
    return outcome

"""Commands as a person starts them: a frozen rank shows in the metrics of a run, and files for
Prometheus are written once.
"""

import errno
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from hpcai.errors import UsageError
from hpcai.monitor.__main__ import OPS, copy_files
from tests.support.command import children, end, environment, needs_mpirun, start, wait_for

RANK = re.compile(rb"\0(?:PMI_RANK|OMPI_COMM_WORLD_RANK)=(\d+)\0")


def number(pid):
    """The rank of a process, by what its launcher told it."""
    match = RANK.search(b"\0" + Path(f"/proc/{pid}/environ").read_bytes())
    return int(match[1])


def named_once_frozen(pid, path):
    """Freeze rank 1.

    False if it is not named: it had just come to an exchange of objects, and then others wait
    within MPI.
    """
    os.kill(pid, signal.SIGSTOP)
    try:
        wait_for(
            lambda: re.search(
                r'hpcai_train_missing_rank\{rank="1",run=".*"\} 1.0', path.read_text()
            ),
            limit=30,
        )
    except AssertionError:
        return False
    return True


@needs_mpirun
def test_a_frozen_rank_is_named_while_the_others_wait(tmp_path):
    path = tmp_path / "run.prom"
    flags = [
        "--steps",
        "1000000",
        "--hidden",
        "16",
        "--run-dir",
        tmp_path / "run",
        "--metrics-textfile",
        path,
    ]
    process = start(2, *flags, errors=tmp_path / "errors")
    try:
        wait_for(lambda: path.exists() and "hpcai_train_loss{" in path.read_text())
        frozen = next(pid for pid in children(process) if number(pid) == 1)
        while not named_once_frozen(frozen, path):
            os.kill(frozen, signal.SIGCONT)
            time.sleep(0.5)
        wait_for(lambda: re.search(r"hpcai_train_stalled_seconds\{.*\} [1-9]", path.read_text()))
        os.kill(frozen, signal.SIGCONT)
        wait_for(lambda: "hpcai_train_missing_rank{" not in path.read_text())
    finally:
        end(process)


def test_files_for_prometheus_are_written_and_not_overwritten(tmp_path):
    def command():
        program = [sys.executable, "-m", "hpcai.monitor", tmp_path / "ops"]
        return subprocess.run(
            program, env=environment(), capture_output=True, text=True, timeout=60
        )

    done = command()
    assert done.returncode == 0, done.stderr
    assert {Path(line).name for line in done.stdout.splitlines()} == {
        path.name for path in OPS.iterdir()
    }
    assert (tmp_path / "ops" / "alerts.yml").read_bytes() == (OPS / "alerts.yml").read_bytes()
    again = command()
    assert (again.returncode, again.stdout, again.stderr.count("\n")) == (2, "", 1)


def test_a_copy_that_fails_leaves_no_file(tmp_path, monkeypatch):
    def copy_until_full(source, target):
        target.write_text("a part")
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(shutil, "copyfile", copy_until_full)
    with pytest.raises(UsageError, match="cannot be written: No space left on device"):
        copy_files(tmp_path / "ops")
    assert list((tmp_path / "ops").iterdir()) == []

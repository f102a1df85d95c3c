"""A run on 8 hosts is stopped by USR1, and resumes on 5 hosts of fewer ranks.

Runs only in `make many-hosts`: it takes minutes.
"""

import json
import os
import signal

import numpy as np
import pytest

from hpcai.checkpoint import finding, naming
from hpcai.train.options import parser
from tests.support.command import wait_for
from tests.support.hosts import HOSTS, PER_HOST, job, prefix  # noqa: F401
from tests.support.train.loop import train

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("clean_environment"),
    pytest.mark.skipif(
        "RANKS_PER_HOST" not in os.environ, reason="takes minutes: make MPI=openmpi many-hosts"
    ),
]

FLAGS = ["--hidden", "512,256", "--batch", "192", "--checkpoint-steps", "4"]
MORE_STEPS = 10

COUNTING = """
import os, runpy, sys
from hpcai.checkpoint.local import LocalStore

folder, checkpoint = sys.argv.pop(1), sys.argv.pop(1)
read = LocalStore.read

def counting(store, name, *arguments):
    content = read(store, name, *arguments)
    if name == checkpoint:
        with open(f"{folder}/read-{os.getpid()}", "a") as file:
            print(len(content), file=file)
    return content

LocalStore.read = counting
runpy.run_module("hpcai.train", run_name="__main__")
"""


def losses(run):
    return np.array(
        [json.loads(line)["loss"] for line in (run / "metrics.jsonl").read_text().splitlines()]
    )


@pytest.mark.parametrize("flags, tolerance", [("--zero 1", 1e-3), ("--compress int8", 2e-2)])
def test_a_stopped_run_resumes_on_other_hosts_with_the_losses_of_one_process(
    prefix,  # noqa: F811
    tmp_path,
    flags,
    tolerance,
):
    run = tmp_path / "run"
    log = tmp_path / "errors"
    arguments = [*FLAGS, *flags.split(), "--run-dir", run, "--resume", "auto"]
    with job(
        prefix, tmp_path, HOSTS, PER_HOST, "-m", "hpcai.train", *arguments, "--steps", 10_000
    ) as process:
        wait_for(
            lambda: process.poll() is not None or any(run.glob("checkpoints/step-*")), limit=900
        )
        process.send_signal(signal.SIGUSR1)
        assert process.wait(600) == 85, log.read_text()
    stopped = finding.newest(str(run))
    assert len(stopped.shards) == HOSTS
    stored = sum(file.stat().st_size for file in (run / "checkpoints" / stopped.name).iterdir())

    (tmp_path / "counting.py").write_text(COUNTING)
    steps = ["--steps", str(stopped.step + MORE_STEPS)]
    counting = [tmp_path / "counting.py", tmp_path, naming.name_of(stopped.step)]
    with job(prefix, tmp_path, 5, PER_HOST * 3 // 4, *counting, *arguments, *steps) as process:
        assert process.wait(900) == 0, log.read_text()
    requests = [int(line) for file in tmp_path.glob("read-*") for line in file.read_text().split()]
    assert stored <= sum(requests) <= 1.5 * stored

    train(1, parser.parse([*FLAGS, *steps, "--run-dir", str(tmp_path / "alone")]))
    difference = np.abs(losses(run) / losses(tmp_path / "alone") - 1).max()
    print(
        f"stopped after step {stopped.step}; read {sum(requests) / stored:.3f} x {stored:,} bytes "
        f"in {len(requests)} requests"
    )
    print(f"largest relative difference from the losses of one process: {difference:.1e}")
    assert difference < tolerance

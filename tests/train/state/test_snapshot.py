"""Checkpoints of a GPU's arrays: what is copied, that the GPU goes on meanwhile, and what becomes
of copies that do not end.
"""

import subprocess
import sys
import threading

import numpy as np
import pytest

from hpcai.checkpoint import format, local, naming, storage
from hpcai.comm import threads
from hpcai.run.saving import Saver
from hpcai.train.history import Progress
from hpcai.train.state import arrays
from hpcai.train.state.snapshot import Snapshot
from hpcai.train.step import train_step
from tests.support import device
from tests.support.command import environment
from tests.support.tied import tied
from tests.support.train import planned
from tests.support.train.loop import options
from tests.support.train.planned import load, new_replica

pytestmark = [pytest.mark.usefixtures("clean_environment"), device.only_standin]

CHANGED = {
    "memories by a reduction": "--compress int8 --compress-smallest 1 --optimizer momentum",
    "shards by an update": "--zero 2",
    "gathered shards by an update": "--zero 3",
}


@pytest.fixture
def xp():
    return device.library("cupy")


@pytest.mark.slow
@pytest.mark.parametrize("case", CHANGED)
def test_a_step_beside_the_copies_changes_nothing_of_the_checkpoint(tmp_path, xp, case):
    """The copies begin when the step has been given to the GPU, as far as it does not wait for
    them.
    """
    chosen = options(tmp_path, "--hidden", "16", "--device", "cuda", *CHANGED[case].split())

    def program(comm):
        replica = new_replica(chosen, load(chosen, comm), comm)
        begin = threading.Event()
        saver = Saver(comm, storage.open_store(tmp_path / "there"), 2, replica.votes)
        x = xp.ones((8, 64), np.float32)
        y = xp.zeros(8, np.int64)
        train_step(replica, x, y, 16, 0, 0.1)
        saver.save(planned.replica_state(chosen, replica, Progress(1)), 1)
        assert saver.finish() == ""

        xp.cuda.machine.queue_of(replica.snapshot._stream.ptr).give(begin.is_set)
        with device.copies() as recorded:
            saver.save(planned.replica_state(chosen, replica, Progress(2)), 2)
        copied = [
            (transfer.way, transfer.nbytes)
            for transfer in recorded
            if transfer.thread == threading.get_ident()
        ]
        assert sorted(copied) == sorted(
            ("to host", run.values.nbytes) for run in arrays.runs(replica)
        )
        threading.Timer(0.3, begin.set).start()
        train_step(replica, x, y, 16, 1, 0.1)
        saver.close()
        return replica.params.get()

    after = threads.run(2, program)
    (_, first), (_, second) = (
        format.read(tmp_path / "there" / naming.name_of(step)) for step in (1, 2)
    )
    assert first.arrays.keys() == second.arrays.keys()
    for name, array in first.arrays.items():
        np.testing.assert_array_equal(second.arrays[name], array, err_msg=name)
    assert not any(np.isin(part, second.arrays["params"]).all() for part in after)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["", "host_register"])
def test_memory_that_cannot_be_pinned_works_too(xp, monkeypatch, fault):
    monkeypatch.setenv("STANDIN_FAULTS", fault)

    def program(comm):
        snapshot = Snapshot(xp, comm.transport)
        x = xp.arange(1000)
        for turn in range(2):
            x += 1
            buffer = local.buffer(x.nbytes)
            snapshot.pin(buffer)
            memory = buffer[: x.nbytes].view(x.dtype)
            with snapshot.copying() as copy:
                copy(memory, x)
            copied = snapshot.waiter()
            snapshot.wait_before_change()
            x += 1
            copied()
            assert (memory == np.arange(1000) + 2 * turn + 1).all()

    threads.run(1, program)


@pytest.mark.slow
def test_copies_that_do_not_end_end_the_run_with_a_line(tmp_path):
    command = [
        sys.executable,
        "-m",
        "hpcai.train",
        "--run-dir",
        tmp_path / "run",
        "--hidden",
        "16",
        "--device",
        "cuda",
    ]
    more = {"PYTHONPATH": device.STANDIN, "STANDIN_FAULTS": "copy_lost", "HPCAI_TIMEOUT_S": "2"}
    command += ["--checkpoint-steps", "2", "--steps", "9"]
    how = {
        "capture_output": True,
        "text": True,
        "timeout": 200,
    }
    done = subprocess.run(tied(command), env=environment(**more), **how)
    assert done.returncode == 1
    # The update of step 3 is late too, but only waits for the copies.
    assert done.stderr.startswith(
        "StallError: the GPU of rank 0 did not end the copies for a checkpoint within 2 s"
    ), done.stderr

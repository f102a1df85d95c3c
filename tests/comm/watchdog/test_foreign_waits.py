"""Waits in mpi4py's own calls, and in MPI's start, get a warning. The job goes on."""

import threading
from types import SimpleNamespace

import pytest

from hpcai.comm.watchdog import foreign_waits, stacks
from tests.support import command


class Callee:
    """Each method returns whether its call is taken for one of mpi4py."""

    def recv(self, *_):
        stack = stacks.of_thread(threading.get_ident())
        frame = next(each for each in stack if each.code.co_filename == "<string>")
        return foreign_waits._is_of_mpi4py(foreign_waits._callee(frame), frame)

    Barrier = sleep = recv


@pytest.mark.parametrize(
    "call, expected",
    [
        ("comm.recv(len('a'))", True),
        ("holder.comm.recv(\n1)", True),
        ("holder.all[0].recv()", True),
        ("holder.mpi.recv()", True),
        ("[comm][0].Barrier()", True),
        ("(holder.comm\n.Barrier())", True),
        ("socket.recv(comm)", False),
        ("socket.sleep(comm.Barrier)", False),
    ],
)
def test_calls_of_mpi4py_are_told_from_others(monkeypatch, call, expected):
    kind = type("Comm", (), {"recv": Callee.recv, "Barrier": Callee.recv})
    MPI = SimpleNamespace(Comm=kind, Cartcomm=kind, Request=kind, Win=kind)
    monkeypatch.setattr(foreign_waits, "MPI", MPI)
    holder = SimpleNamespace(comm=kind(), mpi=Callee(), all=[kind()])
    assert eval(call, {"comm": kind(), "holder": holder, "socket": Callee()}) is expected


START = """
import logging, time, hpcai
world = hpcai.init().mpi

class Release(logging.Handler):
    def emit(self, record):
        print(record.getMessage())
        for rank in {receivers}:
            world.send(0, rank)

logging.getLogger("hpcai").addHandler(Release())
"""


def warnings_of(program, receivers=()):
    """A warning releases the receivers. A message to another rank would make MPI_Finalize fail."""
    variables = {"HPCAI_TIMEOUT_S": "20", "HPCAI_RANKS_PER_NODE": "2"}
    text = START.format(receivers=receivers) + program
    code, out, err = command.run(3, program=("-c", text), **variables)
    assert code == 0, err
    assert "Traceback" not in err
    return out


@command.needs_mpirun
@pytest.mark.slow
@pytest.mark.parametrize(
    "program, receivers, waiting",
    [
        pytest.param("world.recv()", [0, 1, 2], "ranks 0-2", marks=pytest.mark.promise),
        ("time.sleep(3 * world.rank); world.recv()", [0, 1, 2], "ranks 0-2"),
        ("world.rank == 1 and world.recv()", [1], "rank 1"),  # the others have ended
    ],
)
def test_ranks_that_all_wait_in_mpi4py_are_warned_once(program, receivers, waiting):
    out = warnings_of(program, receivers)
    assert out.count(f"{waiting}: waiting in mpi4py's recv at <string>:12") == 1
    assert "deadlock" in out


@command.needs_mpirun
@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    [
        "end = time.time() + 5\nwhile world.allreduce(time.time() < end): pass",
        "time.sleep(5 * (world.rank == 1)); world.Barrier()",
    ],
    ids=["short calls", "one works"],
)
def test_a_job_that_makes_progress_is_not_warned(program):
    assert warnings_of(program) == ""


LATE_START = """
import pathlib, sys, time, hpcai
from hpcai.comm import timeouts
from hpcai.comm.launch.launcher import launch

timeouts.WARNING_S = 1
while launch().rank == 0 and "waited" not in pathlib.Path(sys.argv[1]).read_text():
    time.sleep(0.1)
hpcai.init().barrier()
"""


@command.needs_mpirun
@pytest.mark.slow
def test_a_long_wait_for_mpis_start_is_warned_of(tmp_path):
    log = tmp_path / "log"
    job = command.start(3, log, program=("-c", LATE_START), errors=log, HPCAI_TIMEOUT_S="60")
    assert job.wait(150) == 0, log.read_text()
    assert "rank 2 has waited 1 s for MPI to start on all ranks" in log.read_text()

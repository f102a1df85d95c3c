"""The exit codes of a program's end, and the wait for a rank that saves."""

import pytest

from tests.support import command, saving

pytest.importorskip("torch")

from hpcai.torch.launcher import ending


def test_exit_codes_are_those_of_python():
    for argument, code in {
        None: 0,
        0: 0,
        3: 3,
        255: 255,
        256: 0,
        -1: 255,
        "a reason": 1,
        "": 1,
    }.items():
        assert ending.exit_code(SystemExit(argument)) == code


COMMAND = ("-m", "hpcai.torch", saving.__file__)
IMPORT = (saving.__file__,)
JOBS = {
    "handler after backward": (COMMAND, "torch", "exit 0", "backward", "handler", 0),
    "handler after an async call": (IMPORT, "torch", "exit 85", "async", "handler", 85),
    "handler with os._exit": (COMMAND, "torch", "os._exit 0", "recv", "handler", 0),
    "finally after backward": (COMMAND, "torch", "exit 4", "backward", "finally", 4),
    "finally after new_group": (COMMAND, "torch", "exit 4", "new group", "finally", 4),
    "thread": (COMMAND, "torch", "os._exit 85", "group", "thread", 85),
    "exit function": (COMMAND, "torch", "exit 1", "all", "exit function", 1),
    "plain code": (COMMAND, "torch", "exit 143", "none", "body", 143),
    "Ctrl-C that is handled": (COMMAND, "torch", "return", "all", "except", 0),
    "Horovod": (IMPORT, "horovod", "exit 85", "all", "handler", 85),
    "Ctrl-C in Horovod": (IMPORT, "horovod", "return", "async", "except", 0),
    "spawn": (COMMAND, "spawn", "exit 85", "recv", "finally", 85),
    "Ctrl-C in spawn": (COMMAND, "spawn", "Ctrl-C", "all", "finally", 130),
    "handled Ctrl-C in spawn": (COMMAND, "spawn", "return", "all", "except", 1),
}


@command.needs_mpirun
@pytest.mark.slow
@pytest.mark.parametrize("ranks_per_node", ["2", "1"])
@pytest.mark.parametrize("how", JOBS)
def test_the_job_waits_for_a_rank_that_saves(how, ranks_per_node):
    program, *arguments, expected_code = JOBS[how]
    code, out, err = command.run(
        2, *arguments, program=program, HPCAI_RANKS_PER_NODE=ranks_per_node
    )
    assert (code, out) == (expected_code, "saved\n"), err


EXITS_WITH_A_MESSAGE = """
import os, threading, numpy, torch, torch.distributed as dist, hpcai
from mpi4py import MPI
dist.init_process_group("gloo")
other = 1 - dist.get_rank()

def count_threads(*_):
    print(sum(thread.name.endswith("messages") for thread in threading.enumerate()), flush=True)

MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=count_threads), True)  # last in MPI_Finalize
dist.irecv(torch.ones(1), other)
comm = hpcai.init()
comm.send(numpy.ones(1 << 20), other)
comm.barrier()
comm.recv(numpy.ones(1 << 20), other)

count_threads()
dist.barrier()
os._exit(0)
"""


@command.needs_mpirun
def test_no_thread_moves_messages_while_an_immediate_exit_ends_mpi(tmp_path):
    (tmp_path / "program.py").write_text(EXITS_WITH_A_MESSAGE)
    program = ("-m", "hpcai.torch", tmp_path / "program.py")
    code, out, err = command.run(2, program=program, HPCAI_RANKS_PER_NODE="1")
    assert (code, sorted(out.split())) == (0, ["0", "0", "2", "2"]), err


SAVES_IN_A_CALLBACK = """
import sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
time.sleep(0.2 * rank)
summed = dist.all_reduce(torch.ones(1), async_op=True).get_future()
summed.then(lambda _: rank or (time.sleep(4), print("saved")))
sys.exit(2 if rank else 85)
"""


@command.needs_mpirun
def test_a_callback_saves_after_the_exit_and_the_job_has_the_largest_code(tmp_path):
    (tmp_path / "program.py").write_text(SAVES_IN_A_CALLBACK)
    code, out, err = command.run(2, program=("-m", "hpcai.torch", tmp_path / "program.py"))
    assert (code, out) == (85, "saved\n"), err


CATCHES_THE_EXIT = """
import atexit, contextlib, sys, hpcai
from hpcai.comm import ended_peers
from hpcai.torch.__main__ import main
hpcai.init()
atexit.register(lambda: print("at the end:", ended_peers.state.is_impatient))
with contextlib.suppress(SystemExit):
    main(sys.argv[1:])
print("in the script:", ended_peers.state.is_impatient)
"""


@command.needs_mpirun
@pytest.mark.slow
def test_an_exit_that_a_script_catches_starts_the_timeout_only_at_its_end(tmp_path):
    (tmp_path / "program.py").write_text("raise SystemExit(3)")
    code, out, err = command.run(2, tmp_path / "program.py", program=("-c", CATCHES_THE_EXIT))
    assert code == 0, err
    assert out.count("in the script: False") == out.count("at the end: True") == 2

"""A report says "deadlock" if hpcai's own waits form a cycle. All else is at most a suspicion."""

import pytest

from hpcai.comm.watchdog import deadlock
from hpcai.comm.watchdog.answers import RankAnswer
from tests.support import command


def blocked(begun=None, **call):
    call = {"waited_s": 9.0, "blocks": True, "path": [], "text": ""} | call
    return RankAnswer({"calls": [call], "details": {"begun": begun}})


def outside(text=None):
    return RankAnswer({"calls": [], "details": {"foreign": text}})


IN_FIRST = blocked({"[1]": 5, "[2]": 0}, path=[1], number=5)
CYCLE = "rank 0 waits for rank 1, rank 1 waits for rank 0"
VERDICTS = {
    "two groups": ([IN_FIRST, blocked({"[1]": 4, "[2]": 1}, path=[2], number=1)], CYCLE),
    "has passed": ([IN_FIRST, blocked({"[1]": 5, "[2]": 1}, path=[2], number=1)], ""),
    "no member": ([IN_FIRST, blocked({"[2]": 1}, path=[2], number=1)], ""),
    "same call": ([IN_FIRST, IN_FIRST], ""),
    "message": ([IN_FIRST, blocked({"[1]": 4}, peer=0), outside()], f"in transit: {CYCLE}"),
    "chain": ([blocked(peer=1), blocked(peer=2), outside()], ""),
    "background": ([blocked(peer=1), blocked(peer=0, blocks=False)], ""),
    "mpi4py": ([IN_FIRST, outside("mpi4py's bcast")], "suspects a deadlock: all ranks seem"),
    "group": ([IN_FIRST, outside("PyTorch's new_group")], "suspects a deadlock: all ranks seem"),
    "unseen wait": (
        [blocked({"[1]": 4}, peer=1), blocked({"[1]": 5}, path=[1], number=5, is_suspected=True)],
        "hpcai suspects a deadlock",
    ),
    "mpi4py and work": ([IN_FIRST, outside("mpi4py's bcast"), outside()], ""),
    "mpi4py and death": ([outside("mpi4py's bcast"), RankAnswer(None)], ""),
    "slow group": ([outside("PyTorch's new_group")] * 2, ""),
}


@pytest.mark.parametrize("name", VERDICTS)
def test_verdict(name):
    answers, expected = VERDICTS[name]
    verdict = deadlock.verdict(dict(enumerate(answers)))
    assert expected in verdict
    assert ("deadlock" in verdict) == bool(expected)
    assert ("is a deadlock" in verdict) == (CYCLE in expected)


def test_a_long_cycle_is_one_short_line():
    verdict = deadlock.verdict({rank: blocked(peer=(rank + 1) % 16384) for rank in range(16384)})
    assert "rank 5 waits for rank 6, and so on in a cycle of 16,384 ranks" in verdict


START = """
import threading, time, numpy as np, hpcai
comm = hpcai.init()
other = comm.split(0)
rank, x = comm.rank, np.ones(3)
comm.barrier()
comm.set_timeout(4)
other.set_timeout(4)
"""
HANGS = {
    "groups": ("(other if rank == 2 else comm).allreduce(x)", "This is a deadlock: rank"),
    "ring": ("comm.recv(x, (rank + 1) % 3)", "rank 1 waits for rank 2, rank 2 waits for rank 0"),
    "receive": ("comm.recv(x, 0) if rank == 1 else comm.barrier()", CYCLE),
    "background": ("comm.iallreduce(x).wait() if rank else other.barrier()", "is a deadlock: "),
    "daemon": (
        "threading.Thread(target=lambda: time.sleep(99), daemon=True).start()\n"
        "comm.recv(x, (rank + 1) % 3)",
        "hpcai suspects a deadlock",
    ),
    "mpi4py": (
        "time.sleep(5) or comm.barrier() if rank else comm.mpi.allgather(1)",
        "did not come; rank 0 waits in mpi4py's allgather at <string>:9",
    ),
}
SLOW = {
    "chain": "time.sleep(99) if rank == 2 else comm.recv(x, rank + 1)",
    "background": "(other.iallreduce(x), time.sleep(99)) if rank == 2 else comm.barrier()",
    "thread": "rank == 2 and threading.Timer(99, comm.barrier).start()\n"
    "(other if rank == 2 else comm).barrier()",
}


def report_of(program, per_node):
    code, _, err = command.run(3, program=("-c", START + program), HPCAI_RANKS_PER_NODE=per_node)
    assert code == 1, err
    return err


@command.needs_mpirun
@pytest.mark.slow
@pytest.mark.parametrize("per_node", ["3", "2"])
@pytest.mark.parametrize("name", HANGS)
def test_a_deadlock_is_named_without_the_advice_to_wait(name, per_node):
    program, expected = HANGS[name]
    report = report_of(program, per_node)
    assert expected in report
    assert "deadlock" in report
    assert "wait longer" not in report


@command.needs_mpirun
@pytest.mark.slow
@pytest.mark.parametrize("name", SLOW)
def test_a_slow_rank_is_no_deadlock(name):
    report = report_of(SLOW[name], "2")
    assert "for rank 2, which did not come" in report
    assert "deadlock" not in report
    assert "wait longer" in report

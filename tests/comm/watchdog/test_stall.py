"""The report of a missing rank, with real processes: it distinguishes slow ranks, frozen ranks and
ranks in another call.
"""

import os
import signal
import time
from pathlib import Path

import pytest

from tests.support.command import needs_mpirun, start, wait_for

pytestmark = [needs_mpirun, pytest.mark.slow]
LIMIT_S = 150
"""For a job that hangs: a rank that is late sleeps for longer, and jobs end within seconds where
the machine is not busy.
"""

PROGRAM = """
import os, signal, sys, time
import numpy as np
import hpcai
comm = hpcai.init()
pair = comm.split(comm.rank // 2)
open(sys.argv[1] + str(comm.rank), "w").write(str(os.getpid()))
comm.allreduce(np.ones(3))
def busy():
    time.sleep(1000)
{action}
comm.allreduce(np.ones(100_000))
"""

ALIVE = ["alive and at work", "program.py:10 busy", "answered, so it is alive", "--stall-timeout"]
CASES = {
    "asleep": ("if comm.rank == 1: busy()", "rank 1", ALIVE, ["frozen", "dead", "silent"]),
    "asleep, the lowest": (
        "if comm.rank == 0: busy()",
        "rank 0",
        ALIVE,
        ["frozen", "dead", "silent"],
    ),
    "stopped": (
        "if comm.rank == 1: os.kill(os.getpid(), signal.SIGSTOP)",
        "rank 1",
        ["rank 1: frozen", "(state T"],
        ["alive"],
    ),
    "elsewhere": (
        "if comm.rank == 1: pair.allgather(np.ones(6))",
        "rank 1",
        ["in allgather of float64[6] (call 1) of ranks 0, 1 at", "ranks 0, 2, 3: waiting"],
        ["frozen", "dead", "silent", "alive and at work"],
    ),
    "two of four": (
        "if comm.rank in (1, 2): busy()",
        "ranks 1, 2",
        ["ranks 1, 2: alive and at work", "ranks 0, 3: waiting", "program.py:10 busy"],
        ["frozen", "dead", "silent"],
    ),
    "in native code": (
        "if comm.rank == 1: import ctypes; ctypes.PyDLL(None).sleep(1000)",
        "rank 1",
        ["rank 1: silent", "may keep Python's lock"],
        ["frozen", "dead"],
    ),
}


def ended(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] == "Z"
    except OSError:
        return True


@pytest.mark.parametrize("shared", ["0", "1"])
@pytest.mark.parametrize("case", CASES)
def test_the_report_says_what_the_missing_ranks_do_and_the_job_ends(case, shared, tmp_path):
    action, late, words, others = CASES[case]
    (tmp_path / "program.py").write_text(PROGRAM.format(action=action))
    process = start(
        4,
        program=(str(tmp_path / "program.py"), str(tmp_path / "pid")),
        HPCAI_TIMEOUT_S="3",
        HPCAI_NODE=shared,
    )
    _, err = process.communicate(timeout=LIMIT_S)
    assert process.returncode != 0
    report = [line for line in err.splitlines() if "StallError" in line]
    assert 1 <= len(report) <= (2 if case == "elsewhere" else 1), err
    if (
        case == "elsewhere" and f"for {late}, which" not in report[0]
    ):  # each waits for the other: on a busy machine the other may say so
        assert (
            f"waited 3 s in allgather of float64[6] (call 1) at {tmp_path}/program.py:11 <module> "
            "for rank 0, which did" in report[0]
        )
        words = [
            "ranks 2, 3: waiting",
            "in allreduce of float64[100000] op sum (call 3) of ranks 0-3 at",
        ]
    else:
        assert (
            "waited 3 s in allreduce of float64[100000] op sum (call 3) at "
            f"{tmp_path}/program.py:12 <module>" in report[0]
        )
        assert f"for {late}, which did not come" in report[0], err
    for word in words:
        assert word in err, err
    for word in others:
        assert f": {word}" not in err, err
    warnings = [
        line
        for line in err.splitlines()
        if line.startswith("hpcai: ") and "kept others waiting" in line
    ]
    # there each of two waits for the other
    assert len(warnings) <= (2 if case == "elsewhere" else 1), err
    kept = f"{late} kept others waiting" in "".join(warnings)
    if case != "in native code":
        # who warns of it waits for an answer that never comes, and the job may end meanwhile
        assert kept or (
            case == "elsewhere" and "rank 0 kept others waiting" in "".join(warnings)
        ), err
    ranks = [int(file.read_text()) for file in tmp_path.glob("pid*")]
    wait_for(lambda: all(map(ended, ranks)))


LATE_IN_AN_EXCHANGE = """
import sys, time
import hpcai
comm = hpcai.init()
if comm.rank == int(sys.argv[1]):
    hpcai.comm.calls.objects._gather_rests = lambda *values: time.sleep(1000)
comm.allgather_object("value" * 100)
"""


@pytest.mark.parametrize("shared", ["0", "1"])
@pytest.mark.parametrize("late", [0, 1])
def test_a_rank_that_stops_within_an_exchange_of_objects_is_named(late, shared, tmp_path):
    (tmp_path / "program.py").write_text(LATE_IN_AN_EXCHANGE)
    process = start(
        3, program=(str(tmp_path / "program.py"), str(late)), HPCAI_TIMEOUT_S="3", HPCAI_NODE=shared
    )
    _, err = process.communicate(timeout=LIMIT_S)
    assert process.returncode != 0
    assert (
        f"waited 3 s in allgather_object (call 1) at {tmp_path}/program.py:7 <module> for rank "
        f"{late}, which did not come" in err
    )


ROOT = str(Path(__file__).parents[3])
TRANSFER = """
import os, signal, sys, time
import numpy as np
import pytest
import hpcai
from hpcai.comm.algorithms import table
from hpcai.comm.transport.shared_memory.node import DONE
sys.path.insert(0, {root!r})
from tests.support.comm.ways import made_up_trials
made_up_trials(pytest.MonkeyPatch(), connections=0.5)
comm = hpcai.init()
comm.allreduce(np.ones(1 << 16), algorithm="ring")
connections, build = comm.runner.links.connections, table.build
assert connections is not None
def first_half(*arguments, **named):
    schedule = build(*arguments, **named)
    return schedule._replace(steps=schedule.steps[: len(schedule.steps) // 2])
if comm.rank == 1:
    if not {agreeing}:
        table.build = first_half
        comm.runner.agree = lambda key, name: DONE
        comm.allreduce(np.ones(1 << 20), algorithm="ring")
    {strike}
comm.allreduce(np.ones(1 << 20), algorithm="ring")
print("not struck")
"""
STRIKES = {
    "killed": ("os.kill(os.getpid(), signal.SIGKILL)", [], ["StallError"]),
    "raises": (
        "raise ValueError('struck')",
        ["[rank 1] ValueError: struck"],
        ["StallError", "RankFailed"],
    ),
    "frozen": (
        "os.kill(os.getpid(), signal.SIGSTOP)",
        [
            "waited 3 s in allreduce of float64[1048576] op sum (call 2) at",
            "for rank 1, which did not come",
            "rank 1: frozen",
        ],
        ["RankFailed"],
    ),
}


@pytest.mark.parametrize("ranks, agreeing", [(2, True), (2, False), (3, False)])
@pytest.mark.parametrize("how", STRIKES)
def test_a_rank_struck_during_a_long_transfer_ends_the_job_with_one_report(
    how, ranks, agreeing, tmp_path
):
    """With connections to its neighbors: in the midst of an array, or while ranks agree on the
    call.
    """
    strike, words, others = STRIKES[how]
    (tmp_path / "program.py").write_text(
        TRANSFER.format(root=ROOT, strike=strike, agreeing=agreeing)
    )
    process = start(
        ranks,
        program=(str(tmp_path / "program.py"),),
        HPCAI_TIMEOUT_S="3",
        HPCAI_RANKS_PER_NODE="1",
    )
    out, err = process.communicate(timeout=LIMIT_S)
    assert process.returncode != 0
    assert "not struck" not in out
    assert all(word in err for word in words), err
    assert not any(word in err for word in others), err
    assert err.count("StallError") == (how == "frozen"), err


def test_a_neighbor_whose_connections_end_has_failed(tmp_path):
    (tmp_path / "program.py").write_text(
        TRANSFER.format(root=ROOT, strike="connections.close(); time.sleep(1000)", agreeing=False)
    )
    process = start(2, program=(str(tmp_path / "program.py"),), HPCAI_RANKS_PER_NODE="1")
    out, err = process.communicate(timeout=LIMIT_S)
    assert process.returncode != 0
    assert "not struck" not in out
    assert (
        "RankFailed: another rank failed while rank 0 waited in allreduce, on a connection to a "
        "neighbor" in err
    ), err


COMING = """
import sys, time, numpy as np, hpcai
comm = hpcai.init()
comm.set_timeout(30)
before = comm.waited_s
if comm.rank == 1:
    time.sleep(5)
comm.allreduce(np.ones(3))
sys.stdout.write(f"{comm.rank} {comm.waited_s - before}\\n")
comm.set_timeout(1)
if comm.rank == 0:
    time.sleep(3)  # as one that saves and evaluates alone; the others, whose program has ended, wait without a limit
"""


@pytest.mark.promise
@pytest.mark.parametrize("shared", ["0", "1"])
def test_a_rank_that_is_only_late_is_warned_of_once_and_waited_for(shared, tmp_path):
    (tmp_path / "program.py").write_text(COMING)
    process = start(
        3, program=(str(tmp_path / "program.py"),), HPCAI_NODE=shared, HPCAI_TIMEOUT_S="4"
    )
    out, err = process.communicate(timeout=LIMIT_S)
    assert process.returncode == 0, err
    assert err.count("kept others waiting") == 1, err
    assert "program.py:7 <module>" in err
    waited = {
        int(rank): float(seconds) for rank, seconds in (line.split() for line in out.splitlines())
    }
    assert waited[1] < 1
    assert all(4 < waited[rank] < 30 for rank in (0, 2))


SUSPENDED = """
import os, sys, time, numpy as np, hpcai
comm = hpcai.init()
folder = sys.argv[1]
open(f"{folder}/pid{comm.rank}", "w").write(str(os.getpid()))
while comm.rank == 1 and not os.path.exists(f"{folder}/go"):
    time.sleep(0.01)
comm.allreduce(np.ones(3))
waited = comm.allgather_object(comm.waited_s)
if comm.rank == 0:  # launchers mix the lines of ranks
    print(*waited)
"""


@pytest.mark.parametrize("shared", ["0", "1"])
def test_the_time_in_which_a_whole_job_is_suspended_is_no_waiting(shared, tmp_path):
    """As by `scontrol suspend` or Slurm's gang scheduling: it goes on as if nothing had been."""
    (tmp_path / "program.py").write_text(SUSPENDED)
    process = start(
        3,
        program=(str(tmp_path / "program.py"), str(tmp_path)),
        HPCAI_NODE=shared,
        HPCAI_TIMEOUT_S="6",
    )
    wait_for(lambda: sum(bool(file.read_text()) for file in tmp_path.glob("pid*")) == 3)
    time.sleep(1)  # in which ranks 0 and 2 come to wait
    ranks = [int(file.read_text()) for file in tmp_path.glob("pid*")]
    for how, pause_s in ((signal.SIGSTOP, 7), (signal.SIGCONT, 0.5)):
        for pid in ranks:
            os.kill(pid, how)
        time.sleep(pause_s)
    (tmp_path / "go").touch()
    out, err = process.communicate(timeout=LIMIT_S)
    assert process.returncode == 0, err
    assert all(float(waited_s) < 7 for waited_s in out.split())


STARTING = """
import os, signal
if (os.environ.get("PMI_RANK") or os.environ["OMPI_COMM_WORLD_RANK"]) == "1":
    os.kill(os.getpid(), signal.SIGSTOP)
import hpcai
from hpcai.comm.transport.mpi import deadlines
deadlines.MIN_START_TIMEOUT_S = 2.0
hpcai.init()
"""


def test_a_rank_that_does_not_come_to_the_start_ends_the_job():
    """Where the others wait within MPI, which lets no thread of Python run."""
    process = start(2, program=("-c", STARTING), HPCAI_TIMEOUT_S="1")
    _, err = process.communicate(timeout=LIMIT_S)
    assert process.returncode != 0
    assert "[rank 0] StallError: MPI did not start on all 2 ranks within 2 s" in err


@pytest.mark.promise
def test_training_that_stalls_says_so_once_and_ends_within_its_limit(tmp_path):
    """Not a second time while it tells the others that it ends."""
    program = tmp_path / "program.py"
    program.write_text(
        "import os, sys, time\nimport hpcai\nfrom hpcai.train import __main__, loop\n"
        "inner = loop.train_step\n"
        "def late(*arguments):\n"
        "    if hpcai.init().rank == 1: time.sleep(1000)\n"
        "    return inner(*arguments)\n"
        "loop.train_step = late\nsys.exit(__main__.main())\n"
    )
    process = start(
        2,
        "--stall-timeout",
        "4",
        "--steps",
        "5",
        "--run-dir",
        tmp_path / "run",
        program=(str(program),),
    )
    _, err = process.communicate(timeout=LIMIT_S)
    assert process.returncode != 0
    assert err.count("StallError") == 1, err
    assert "for rank 1, which did not come" in err
    assert "program.py:6 late" in err
    assert not any(name.startswith("HPCAI_TIMEOUT") for name in os.environ)

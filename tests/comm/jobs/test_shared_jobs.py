"""The start and the end of jobs that hpcai shares with other MPI programs, as real processes."""

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.support.command import (
    HAS_ULFM,
    MPIRUN,
    OPEN_MPI,
    end,
    environment,
    needs_mpirun,
    ulfm,
)
from tests.support.tied import tied

pytestmark = [needs_mpirun, pytest.mark.slow]

ROOT = Path(__file__).parents[3]
PRELUDE = """\
import os, signal, sys, time
import numpy as np
def say(*words): os.write(1, (" ".join(map(str, words)) + "\\n").encode())
"""
SHORT_START = (
    "from hpcai.comm.jobs import arrival; from hpcai.comm.transport.mpi import deadlines; deadlines.MIN_START_TIMEOUT_S, "
    "arrival.EARLY_WARNING_S = 6, 0.1\n"
)

SOLVER = """
from mpi4py import MPI
world, got = MPI.COMM_WORLD, np.zeros(1000)
request = world.Irecv(got, MPI.ANY_SOURCE, MPI.ANY_TAG)  # it would take any stray message
while not request.Test(): time.sleep(0.01)
say("solver got", got[0])
"""
"""A solver that never calls hpcai. It waits for one message of the learner."""

LEARNER = """
import hpcai
comm = hpcai.init(program="learner")
from mpi4py import MPI
total = comm.allreduce(np.ones(1000), out='new')
say("learner", comm.rank, comm.mpi.size, total[0], hpcai.init() is comm, [(name, [*ranks]) for name, ranks in hpcai.programs()])
for program in hpcai.programs():
    for rank in program.ranks if comm.rank == 0 and program.name != "learner" else ():
        MPI.COMM_WORLD.Send(total, rank)
"""


@pytest.fixture
def job(tmp_path):
    """A function that runs programs, given as name=(ranks, source), in one job; it returns the exit
    code, stdout and stderr.
    """

    def run(launcher=(), variables=None, **programs):
        command = []
        for name, (ranks, source) in programs.items():
            (tmp_path / f"{name}.py").write_text(PRELUDE + textwrap.dedent(source))
            command += [":", "-n", str(ranks), sys.executable, f"{name}.py"]
        how = {
            "env": environment(PYTHONPATH=str(ROOT), **variables or {}),
            "cwd": tmp_path,
        }
        pipes = {
            "stdin": subprocess.DEVNULL,
            "stdout": subprocess.PIPE,
            "stderr": subprocess.PIPE,
            "text": True,
        }
        process = subprocess.Popen(tied([MPIRUN, *launcher, *command[1:]]), **how, **pipes)
        try:
            out, err = process.communicate(timeout=100)
        except subprocess.TimeoutExpired:
            end(process)
            raise
        return process.returncode, out, err

    return run


def test_a_solver_that_never_calls_hpcai_shares_the_job(job):
    code, out, err = job(solver=(1, SOLVER), mine=(2, LEARNER), other=(1, SOLVER))
    assert (code, err) == (0, "")
    listed = "[('solver', [0]), ('learner', [1, 2]), ('other', [3])]"
    assert (
        sorted(out.splitlines())
        == [f"learner {rank} 2 2.0 True {listed}" for rank in (0, 1)] + ["solver got 2.0"] * 2
    )


@pytest.mark.skipif(OPEN_MPI, reason="its launcher tells every rank the programs' sizes")
@pytest.mark.parametrize("seeing", ["1", ""])
def test_ranks_on_other_nodes_than_the_launcher_learn_the_programs_from_other_ranks(job, seeing):
    """From a rank that sees the launcher, or else from all ranks."""
    hidden = f"""
        from hpcai.comm.launch import programs
        os.environ["MPI_LOCALNRANKS"] = "1"
        if os.environ["PMI_RANK"] != "{seeing}": programs._launcher_commands = lambda size: []
        import hpcai
        say(hpcai.init(program="same").allreduce(np.ones(1), out='new')[0], [len(program.ranks) for program in hpcai.programs()])
    """
    code, out, err = job(
        learner=(2, hidden), solver=(1, "from mpi4py import MPI" if seeing else hidden)
    )
    assert code == 0, err
    assert sorted(out.splitlines()) == ["1.0 [2, 1]"] * (not seeing) + ["2.0 [2, 1]"] * 2


def test_ranks_of_one_program_that_give_different_names_are_different_programs(job):
    source = """
        import hpcai
        from mpi4py import MPI
        comm = hpcai.init(program="ab"[MPI.COMM_WORLD.rank % 2])
        say(comm.allreduce(np.ones(1), out='new')[0], [(name, [*ranks]) for name, ranks in hpcai.programs()])
        try: hpcai.init(program="c")
        except hpcai.UsageError as error: assert "a process has one program" in str(error)
        else: sys.exit(3)
    """
    code, out, err = job(both=(3, source))
    assert code == 0, err
    assert sorted(out.splitlines()) == [
        f"{size} [('a', [0, 2]), ('b', [1])]" for size in (1.0, 2.0, 2.0)
    ]


@pytest.mark.skipif(OPEN_MPI and not HAS_ULFM, reason="Open MPI 4 makes groups by plain messages")
def test_a_pending_receive_of_the_program_takes_no_message_of_the_start(job):
    source = """
        from mpi4py import MPI
        import hpcai
        request = MPI.COMM_WORLD.Irecv(np.zeros(1000), MPI.ANY_SOURCE, MPI.ANY_TAG)
        say(hpcai.init(program="learner").allreduce(np.ones(1), out='new')[0], request.Test())
        request.Cancel(); request.Wait()
    """
    assert job(solver=(1, "from mpi4py import MPI"), learner=(2, source))[:2] == (
        0,
        "2.0 False\n" * 2,
    )


def test_a_command_runs_as_one_program_of_a_job(job, tmp_path):
    train = (
        "os.environ['HPCAI_PROGRAM'] = 'learner'; from hpcai.train.__main__ import main; "
        "sys.exit(main({!r}.split()))"
    )
    code, _, err = job(
        solver=(1, "from mpi4py import MPI"), learner=(2, train.format("--steps 2 --run-dir run"))
    )
    assert code == 0, err
    assert (tmp_path / "run/summary.json").exists()
    code, _, err = job(solver=(1, SOLVER), learner=(2, train.format("--steps many")))
    assert code != 0
    assert err.count("hpcai.train: error") == 1


def test_predict_and_serve_run_on_a_hosts_communicator_and_return_to_the_host(job, tmp_path):
    source = """
        from mpi4py import MPI
        team = MPI.COMM_WORLD.Split(int(MPI.COMM_WORLD.rank > 0))
        if MPI.COMM_WORLD.rank:
            import hpcai
            from hpcai.tools.predict.cli import main as predict
            from hpcai.tools.serve.cli import main as serve
            hpcai.init(team)
            hpcai.fit(steps=2, run_dir="run")
            say(predict("run --data digits --output out.csv".split(), team), serve(["nowhere"], team) > 0)
            assert signal.getsignal(signal.SIGTERM) != signal.SIG_IGN
        request = MPI.COMM_WORLD.Ibarrier()
        while not request.Test(): time.sleep(0.01)
    """
    code, out, err = job(host=(3, source))
    assert code == 0, err
    assert out.splitlines().count("0 True") == 2
    assert err.count("hpcai.serve: error") == 1
    assert (tmp_path / "out.csv").exists()


@pytest.mark.parametrize(
    "start, label",
    [
        ("hpcai.init(program='learner')", "[learner rank 0]"),
        ("from mpi4py import MPI; hpcai.init(MPI.COMM_SELF)", "[rank 1]"),
    ],
)
def test_an_error_of_the_only_learner_rank_ends_the_solver(job, start, label):
    code, _, err = job(solver=(1, SOLVER), learner=(1, f"import hpcai\n{start}\n1 / 0"))
    assert code != 0
    assert f"{label} ZeroDivisionError" in err


def test_an_error_that_all_learner_ranks_have_ends_the_solver(job):
    code, _, err = job(
        solver=(1, SOLVER),
        learner=(2, "import hpcai; hpcai.init(program='learner'); hpcai.fit(steps=-1)"),
    )
    assert code != 0
    assert "[learner rank 0] UsageError" in err


@pytest.mark.parametrize("victim", ["solver", "learner"])
def test_a_killed_rank_ends_the_other_program(job, victim):
    dies = "os.kill(os.getpid(), signal.SIGKILL)"
    solver = (
        "from mpi4py import MPI\n"
        "MPI.COMM_WORLD.recv()\n"
        f"{dies if victim == 'solver' else ''}\n"
        "time.sleep(1000)"
    )
    learner = f"""
        import hpcai
        comm = hpcai.init(program="learner")
        from mpi4py import MPI
        if comm.rank: MPI.COMM_WORLD.send(None, 0); {dies if victim == "learner" else "time.sleep(1000)"}
        comm.barrier()
    """
    assert job(solver=(1, solver), learner=(2, learner))[0] != 0


@ulfm
@pytest.mark.parametrize("victim", ["solver", "learner"])
def test_under_ulfm_the_program_that_stays_is_told_and_goes_on(job, victim):
    meeting = """
        from mpi4py import MPI
        world = MPI.COMM_WORLD
        world.sendrecv(None, 1 - world.rank) if world.rank < 2 else None
        if {!r} in sys.argv[0] and world.rank < 2: os.kill(os.getpid(), signal.SIGKILL)
        try: world.rank < 2 and world.recv(source=1 - world.rank)
        except MPI.Exception as error: time.sleep(1); say("told", error.Get_error_class() == MPI.ERR_PROC_FAILED)
    """
    meeting = textwrap.dedent(meeting).format(victim)
    learner = (
        f"import hpcai\nfrom mpi4py import MPI\ncomm = hpcai.init(program='learner')\n{meeting}"
    )
    # Open MPI's MPI_Finalize may hang after a failure.
    learner += "say('sum', comm.allreduce(np.ones(1), out='new')[0]); comm.barrier(); os._exit(0)"
    options = ["--with-ft", "ulfm", "--mca", "coll", "^han", "--mca", "btl", "^sm"]
    _, out, err = job(
        options,
        solver=(1, meeting + "os._exit(0)"),
        learner=(2 if victim == "solver" else 1, learner),
    )
    assert sorted(out.splitlines()) == ["sum 2.0"] * 2 * (victim == "solver") + ["told True"], err


@pytest.mark.parametrize(
    "call, words",
    [
        (
            "hpcai.init()",
            "The job has 2 programs (rank 0: learner; rank 1: solver); for this program's ranks "
            "alone call",
        ),
        (
            "hpcai.init(MPI.COMM_WORLD)",
            "hpcai.init(comm) waited 6 s for the 2 ranks of the communicator",
        ),
    ],
)
def test_ranks_that_never_call_hpcai_are_told_from_ranks_that_are_not_there(job, call, words):
    learner = f"from mpi4py import MPI; import hpcai\n{SHORT_START}{call}"
    code, _, err = job(variables={"HPCAI_TIMEOUT_S": "1"}, learner=(1, learner), solver=(1, SOLVER))
    assert code != 0
    assert (
        "They are there and have started MPI, but on some of them the program never called "
        "hpcai.init" in err
    )
    assert words in err
    assert "hpcai: rank 0 has waited" in err


def test_ranks_that_do_not_start_mpi_are_not_there(job):
    learner = f"import hpcai\n{SHORT_START}hpcai.init()"
    code, _, err = job(
        variables={"HPCAI_TIMEOUT_S": "1"}, learner=(1, learner), solver=(1, "time.sleep(1000)")
    )
    assert code != 0
    assert "Some ranks are not there" in err
    assert "never called" not in err


TEAM = """
from mpi4py import MPI
team = MPI.COMM_WORLD.Split(int(MPI.COMM_WORLD.rank > 0))
if MPI.COMM_WORLD.rank == 0: time.sleep(1000)
import hpcai
other, comm = hpcai.init(team.Dup()), hpcai.init(team)
comm.barrier()
"""
"""Ranks 1 and 2 have two communicators of hpcai, and rank 0 never calls it."""


@pytest.mark.parametrize("ending, node", [("sys.exit()", "1"), ("MPI.Finalize()", "0")])
def test_a_wait_for_a_rank_whose_program_has_ended_stops_long_before_the_timeout(job, ending, node):
    source = f"{TEAM}{ending} if comm.rank else comm.barrier()"
    code, _, err = job(variables={"HPCAI_NODE": node, "HPCAI_TIMEOUT_S": "1000"}, host=(3, source))
    assert code != 0
    assert "[rank 1] StallError: rank 0 waited" in err
    assert "has called MPI_Finalize or reached the end of its program" in err


def test_a_stall_asks_only_the_communicators_ranks_and_tells_its_communicators_apart(job):
    source = (
        f"{TEAM}other.limit_waits(1000); comm.limit_waits(2); (other if comm.rank else "
        "comm).barrier()"
    )
    code, _, err = job(variables={"HPCAI_NODE": "0"}, host=(3, source))
    assert code != 0
    assert "for rank 1, which did not come" in err
    assert "in the job they are ranks 1, 2" in err


def test_mpi_finalize_is_the_hosts(job):
    """The host starts MPI by its C library, as a program that embeds Python does, and uses it after
    hpcai's end.
    """
    source = f"""
        import atexit, ctypes, glob
        library = ctypes.CDLL(sorted(glob.glob("{MPIRUN.resolve().parents[1]}/lib/libmpi.so.[0-9][0-9]"))[0], ctypes.RTLD_GLOBAL)
        library.MPI_Init(None, None)
        def finalize():
            library.MPI_Finalized(ctypes.byref(ended := ctypes.c_int()))
            say("ended by hpcai:", ended.value, "by the host:", library.MPI_Finalize() == 0)
        atexit.register(finalize)
        import hpcai
        comm = hpcai.init({0 if OPEN_MPI else 0x44000000})  # MPI_COMM_WORLD in Fortran
        say(comm.iallreduce(np.ones(1)).wait()[0])
    """
    code, out, err = job(host=(2, source))
    notice = "hpcai: MPI runs without MPI_THREAD_MULTIPLE, so no collective overlaps other work\n"
    assert (code, err) == (0, notice)
    assert sorted(out.splitlines()) == ["2.0"] * 2 + ["ended by hpcai: 0 by the host: True"] * 2


def test_after_the_hosts_finalize_calls_are_refused(job):
    source = """
        from mpi4py import MPI
        import hpcai
        comm, _ = hpcai.init(MPI.COMM_WORLD), hpcai.init(MPI.COMM_SELF)
        def refused(call):
            try: call()
            except hpcai.HpcaiError as error: say(error)
        refused(hpcai.fit)
        comm.allreduce(np.ones(10), algorithm="ring")
        MPI.Finalize()
        refused(lambda: comm.allreduce(np.ones(1)))
        refused(lambda: hpcai.init(MPI.COMM_WORLD))
    """
    code, out, err = job(host=(2, source))
    assert (code, err) == (0, "")
    for words in (
        "with several communicators",
        "allreduce after MPI_Finalize",
        "MPI has ended in this process",
    ):
        assert out.count(words) == 2


def test_a_wait_of_the_whole_job_moves_the_programs_own_messages(job):
    source = """
        import hpcai
        comm = hpcai.init()
        from mpi4py import MPI
        x = np.ones(1 << 18)
        request = MPI.COMM_WORLD.Irecv(x, 1) if comm.rank == 0 else (time.sleep(0.2), MPI.COMM_WORLD.Ssend(2 * x, 0))
        comm.barrier()
        if comm.rank == 0: request.Wait(); say(x[-1])
    """
    assert job(host=(2, source))[:2] == (0, "2.0\n")


@pytest.mark.parametrize(
    "start",
    [
        "os.environ['HPCAI_PROGRAM'] = 'learner'",
        "hpcai.init(team)",
    ],
)
def test_pytorch_takes_the_programs_ranks(job, start):
    pytest.importorskip("torch")
    split = (
        "from mpi4py import MPI\nteam = MPI.COMM_WORLD.Split(MPI.COMM_WORLD.Get_attr(MPI.APPNUM))\n"
    )
    learner = f"""
        import hpcai, torch, torch.distributed as dist
        {start}
        import hpcai.torch
        dist.init_process_group("hpcai")
        dist.all_reduce(x := torch.ones(1), group=dist.new_group([0, 1]))
        say(dist.get_rank(), *(os.environ[name] for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK")), x.item())
    """
    code, out, err = job(solver=(1, split), learner=(2, split + textwrap.dedent(learner)))
    assert code == 0, err
    assert sorted(out.splitlines()) == ["0 0 2 0 2.0", "1 1 2 1 2.0"]


def test_pytorch_variables_are_the_programs_before_a_group_is_made(job):
    pytest.importorskip("torch")
    split = (
        "from mpi4py import MPI\nteam = MPI.COMM_WORLD.Split(MPI.COMM_WORLD.Get_attr(MPI.APPNUM))\n"
    )
    learner = """
        import hpcai, hpcai.torch, hpcai.torch.horovod as hvd
        comm = hpcai.init(team)
        hvd.init(comm=team.Split(team.rank))
        sizes = [hvd.size()]
        hvd.shutdown()
        hvd.init()
        say(*(os.environ[name] for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "ACCELERATE_USE_CPU")), *sizes, hvd.size())
    """
    code, out, err = job(solver=(1, split), learner=(2, split + textwrap.dedent(learner)))
    assert code == 0, err
    assert sorted(out.splitlines()) == ["0 2 0 true 1 2", "1 2 1 true 1 2"]


def test_a_rank_that_gives_no_communicator_ends_the_job(job):
    code, _, err = job(host=(2, "from mpi4py import MPI\nimport hpcai\nworld = MPI.COMM_WORLD\n"
                               "hpcai.init(world.Split(MPI.UNDEFINED if world.rank else 0))\nworld.Barrier()\n"))  # fmt: skip
    assert code != 0
    assert "got MPI_COMM_NULL" in err

"""Under `python -m hpcai.torch`, a program that spawns observes what it observes under python."""

import gzip
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import command

pytest.importorskip("torch")
pytestmark = [command.needs_mpirun, pytest.mark.slow]

SPAWNING = Path(__file__).parent / "programs" / "spawning.py"
VARIABLES = {"GLOO_SOCKET_IFNAME": "lo", "REMOVED": "by the parent"}

WORKER = {
    "arguments are the parent's": True,
    "random numbers differ": [True, True, True],
    "batch": 32,
    "globals": ["__mp_main__", 1, 1, False],
    "torch": ["torch.float32", True, False],
    "logging": [0, 30, 1],
    "variables": [None, None],
    "folder": True,
    "argv": ["added"],
    "name": "SpawnProcess",
}
UNDER_PYTHON = {
    "fold 0": [[0, WORKER], [1, WORKER]],
    "fold 1": [[0, WORKER], [1, WORKER]],
    "parent": [
        # the first numbers of the seed 0
        pytest.approx([0.9700530018, 0.5488135039, 0.8444218515]),
        {"batch": 64},
        ["parent"],
        ["parent"],
        "torch.float64",
        None,
    ],
    "shared": [[1, 2], 2, [[0, 0], [1, 1]], "sent"],
    "results": [True, True],
    "late": [f"late {kind} {rank}" for kind in ("exit", "task", "thread") for rank in range(2)],
    "logs": ["loss 0", "loss 1"],
    "replies": [20, 20, 30, 30],
    "ends": {
        "return": None,
        "exit()": None,
        "exit(3)": [1, 3, "process 1 terminated with exit code 3"],
        "exit(text)": [1, 1, "process 1 terminated with exit code 1"],
        "_exit(0)": None,
        "_exit(4)": [1, 4, "process 1 terminated with exit code 4"],
        "exception": [1, "ZeroDivisionError: division by zero"],
    },
    "failure": True,
    "fork, join=True": [[3, 1], [3, 1]],
    "fork, join=False": [[3, 1], [3, 1]],
}


def run(ranks, *arguments, **more):
    return command.run(ranks, *arguments, program=("-m", "hpcai.torch"), **VARIABLES, **more)


def run_source(ranks, source, tmp_path, **more):
    script = tmp_path / "train.py"
    script.write_text(
        "import os, sys, time, torch, torch.distributed as dist, torch.multiprocessing as mp\n"
        + source
    )
    return run(ranks, script, **more)


def test_parent_and_workers_observe_what_they_do_under_python(tmp_path):
    # the job starts many processes that import PyTorch
    code, out, err = run(2, SPAWNING, tmp_path, limit=900, PYTHONPATH="")
    assert code == 3, err
    assert (tmp_path / "result").read_text() == "accuracy 0.9"
    assert [
        gzip.decompress(path.read_bytes()) for path in sorted(tmp_path.glob("*/compressed*"))
    ] == [b"loss 0", b"loss 1"]
    assert re.findall(r"exit function after (\d+)", err) == [str(len(UNDER_PYTHON))]
    # once: there is one parent
    assert json.loads(out) == {"seen": UNDER_PYTHON, "carriers": ["ProcessGroupHpcai"]}
    assert "a reason" in err
    assert "rank 0 starts the program's processes, and they use Gloo" in err


def test_the_table_is_what_python_gives(tmp_path):
    line = [sys.executable, SPAWNING, tmp_path]
    variables = command.environment(**VARIABLES, PYTHONPATH="")  # its exit closes the logs
    done = subprocess.run(line, env=variables, capture_output=True, text=True, timeout=600)
    assert done.returncode == 3, done.stderr
    assert json.loads(done.stdout)["seen"] == UNDER_PYTHON


ACROSS_NODES = """
from hpcai.errors import UsageError

def report(rank, results):
    results[rank] = 1

def work(rank, number, model):
    dist.init_process_group("gloo", "tcp://localhost:1", rank=rank, world_size=2)
    x = model.bias.data.fill_(number)
    dist.all_reduce(x)
    assert x == 2 * number and type(dist.group.WORLD).__name__ == "ProcessGroupHpcai"

if __name__ == "__main__":
    for _ in range(2):
        mp.spawn(work, (os.getpid(), model := torch.nn.Linear(1, 1)), 2)
        assert os.environ["RANK"] != "0" or model.bias == 2 * os.getpid()
    try:
        mp.spawn(report, (torch.zeros(2),), 2)
    except mp.ProcessRaisedException as error:
        print(str(error).rpartition("UsageError: ")[2].split(",")[0])
    shared = [torch.zeros(1).share_memory_(), mp.Queue()]
    refused = [{"args": ({"nested": [each]},)} for each in shared] + [{"join": False}]
    for options in refused if os.environ["RANK"] == "0" else ():
        try:
            mp.spawn(work, nprocs=2, **options)
        except UsageError as error:
            print(str(error).split(",")[0])
    dist.init_process_group("gloo")  # the other rank goes on with the program, and skips the spawns that it has served
    dist.all_reduce(x := torch.ones(1))
    assert x == 2
"""


def test_across_nodes_arguments_are_copies_and_shared_objects_are_refused(tmp_path):
    code, out, err = run_source(2, ACROSS_NODES, tmp_path, HPCAI_RANKS_PER_NODE="1")
    assert code == 0, err
    assert out.splitlines() == [
        "the program gives its spawned processes a tensor that they change",
        "the program gives its spawned processes a tensor in shared memory",
        "the program gives its spawned processes a Queue of multiprocessing",
        "expected processes that ranks on several nodes can replace",
    ]


def test_another_number_of_processes_is_one_line_unless_they_are_helpers(tmp_path):
    source = """mp.start_processes(lambda _: os.write(1, b'helper'), start_method='fork')
try:
    mp.spawn(print, nprocs=0)
except Exception as error:
    print(error, file=sys.stderr)
mp.spawn(print, nprocs=4)"""
    code, out, err = run_source(2, source, tmp_path)
    assert (code, out) == (2, "helperhelper")
    assert "starts 1 process of its own" in err
    assert re.search("spawns 0 processes, .* If it counts GPUs, start with .* --cuda-as-cpu ", err)
    assert err.splitlines()[-1].startswith(
        "UsageError: the program spawns 4 processes, but MPI started 2 ranks"
    )


STUCK = """
from hpcai.torch.launcher import spawn
spawn.WORKERS_GRACE_S = 0.5

def work(rank):
    time.sleep(1000) if rank == 0 else 1 / 0

if __name__ == "__main__":
    mp.spawn(work, nprocs=2)
"""


def test_a_failed_worker_ends_the_job_if_the_others_go_on(tmp_path):
    code, _, err = run_source(2, STUCK, tmp_path, HPCAI_RANKS_PER_NODE="1")
    assert code == 1
    assert "Process 1 terminated with the following error" in err
    assert "ZeroDivisionError" in err


TIMING_OUT = """
import datetime

def work(rank):
    dist.init_process_group("gloo")
    dist.group.WORLD.set_timeout(datetime.timedelta(seconds=0.5))
    time.sleep(1000) if rank == 0 else dist.all_reduce(torch.ones(1))

if __name__ == "__main__":
    try:
        mp.spawn(work, nprocs=2)
    finally:
        print("the parent's code on rank", os.environ["RANK"])
"""


def test_a_timeout_ends_the_job_and_no_waiting_rank_runs_the_parents_code(tmp_path):
    code, out, err = run_source(2, TIMING_OUT, tmp_path)
    assert (code, out) == (1, ""), err
    assert "Process 1 terminated with the following error" in err
    assert "The ranks cannot go on" in err


ENCRYPTED = """
for trial in (1, 2):  # the first leaves a message and a receive behind
    dist.init_process_group("gloo")
    x = torch.tensor([trial])
    if dist.get_rank() == 0:
        dist.isend(x, 1, tag=1)
        receive = dist.irecv(reply := torch.tensor([0]), 1, tag=2)
        if trial == 2:
            receive.wait()
            print(reply.item())
    elif trial == 2:
        dist.recv(x, 0, tag=1)
        dist.send(10 * x, 0, tag=2)
    dist.barrier()
    dist.destroy_process_group()
mp.start_processes(print, nprocs=2, start_method="fork")
"""


def test_a_job_that_encrypts_keeps_groups_apart_and_refuses_real_processes(tmp_path):
    pytest.importorskip("cryptography")
    code, out, err = run_source(
        2, ENCRYPTED, tmp_path, HPCAI_ENCRYPT="1", XDG_CONFIG_HOME=str(tmp_path)
    )
    assert (code, out) == (2, "20\n"), err
    assert "Gloo in the processes that the program starts" in err

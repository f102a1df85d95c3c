"""How programs of PyTorch start over MPI, and how they end: each mistake is a clear error, and
nothing hangs.
"""

import importlib.metadata
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from hpcai.comm import threads
from hpcai.errors import LaunchError, UsageError
from tests.support import command
from tests.support.comm.two_hosts import across, lacks_namespaces
from tests.support.command import needs_mpirun

torch = pytest.importorskip("torch")
pytestmark = needs_mpirun

from hpcai.torch.backend import start, tensors  # noqa: E402

BEGIN = """
import os, sys, torch, torch.distributed as dist
import hpcai.torch
"""
START = BEGIN + 'dist.init_process_group("hpcai")\nrank, x = dist.get_rank(), torch.ones(5)\n'


def run(ranks, program, **more):
    return command.run(ranks, program=("-c", program), **{"HPCAI_TIMEOUT_S": "8"} | more)


def test_nothing_has_to_be_set():
    program = (
        START
        + 'print(sorted((n, os.environ[n]) for n in os.environ if n in ("RANK", "WORLD_SIZE", "LOCAL_RANK")))\n'
    )
    program += (
        "dist.destroy_process_group()\n"
        "dist.init_process_group('hpcai')\n"
        "dist.all_reduce(x)\n"
        "assert x.sum() == 10\n"
    )
    code, out, err = run(2, program, PYTHONPATH="")
    assert (code, err) == (0, "")
    for rank in ("0", "1"):
        assert str([("LOCAL_RANK", rank), ("RANK", rank), ("WORLD_SIZE", "2")]) in out


def test_one_process_without_a_launcher():
    program = START + "dist.all_reduce(x)\nprint(x.sum().item(), dist.get_world_size())"
    done = subprocess.run(
        [sys.executable, "-c", program],
        env=command.environment(),
        capture_output=True,
        text=True,
        timeout=150,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "5.0 1\n", "")


WRONG = {
    "other shapes": (
        "dist.all_reduce(torch.ones(5 + rank))",
        "ranks disagree in a collective",
        "float32[6]",
    ),
    "other calls": (
        "dist.barrier() if rank else dist.broadcast(x, 0)",
        "ranks disagree in a collective",
        "barrier",
    ),
    "a rank that does not come": (
        "dist.all_reduce(x) if rank == 0 else __import__('time').sleep(1000)",
        "for rank 1",
        "did not come",
    ),
    "a rank that ends early": (
        "dist.all_reduce(x) if rank == 0 else sys.exit()",
        "ranks disagree",
        "rank 1: left (its program ended)",
    ),
    "a rank that dies": ("dist.all_reduce(x) if rank == 0 else os._exit(3)", "", ""),
    "an error on one rank": (
        "dist.all_reduce(x) if rank == 0 else 1 / 0",
        "[rank 1]",
        "ZeroDivisionError",
    ),
    "a message of another length": (
        "dist.send(x, 1) if rank == 0 else dist.recv(torch.ones(3), 0)",
        "receives 12 bytes",
        "a longer message came",
    ),
}


@pytest.mark.parametrize("mistake", WRONG)
def test_mistakes_in_calls_end_the_job_with_an_error(mistake):
    call, *phrases = WRONG[mistake]
    code, _, err = run(2, START + call)
    assert code != 0
    assert all(text in err for text in phrases), err


PLACES = {
    "RANK differs": (
        {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"},
        "for MPI it is rank 1 of 2",
    ),
    "no MASTER_ADDR": ({"RANK": "2", "WORLD_SIZE": "3"}, "rank 2 of 3"),
}


@pytest.mark.parametrize("case", PLACES)
def test_ranks_that_contradict_mpi_are_refused(case):
    variables, phrases = PLACES[case]
    code, _, err = run(2, START, **variables)
    assert code != 0
    assert phrases in err, err


@pytest.mark.parametrize(
    "ranks, variables, phrase",
    [
        (2, *PLACES["RANK differs"]),
        (2, *PLACES["no MASTER_ADDR"]),
        (1, PLACES["RANK differs"][0], "mpirun -n 2"),
    ],
    ids=[*PLACES, "alone"],
)
def test_the_rendezvous_refuses_variables_that_contradict_mpi(
    ranks, variables, phrase, monkeypatch
):
    monkeypatch.setattr(start, "all_ranks", lambda: SimpleNamespace(rank=ranks - 1, size=ranks))
    monkeypatch.setattr(start, "launch", lambda: SimpleNamespace(name="mpirun"))
    monkeypatch.setattr(start.os, "environ", dict(variables))
    with pytest.raises(LaunchError, match=phrase):
        next(torch.distributed.rendezvous("env://"))


def test_torchrun_without_mpirun_is_refused(tmp_path):
    program = tmp_path / "program.py"
    program.write_text(START)
    torchrun = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--nproc-per-node=2",
        str(program),
    ]
    done = subprocess.run(
        torchrun, env=command.environment(), capture_output=True, text=True, timeout=200
    )
    assert done.returncode != 0
    assert "mpirun -n RANKS" in done.stderr


def test_tensors_of_gpus_are_refused_by_name():
    with pytest.raises(UsageError, match=r'got a tensor on meta.*new_group\(backend="nccl"\)'):
        tensors.require_cpu(torch.empty(3, device="meta"))


def test_a_tensor_of_horovods_names_for_which_a_rank_does_not_come_is_named():
    program = """
import time, torch, hpcai.torch.horovod as hvd
hvd.init()
hvd.allreduce(torch.ones(3), name="gradient") if hvd.rank() == 0 else time.sleep(1000)
"""
    times = {"HOROVOD_STALL_CHECK_TIME_SECONDS": "1", "HOROVOD_STALL_SHUTDOWN_TIME_SECONDS": "4"}
    code, _, err = run(2, program, **times)
    assert code != 0
    assert "'allreduce.gradient' has waited for" in err, err
    assert "rank 1 did not ask for it" in err
    assert "in need of 'allreduce.gradient'" in err


def test_an_error_of_some_ranks_is_shown_and_not_the_mismatch_that_follows():
    program = """
import torch, hpcai.torch.horovod as hvd
hvd.init()
some = hvd.add_process_set([1, 2])
if hvd.rank():
    hvd.allreduce(torch.ones(hvd.rank()), name="loss", process_set=some)
hvd.barrier()
"""
    code, _, err = run(3, program, HPCAI_RANKS_PER_NODE="2")
    assert code != 0
    assert "ranks ask for different things by the name 'allreduce.loss'" in err, err


def test_ranks_may_be_numbered_in_any_order_but_each_once():
    assert threads.run(2, lambda comm: start.has_mpi_order(comm.rank, comm)) == [True, True]
    assert threads.run(2, lambda comm: start.has_mpi_order(1 - comm.rank, comm)) == [False, False]
    with pytest.raises(LaunchError, match=r"is rank 0 of 2, but for MPI it is rank 1 of 2"):
        threads.run(2, lambda comm: start.has_mpi_order(0, comm))


def test_rank_0_raises_its_limit_of_open_files_for_the_store_or_refuses(monkeypatch):
    limits = [(1024, 20_000)]
    monkeypatch.setattr(start.resource, "getrlimit", lambda kind: limits[-1])
    monkeypatch.setattr(start.resource, "setrlimit", lambda kind, limit: limits.append(limit))
    monkeypatch.setattr(start.os, "listdir", lambda folder: ["open"] * 92)
    start._allow_connections(16)
    assert len(limits) == 1
    start._allow_connections(2048)
    assert 92 + 2048 + 256 < limits[-1][0] < 20_000
    start._allow_connections(19_900)
    assert limits[-1] == (20_000, 20_000)
    with pytest.raises(LaunchError, match=r"at least 20,001 open files on rank 0, .* got 20,000"):
        start._allow_connections(19_901)


def test_an_estimated_local_size_is_corrected_once(monkeypatch):
    monkeypatch.setattr(start, "_exported", [(1, 4)])
    monkeypatch.setattr(start, "launch", lambda: SimpleNamespace(local_rank=1, local_size=3))
    monkeypatch.setattr(start.os, "environ", {})
    start._correct_local_variables()
    assert start.os.environ == {"LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "3", "LOCAL_SIZE": "3"}
    start.os.environ["LOCAL_RANK"] = "the program's"
    start._correct_local_variables()
    assert start.os.environ["LOCAL_RANK"] == "the program's"


def test_a_local_size_of_the_users_own_stays(monkeypatch):
    monkeypatch.setattr(start.os, "environ", {"LOCAL_SIZE": "128x128"})
    start.set_rank_variables(0, 2, 0, 2)
    assert start.os.environ["LOCAL_SIZE"] == "128x128"


def test_pytorchs_entry_points_lead_to_the_backend():
    found = importlib.metadata.entry_points(group="torch.distributed.backends")
    assert found["hpcai"].load() is found["ccl"].load() is start.register


def test_calls_of_hpcai_follow_those_of_pytorch_on_two_nodes(tmp_path):
    program = Path(__file__).parent / "programs" / "beside_hpcai.py"
    code, out, err = command.run(2, program=(program, tmp_path), HPCAI_RANKS_PER_NODE="1")
    assert (code, out.count("fine")) == (0, 2), err


LISTENING = """
import socket
from pathlib import Path
rank = int(os.environ["RANK"])

def listening():
    own = {os.path.realpath(handle).rpartition("/")[2] for handle in Path("/proc/self/fd").iterdir()}
    rows = [x.split() for file in Path("/proc/net").glob("tcp*") for x in file.read_text().splitlines()]
    return {row[1].split(":")[0] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in own and row[1] not in before}

def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return world.broadcast_object(listener.getsockname()[1])

world = hpcai.init()
before = {x.split()[1] for file in Path("/proc/net").glob("tcp*") for x in file.read_text().splitlines()}
for method in ("mpi", "tcp", "env"):
    if method == "env":
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port()))
    url = f"tcp://localhost:{free_port()}" if method == "tcp" else None
    dist.init_process_group("hpcai", url, rank=rank, world_size=2)
    assert listening() == (set() if rank else {"0100007F"}), method
    dist.destroy_process_group()
"""


def test_a_store_on_one_node_listens_only_on_loopback():
    code, _, err = run(2, BEGIN + LISTENING, HPCAI_TIMEOUT_S="60")
    assert code == 0, err


MEETINGS = """
assert os.environ["WORLD_SIZE"] == "2"

def meet(**arguments):
    dist.init_process_group("hpcai", **arguments)
    store = dist.group.WORLD.get_group_store()
    store.add("ranks", 1)
    dist.barrier()
    assert store.add("ranks", 0) == 2
    dist.barrier()
    dist.destroy_process_group()

meet()
meet(rank=int(os.environ["RANK"]), world_size=2)
os.environ["MASTER_PORT"] = "29500"
meet()
os.environ["MASTER_ADDR"] = "localhost"
meet()
del os.environ["MASTER_ADDR"]
meet()
print("fine")
"""


def test_master_addr_needs_no_rank_and_no_port():
    code, out, err = run(2, BEGIN + MEETINGS, MASTER_ADDR="127.0.0.1", HPCAI_RANKS_PER_NODE="1")
    assert (code, out.count("fine")) == (0, 2), err


@pytest.mark.promise
def test_ranks_meet_across_network_namespaces(tmp_path):
    if why := lacks_namespaces():
        pytest.skip(why)
    version = subprocess.check_output([command.MPIRUN, "--version"], text=True)
    mpi = "openmpi" if "Open MPI" in version else "intel" if "Intel" in version else "mpich"
    program = tmp_path / "program.py"
    program.write_text(BEGIN + MEETINGS)
    assert across(1, program, MPI=mpi).count("fine") == 2

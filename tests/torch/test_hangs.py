"""A PyTorch program that hangs gets a report, which claims no more than hpcai knows."""

import pytest

from tests.support import command

pytest.importorskip("torch")
pytestmark = command.needs_mpirun

START = """import os, time, torch, torch.distributed as dist
rank = int(os.environ["RANK"])
"""
GROUP = 'dist.init_process_group("gloo")\n'
CYCLE = "rank 0 waits for rank 1, rank 1 waits for rank 0"

KNOWN = "This is a deadlock"
SUSPECTED = "hpcai suspects a deadlock"

# Rank 0 waits for a message, and rank 1 has an all-reduce in flight. Its own line is the 10th.
IN_FLIGHT = (
    GROUP
    + """x = torch.randn(300, 300, requires_grad=True)
loss, tokens, works = (x @ x @ x).sum(), torch.ones(1), []
start = lambda *_: works.append(dist.all_reduce(tokens, async_op=True))
dist.barrier()
rank or dist.recv(tokens, 1)
start()
"""
)
LONG_BACKWARD = "while True: loss.backward(retain_graph=True)"
AT_WORK = "rank 1: alive and at work at "

HANGS = {
    "long backward pass": (IN_FLIGHT + LONG_BACKWARD, ["in a receive from rank 1", AT_WORK]),
    "backward pass after a hook's future": (
        IN_FLIGHT + "with x.register_hook(lambda _: works[0].get_future() and None):\n"
        "    loss.backward(retain_graph=True)\n" + LONG_BACKWARD,
        [AT_WORK],
    ),
    "work in torch.distributed": (
        IN_FLIGHT + "while True: dist.get_process_group_ranks(dist.group.WORLD)",
        [AT_WORK],
    ),
    "wait for the handle": (IN_FLIGHT + "works[0].wait()", ["at hang.py:10", KNOWN, CYCLE]),
    "wait for the future": (
        IN_FLIGHT + "works[0].get_future().wait()",
        ["rank 1: waiting", SUSPECTED],
    ),
    "the lowest rank computes": (
        IN_FLIGHT.replace("rank or dist.recv(tokens, 1)", "rank and dist.recv(tokens, 0)")
        + LONG_BACKWARD,
        ["rank 0: alive and at work at "],
    ),
    "wait with a limit": (
        IN_FLIGHT + "works[0].wait(dist.default_pg_timeout)",
        ["at hang.py:10", SUSPECTED, CYCLE],
    ),
    "DDP's backward pass": (
        GROUP + "model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))\n"
        "loss = model(torch.ones(3)).sum()\nloss.backward() if rank else dist.recv(loss, 1)",
        ["at hang.py:6", SUSPECTED, CYCLE],
    ),
    "one makes a group": (
        GROUP + "model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))\n"
        "rank or dist.new_group()\nmodel(torch.ones(3)).sum().backward()",
        ["in new_group at hang.py:5", "of ranks 0, 1 at hang.py:6", SUSPECTED, CYCLE],
    ),
    "different groups": (
        GROUP + "rank or dist.new_group([0])\ndist.new_group()",
        ["in new_group at hang.py:5", KNOWN, CYCLE],
    ),
    "late member": (
        GROUP + "time.sleep(999 * rank)\ndist.new_group()",
        ["in new_group at hang.py:5", "rank 1: alive and at work at hang.py:4"],
    ),
    "library asks mpi4py": (
        "from mpi4py import MPI\nrank or MPI.COMM_WORLD.allgather(0)\n" + GROUP,
        ["rank 0: waiting in mpi4py's allgather at hang.py:4", SUSPECTED, "--mpi-world self"],
    ),
    "own store": (
        "time.sleep(999 * rank)\nurl = 'tcp://127.0.0.1:' + os.environ['MASTER_PORT']\n"
        "dist.init_process_group('gloo', url, rank=rank, world_size=2)",
        ["in PyTorch's init_process_group at hang.py:5", "in MainThread: hang.py:3"],
    ),
}


@pytest.mark.parametrize(
    "name, per_node",
    [
        ("one makes a group", "2"),
        ("long backward pass", "2"),
        *((name, "1") for name in HANGS),
    ],
)
def test_a_warning_names_the_ranks_and_their_calls(monkeypatch, tmp_path, name, per_node):
    program, phrases = HANGS[name]
    monkeypatch.chdir(tmp_path)
    (tmp_path / "hang.py").write_text(START + program)
    log = tmp_path / "log"
    variables = {"HPCAI_TIMEOUT_S": "80", "HPCAI_RANKS_PER_NODE": per_node}
    job = command.start(2, "hang.py", program=("-m", "hpcai.torch"), errors=log, **variables)
    try:
        command.wait_for(lambda: phrases[-1] in log.read_text() or job.poll() is not None)
    finally:
        command.end(job)
        print(report := log.read_text())
    assert [phrase for phrase in phrases if phrase not in report] == []
    assert ("deadlock" in report) == (KNOWN in phrases or SUSPECTED in phrases)
    assert "StallError" not in report

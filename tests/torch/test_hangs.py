"""A PyTorch program that hangs at its start, or while it makes a group, gets a report."""

import pytest

from tests.support import command

pytest.importorskip("torch")
pytestmark = command.needs_mpirun

START = """import os, time, torch, torch.distributed as dist
rank = int(os.environ["RANK"])
"""
GROUP = 'dist.init_process_group("gloo")\n'
CYCLE = "rank 0 waits for rank 1, rank 1 waits for rank 0"

HANGS = {
    "one makes a group": (
        GROUP + "model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))\n"
        "rank or dist.new_group()\nmodel(torch.ones(3)).sum().backward()",
        ["in new_group at hang.py:5", "of ranks 0, 1 at hang.py:6", "deadlock", CYCLE],
    ),
    "different groups": (
        GROUP + "rank or dist.new_group([0])\ndist.new_group()",
        ["in new_group at hang.py:5", "deadlock", CYCLE],
    ),
    "late member": (
        GROUP + "time.sleep(999 * rank)\ndist.new_group()",
        ["in new_group at hang.py:5", "rank 1: alive and at work at hang.py:4"],
    ),
    "library asks mpi4py": (
        "from mpi4py import MPI\nrank or MPI.COMM_WORLD.allgather(0)\n" + GROUP,
        ["rank 0: waiting in mpi4py's allgather at hang.py:4", "deadlock", "--mpi-world self"],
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
        pytest.param("one makes a group", "2", marks=pytest.mark.promise),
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
    assert ("deadlock" in report) == ("deadlock" in phrases)
    assert "StallError" not in report

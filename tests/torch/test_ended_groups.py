"""A long job leaks nothing: ended groups are freed, unless they hold messages."""

import collections
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support import command

torch = pytest.importorskip("torch")

from hpcai.torch.backend import ended_groups  # noqa: E402

LONG_JOB = Path(__file__).with_name("programs") / "long_job.py"


def test_only_a_communicator_with_unreceived_messages_stays(monkeypatch):
    monkeypatch.setattr(ended_groups, "_kept", collections.deque())
    monkeypatch.setattr(ended_groups, "MAX_KEPT", 2)
    freed = []
    for name in ("oldest", "received", "unreceived"):
        transport = SimpleNamespace(
            ranks=[0, 1], route=None, dropping=None, free=lambda name=name: freed.append(name)
        )
        ended_groups.add(name, transport, balance=1)
    assert freed == ["oldest"]

    of_other_rank = collections.Counter({("received", (0, 1)): -1, ("unreceived", (0, 1)): 0})
    ended_groups.free_empty(
        SimpleNamespace(allreduce_object=lambda own, combine: combine(of_other_rank, own))
    )
    assert freed == ["oldest", "received"]


@pytest.mark.mpi
def test_a_destroyed_group_refuses_calls(world):
    group = torch.distributed.new_group()
    torch.distributed.destroy_process_group(group)
    with pytest.raises(RuntimeError, match="destroy_process_group has ended"):
        group.allreduce([torch.ones(1)])


@command.needs_mpirun
@pytest.mark.timeout(1500)
@pytest.mark.parametrize("ranks_per_node", ["2", "1"])
@pytest.mark.parametrize("calls, groups", [(1000, 80), (1_000_000, 3000)])
def test_calls_and_destroyed_groups_leave_nothing(calls, groups, ranks_per_node):
    arguments = str(calls), str(groups)
    code, out, err = command.run(
        2, *arguments, program=[LONG_JOB], limit=1200, HPCAI_RANKS_PER_NODE=ranks_per_node
    )
    assert code == 0, err
    memory_mb, files, mappings, threads, keys = map(float, out.split())
    assert memory_mb < 20
    assert (files, mappings, keys) == (0, 0, 0)
    assert threads <= 2

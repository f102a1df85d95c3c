"""Ended groups' communicators are freed, unless they hold messages."""

import collections
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

from hpcai.torch.backend import ended_groups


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

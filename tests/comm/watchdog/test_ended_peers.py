"""Only the wait for a rank whose program has ended gets a short timeout."""

from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

from hpcai.torch.backend import ended_peers


class WaitingCommunicator:
    def __init__(self):
        self.transport = SimpleNamespace(timeout_s=600.0, ranks=[0, 1])
        self.waiting_since = 1.0

    def limit_waits(self, seconds):
        self.transport.timeout_s = seconds


def test_later_waits_have_their_own_timeout(monkeypatch):
    comm = WaitingCommunicator()
    call = SimpleNamespace(comm=comm, transport=comm.transport, peer=1)
    monkeypatch.setattr(ended_peers, "_long_waits", lambda watcher: [call])
    monkeypatch.setattr(ended_peers, "_has_ended", lambda answer: True)
    for _ in range(2):
        ended_peers._end_hopeless_waits(SimpleNamespace(ask=dict.fromkeys))
        ended_peers._restore_timeouts()
        assert comm.transport.timeout_s == ended_peers.ASK_AFTER_S

    comm.waiting_since = 0.0
    ended_peers._restore_timeouts()
    assert comm.transport.timeout_s == 600.0

    comm.limit_waits(5.0)
    ended_peers._restore_timeouts()
    assert comm.transport.timeout_s == 5.0


def test_a_subgroup_asks_for_ranks_by_their_numbers_in_the_job(monkeypatch):
    def asked(ranks, position, text, peer=None):
        transport = SimpleNamespace(ranks=ranks, rank=position)
        return ended_peers._rank_to_ask(
            SimpleNamespace(comm=object(), transport=transport, text=text, peer=peer)
        )

    monkeypatch.setattr(ended_peers.job, "default", lambda: None)
    for text in ("a send", "a receive"):
        assert [asked([5, 3, 7], 1, text, peer) for peer in (0, 2, None)] == [5, 7, None]
        assert [asked([5, 3], position, text) for position in (0, 1)] == [3, 5]
    assert [asked([5, 3, 7], position, "barrier") for position in (0, 1, 2)] == [3, 7, 5]

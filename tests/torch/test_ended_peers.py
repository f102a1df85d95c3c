"""Only the wait for a rank whose program has ended gets a short timeout."""

from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

from hpcai.torch import ended_peers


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

"""Only the wait for a rank whose program has ended gets a short timeout."""

from types import SimpleNamespace

from hpcai.comm.watchdog import ended_peers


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
    monkeypatch.setattr(ended_peers, "_is_hopeless", lambda call, answer: True)
    for _ in range(2):
        ended_peers._end_hopeless_waits(SimpleNamespace(ask=dict.fromkeys), 0)
        ended_peers._restore_timeouts()
        assert comm.transport.timeout_s == ended_peers.ASK_AFTER_S
        assert ended_peers.awaited_rank(comm) == 1

    comm.waiting_since = 0.0
    ended_peers._restore_timeouts()
    assert comm.transport.timeout_s == 600.0

    comm.limit_waits(5.0)
    ended_peers._restore_timeouts()
    assert comm.transport.timeout_s == 5.0


def asked(ranks, position, text, peer=None, turn=0):
    transport = SimpleNamespace(ranks=ranks, rank=position)
    call = SimpleNamespace(transport=transport, text=text, peer=peer)
    return ended_peers._ranks_to_ask(call, turn)


def test_a_subgroup_asks_for_ranks_by_their_numbers_in_the_job():
    for text in ("a send", "a receive"):
        assert [asked([5, 3, 7], 1, text, peer) for peer in (0, 2, None)] == [{5}, {7}, set()]
        assert [asked([5, 3], position, text) for position in (0, 1)] == [{3}, {5}]
    assert [asked([5, 3, 7], position, "barrier") for position in (0, 1, 2)] == [{3}, {7}, {5}]


def test_a_collective_also_asks_at_doubling_distances():
    turns = [asked(range(8), 0, "barrier", turn=turn) for turn in range(4)]
    assert turns == [{1}, {1, 2}, {1, 4}, {1}]

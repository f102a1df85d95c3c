"""What train/elastic/test_hand_over.py shares with other tests."""

import contextlib
import threading

from hpcai.comm import threads
from hpcai.comm.jobs import elastic
from hpcai.comm.jobs.rank_failure import Membership
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.comm.watchdog import timeouts
from hpcai.errors import RankFailed
from hpcai.train.loop import fit
from hpcai.train.optional.elastic import recover


class Died(Exception):
    """Ends the rank that fails."""


def train_and_lose(monkeypatch, ranks, victim, chosen, module, name, call):
    """Train; all ranks raise RankFailed at this call of `module.name`, counted from 1, and `victim`
    leaves.

    Return the summary.
    """
    original = getattr(module, name)
    local = threading.local()

    def failing(*arguments):
        local.calls = getattr(local, "calls", 0) + 1
        if local.calls == call:
            raise RankFailed("planted")
        return original(*arguments)

    def shrink(membership):
        rank = membership.world.rank
        if (survivors := membership.world.split(None if rank == victim else 0, rank)) is None:
            raise Died
        membership.world = survivors

    def program(comm):
        with contextlib.suppress(Died):
            return fit(chosen, comm)

    monkeypatch.setattr(module, name, failing)
    monkeypatch.setattr(Membership, "shrink", shrink)
    monkeypatch.setattr(
        ThreadTransport, "all_agree", lambda transport, fine: all(transport.exchange(fine))
    )
    for owner, unneeded in (
        (recover, "check"),
        (Membership, "prepare"),
        (ThreadTransport, "revoke"),
        (elastic, "adopt"),
        (timeouts, "survive_timeouts"),
        (timeouts, "start_watchdog"),
    ):
        monkeypatch.setattr(owner, unneeded, lambda *arguments: None)
    return next(summary for summary in threads.run(ranks, program) if summary)

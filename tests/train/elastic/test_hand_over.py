"""Strategies that make their own steps hand unfinished work to the survivors.

Ranks are threads, so no Open MPI is needed.

All ranks notice the failure at the same point, and the failed rank leaves when the others shrink
their communicator.
"""

import contextlib
import threading

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.jobs import job
from hpcai.comm.jobs.rank_failure import Membership
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.comm.watchdog import timeouts
from hpcai.errors import RankFailed
from hpcai.optim.optimizers import Optimizer
from hpcai.strategies import sync_points
from hpcai.strategies.decentralized import local_sgd
from hpcai.strategies.parameter_server.asynchronous import AsyncServerState
from hpcai.strategies.parameter_server.server import Server
from hpcai.train.builders import parts
from hpcai.train.loop import fit
from hpcai.train.optional.elastic import recover
from tests.train.elastic.test_diverged_replicas import SOFTMAX, reference
from tests.train.test_loop import final, options

pytestmark = pytest.mark.usefixtures("clean_environment")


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
        (job, "adopt"),
        (timeouts, "survive_timeouts"),
        (timeouts, "start_watchdog"),
    ):
        monkeypatch.setattr(owner, unneeded, lambda *arguments: None)
    return next(summary for summary in threads.run(ranks, program) if summary)


def test_the_survivors_make_the_exchange_that_the_failure_prevented(tmp_path, monkeypatch):
    chosen = options(tmp_path, *SOFTMAX.split(), "--dtype", "f64", "--elastic", "shrink")
    assert train_and_lose(monkeypatch, 4, 1, chosen, local_sgd, "_mean_into", call=2)["ranks"] == 3
    expected = reference(options(tmp_path, *SOFTMAX.split(), "--dtype", "f64"), lost=1, after=16)
    np.testing.assert_allclose(final(tmp_path)["params"], expected, rtol=1e-9, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("victim", [0, 2, 3])
def test_gradients_that_servers_have_applied_are_not_computed_again(tmp_path, monkeypatch, victim):
    """Ranks 2 and 3 are the servers.

    The optimizer counts, so that the parameters tell how many gradients they have.
    """
    applied = []
    take = Server.take
    begin = AsyncServerState.begin
    part_counts = {}

    def count(params, grads, state, step, lr, scale):
        params[...] = np.rint(params + 1)  # the initial values are below 1/2

    def recording_take(server, worker, request):
        if server.cluster.comm.rank == server.cluster.workers:
            applied.append(request.task)
        take(server, worker, request)

    def recording_begin(state, first, steps):
        begin(state, first, steps)
        part_counts.update(dict.fromkeys(range(first, first + steps), state.ledger.parts))

    monkeypatch.setattr(
        parts, "build_optimizer", lambda *arguments: Optimizer("sgd", lambda params: {}, count)
    )
    monkeypatch.setattr(Server, "take", recording_take)
    monkeypatch.setattr(AsyncServerState, "begin", recording_begin)
    flags = (
        "--model softmax --dtype f64 --steps 30 --strategy ps:async --servers 2 --elastic shrink"
    )
    summary = train_and_lose(
        monkeypatch,
        4,
        victim,
        options(tmp_path, *flags.split()),
        sync_points,
        "sum_reports",
        call=2,
    )
    assert (summary["ranks"], summary["steps"]) == (3, 30)
    assert sorted(applied) == [
        (step, part) for step in range(30) for part in range(part_counts[step])
    ]
    assert (final(tmp_path)["params"] == len(applied)).all()

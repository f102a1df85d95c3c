"""Strategies that make their own steps hand unfinished work to the survivors.

Ranks are threads, so no Open MPI is needed.

All ranks notice the failure at the same point, and the failed rank leaves when the others shrink
their communicator.
"""

import numpy as np
import pytest

from hpcai.optim.optimizers import Optimizer
from hpcai.strategies import sync_points
from hpcai.strategies.decentralized import local_sgd
from hpcai.strategies.parameter_server.asynchronous import AsyncServerState
from hpcai.strategies.parameter_server.server import Server
from hpcai.train.builders import parts
from tests.support.train.diverged_replicas import SOFTMAX, reference
from tests.support.train.hand_over import train_and_lose
from tests.support.train.loop import final, options

pytestmark = pytest.mark.usefixtures("clean_environment")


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

"""A parameter server: servers keep the parameters and optimizer state, workers compute gradients.

In a step the workers *push* their gradients. Each server sums its slices of them and updates its
slices of the parameters; then all ranks *pull* these. So a server is a rank whose part of a batch
is empty, and the step is that of train/step.py.
Source: Li et al., OSDI 2014. asynchronous.py is for workers that do not wait for each other.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from hpcai.common.xp import Array
from hpcai.parallel.zero import Piece, back_to_back
from hpcai.strategies.parameter_server.pushes import (
    PushCompression,
    Pushes,
    ServerCluster,
    divide_buckets,
)
from hpcai.strategies.sharded import Sharded, sharded
from hpcai.strategies.strategy import Role, Setup, Strategy, Wrapped, wrap_strategy


@dataclass
class ParameterServerState(Wrapped):
    """The state of `synchronous_servers`.

    base: the innermost state, in which servers own pieces.
    cluster: the servers and workers.
    sent_as: the dtype in which parameters go over the network to asynchronous workers.
    """

    base: Sharded
    cluster: ServerCluster
    pushes: Pushes
    sent_as: np.dtype
    role: Role


def synchronous_servers(
    servers: int, compression: PushCompression | None = None, sent_as: np.dtype | None = None
) -> Strategy:
    """Return a strategy in which the last `servers` ranks keep parameters for the others.

    Args:
        compression: how pushes are compressed; by default not at all.
        sent_as: see ParameterServerState; by default the parameters' dtype.
    Cost: without shared memory a worker sends its gradient once and receives the parameters once; a
        server receives its slices from every worker.
    """

    def owned(setup: Setup, rank: int) -> list[Piece]:
        """Return the non-empty slices that a rank serves, packed back to back in its shard."""
        cluster = ServerCluster(setup.mesh.dp, divide_buckets(setup.buckets, servers))
        return back_to_back(span for span in cluster.slices_of(rank) if span.start < span.stop)

    def init(base: Sharded, setup: Setup) -> ParameterServerState:
        """Divide the ranks into workers and servers, and allocate the buffers of pushes."""
        cluster = ServerCluster(setup.mesh.dp, divide_buckets(setup.buckets, servers))
        # a server's part is empty, behind the last
        portion = min(cluster.comm.rank, cluster.workers), cluster.workers
        role = base.role._replace(portion=portion, servers=servers)
        return ParameterServerState(
            inner=base,
            base=base,
            cluster=cluster,
            pushes=Pushes(cluster, base.buffers.grads, compression),
            sent_as=sent_as or base.buffers.params.dtype,
            role=role,
        )

    def scale(state: ParameterServerState, step: int) -> float:
        # residuals are those of a mean of gradients, as in compressed.py
        return state.cluster.workers if compression else 1.0

    inner = sharded(1, owned=owned)
    return wrap_strategy(inner, init)._replace(
        scale=scale,
        filled=_push_bucket,
        publish=pull_parameters,
        restored=pull_parameters,
        role=lambda state: state.role,
        persistent=lambda state: [*inner.persistent(state.inner), *state.pushes.persistent()],
    )


def _push_bucket(state: ParameterServerState, i: int) -> None:
    """Push bucket i, or on a server sum its piece of the bucket."""
    cluster = state.cluster
    pushes = state.pushes
    # The barrier compares the ranks' calls, so that no server waits for a worker that has failed.
    cluster.comm.barrier()
    if not cluster.local_slices:
        pushes.send(i)
        return
    for worker in range(cluster.workers):
        pushes.expect(worker, i)
    for worker in range(cluster.workers):
        pushes.wait(worker, i)
    total = state.buffers.grads[cluster.local_slices[i]]
    sum_into(total, [gradient[i] for gradient in pushes.gradients])
    if pushes.compression:
        total /= cluster.workers


def sum_into(out: Array, arrays: Sequence[Array]) -> None:
    """Write the sum of the arrays, in their order, to `out`."""
    if len(arrays) == 1:
        out[...] = arrays[0]
        return
    np.add(arrays[0], arrays[1], out=out)
    for array in arrays[2:]:
        out += array


def pull_parameters(state: ParameterServerState) -> None:
    """Copy every server's slices of the parameters to all ranks. Collective."""
    cluster = state.cluster
    for i in range(len(cluster.pieces[0])):
        for server, pieces in enumerate(cluster.pieces):
            cluster.comm.broadcast(state.buffers.params[pieces[i]], cluster.workers + server)

"""A parameter server whose workers do not wait for each other.

The batch of a step is cut into as many parts as there are workers. A worker takes the next part
that nobody has taken, pulls the parameters, and pushes the gradient of the part, which servers
apply at once. So each part is used once, a slow worker takes fewer of them, and it delays nobody.

Such a gradient is *stale*: other gradients were applied since its worker pulled. The more there
were, the less it counts (Zhang et al., arXiv:1511.05950): the learning rate is divided by their
number plus one, but at least by the number of workers, since a step has that many updates. With a
bound S (Ho et al., NeurIPS 2013) parameters for step t have all gradients of steps before t - S.

    worker -> server   PULL a part, or from the first server any part; PUSH its gradient;
                       SKIP a part without a gradient; END
    server -> worker   the step and part, then the server's slices of the parameters, which are
                       copied directly if ranks share memory

worker.py and server.py have the two sides. A run may continue without ranks that fail: another
server then mirrors a server's slices (replicas.py), and ledger.py records which gradients are
applied. The answer to a worker's next pull acknowledges its push.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from time import perf_counter

import numpy as np

from hpcai.comm import Communicator, all_or_none
from hpcai.common.xp import Array
from hpcai.errors import HpcaiError, RankFailed, StallError
from hpcai.nn.table import SPARSE
from hpcai.ops.reference.sparse import features_of
from hpcai.optim.optimizers import Optimizer
from hpcai.parallel.mesh import replica_mesh
from hpcai.parallel.zero import Piece
from hpcai.strategies.parameter_server.ledger import Applied, Ledger, PartMetrics, merge_ledgers
from hpcai.strategies.parameter_server.replicas import ServerMirror
from hpcai.strategies.parameter_server.server import Server
from hpcai.strategies.parameter_server.sparse_rows import (
    RowIndex,
    RowServer,
    RowWorker,
    ignores_zero_gradients,
)
from hpcai.strategies.parameter_server.synchronous import ParameterServerState, pull_parameters
from hpcai.strategies.parameter_server.worker import ParameterWorker
from hpcai.strategies.sharded import Sharded, sharded
from hpcai.strategies.strategy import (
    Batch,
    PersistentArray,
    Role,
    Setup,
    State,
    StepReport,
    Strategy,
    Totals,
    Trainer,
    UpdateSlices,
    Wrapped,
    get_state,
    wrap_strategy,
)
from hpcai.strategies.sync_points import LocalSums, run_to_sync_point, train_step
from hpcai.strategies.wrappers.redundant import mirrored_arrays


@dataclass
class AsyncServerState(Wrapped):
    """The state of `asynchronous_servers`.

    served: the state of `synchronous_servers`.
    local: a worker's arrays as a single replica, whose optimizer is the push.
    group: this rank alone.
    side: this rank's worker or server.
    ledger: the record of applied gradients.
    elastic: whether the run continues without ranks that fail.
    """

    served: ParameterServerState
    local: Sharded
    group: Communicator
    side: ParameterWorker | Server
    ledger: Ledger
    elastic: bool

    @property
    def role(self) -> Role:
        """This rank's role.

        Each worker is a group of its own; a server's part of a batch is empty, behind the last.
        """
        parts = self.ledger.parts
        part = self.side.task.part if isinstance(self.side, ParameterWorker) else parts
        return Role(
            self.group,
            groups=parts,
            portion=(part, parts),
            servers=self.served.role.servers,
            lockstep=False,
            asynchronous=True,
        )

    @property
    def mirror(self) -> ServerMirror | None:
        """This server's mirror of another server's slices; None if it has none."""
        return self.side.mirror if isinstance(self.side, Server) else None

    @property
    def applied(self) -> dict[int, Applied]:
        """By server, the gradients applied to the slices that this rank serves or mirrors."""
        applied = {}
        if self.mirror is not None:
            applied[self.mirror.left] = self.mirror.applied
        if isinstance(self.side, Server):
            applied[self.served.cluster.comm.rank] = self.side.applied
        return applied

    def together(self) -> AbstractContextManager[None]:
        """See Strategy.together."""
        if not self.elastic:
            return contextlib.nullcontext()
        return all_or_none(self.served.cluster.comm.transport)

    def begin(self, first: int, count: int) -> None:
        """Start `count` steps at step `first`."""
        self.ledger.begin(first, count, self.served.cluster.workers)

    def make_steps(self, compute: Callable[[int], object]) -> LocalSums:
        """Make the ledger's steps: workers take parts of batches until none are left. Collective.

        A worker that fails gives its part up, and the servers then hand out no more parts.

        compute(step): makes a step on the part that this worker has taken.
        """
        sums = np.zeros((self.ledger.count, 2))  # columns: loss, gradient norm
        if isinstance(self.side, ParameterWorker):
            failure, waited_s = _work(self.side, compute)
            sums[0, 0] = math.nan if failure else 0.0  # NaN tells all ranks (see LocalSums)
            return LocalSums(sums, waited_s, failure)
        self.side.serve()
        if self.served.cluster.comm.rank == self.served.cluster.servers[0]:
            # the first server reports the metrics of all parts
            finished = itertools.chain(self.ledger.done.items(), self.side.applied.items())
            for task, metrics in finished:
                sums[task.step - self.ledger.first] += metrics
        return LocalSums(sums)


def asynchronous_servers(
    inner: Strategy, bound: float = math.inf, mirrored: bool = False, elastic: bool = False
) -> Strategy:
    """Return `inner`, which is made by `synchronous_servers`, without waits for other workers.

    Args:
        bound: the staleness bound S, in steps (see the module's docstring).
        mirrored: whether servers mirror each other's slices, if there are several.
        elastic: whether the run continues without ranks that fail.
    """
    replica = sharded(0)

    def init(served: ParameterServerState, setup: Setup) -> AsyncServerState:
        """Create this rank's worker or server, and the single-replica state of local steps."""
        base = served.base
        everything = slice(0, setup.model.layout.size)
        local_mesh = replica_mesh(setup.mesh)
        segments = [UpdateSlices(everything, everything, everything, everything)]
        ledger = Ledger(parts=served.cluster.workers)
        side = _new_side(served, setup, ledger, bound, mirrored, elastic)

        def push(
            params: Array, grads: Array, state: dict[str, Array], step: int, lr: float, scale: float
        ) -> None:
            """Leave the update to the servers."""
            assert isinstance(side, ParameterWorker)
            side.push(lr, scale)

        local = replace(
            base,
            setup=setup._replace(mesh=local_mesh),
            buffers=replace(base.buffers, optimizer={}, segments=segments),
            optimizer=Optimizer("push", lambda params: {}, push),
            owned=[Piece(everything, everything)],
            shards=False,
            counted=[everything],
            counted_params=[everything],
            updated=segments,
        )
        return AsyncServerState(
            inner=served,
            served=served,
            local=local,
            group=local_mesh.world,
            side=side,
            ledger=ledger,
            elastic=elastic,
        )

    def scale(state: AsyncServerState, step: int) -> float:
        return state.ledger.parts  # a push is the mean gradient of a part, if parts are equal

    def filled(state: AsyncServerState, i: int) -> None:
        assert isinstance(state.side, ParameterWorker)
        state.side.fill(i)

    def finalize(state: AsyncServerState, totals: Totals) -> Totals:
        return replica.finalize(state.local, totals)

    def update(state: AsyncServerState, totals: Totals, step: int, lr: float) -> None:
        assert isinstance(state.side, ParameterWorker)
        state.side.metrics = PartMetrics(totals.loss_sum, totals.grad_norm)
        replica.update(state.local, totals, step, lr)

    @contextlib.contextmanager
    def agreed(state: AsyncServerState) -> Iterator[None]:
        pull_parameters(state.served)
        yield

    def persistent(state: AsyncServerState) -> list[PersistentArray]:
        """Return `inner`'s entries, the mirrored arrays, and in an elastic run the ledger."""
        entries = list(inner.persistent(state.served))
        if state.mirror:
            entries += mirrored_arrays(state.mirror.backup, state.buffers.params, state.mirror.left)
        if elastic:
            ledger = state.ledger
            entries.append(
                PersistentArray(
                    "server.ledger", "counter", counter=ledger.to_json(), put=ledger.load_json
                )
            )
        return entries

    def restored(state: AsyncServerState) -> None:
        inner.restored(state.served)
        if state.mirror:
            state.mirror.backup.renew(state.buffers.optimizer)

    return wrap_strategy(inner, init)._replace(
        scale=scale,
        filled=filled,
        finalize=finalize,
        update=update,
        publish=lambda state: None,
        agreed=agreed,
        persistent=persistent,
        restored=restored,
        role=lambda state: state.role,
        together=AsyncServerState.together,
        run=_run,
        hand_over=_hand_over,
    )


def _new_side(
    served: ParameterServerState,
    setup: Setup,
    ledger: Ledger,
    bound: float,
    mirrored: bool,
    elastic: bool,
) -> ParameterWorker | Server:
    """Return this rank's worker or server. Collective."""
    cluster = served.cluster
    is_server = bool(cluster.local_slices)
    mirror = None
    if mirrored and len(cluster.pieces) > 1:
        servers = setup.mesh.dp.split(0 if is_server else None)
        if servers is not None:
            mirror = ServerMirror(served, setup, servers, ledger)
    sends_rows = (
        setup.model.name in SPARSE
        and served.pushes.compression is None
        and not elastic
        and ignores_zero_gradients(setup.optimizer)
    )
    if sends_rows:
        index = RowIndex(setup.model.layout, cluster.pieces)
        if is_server:
            return RowServer(served, bound, ledger, index)
        return RowWorker(served, index)
    if is_server:
        return Server(served, bound, ledger, mirror)
    return ParameterWorker(served)


def _run(state: AsyncServerState, trainer: Trainer) -> bool:
    """Make the steps up to the next sync point.

    After a failure of ranks, first complete the steps that were under way.
    """
    ledger = state.ledger
    if not ledger.count:
        state.begin(trainer.step, len(trainer.next_steps()))
        trainer.allocate()

    # `portion` is only part of the cache's key: `trainer.batch` reads it from the role.
    @functools.lru_cache(maxsize=1)
    def batch(step: int, portion: tuple[int, int]) -> Batch:
        return trainer.batch(step)

    def work() -> LocalSums:
        return state.make_steps(lambda step: train_step(trainer, batch(step, state.role.portion)))

    if isinstance(state.side, RowWorker):
        state.side.features_of_step = lambda step: features_of(batch(step, state.role.portion).x)
    steps = range(ledger.first, ledger.first + ledger.count)
    run_to_sync_point(trainer, steps, work, ledger.parts, state.together)
    ledger.end()
    return True


def _work(
    worker: ParameterWorker, compute: Callable[[int], object]
) -> tuple[Exception | None, float]:
    """Compute parts of batches until none are left.

    Returns: the error that stopped this worker, or None; and the seconds for which the worker
        waited for parameters.
    """
    failure: Exception | None = None
    waited_s = 0.0
    while failure is None:
        started = perf_counter()
        if not worker.pull():
            break
        waited_s += perf_counter() - started
        try:
            compute(worker.task.step)
        except (RankFailed, StallError):
            raise
        except (HpcaiError, OSError) as error:
            worker.skip()
            failure = error
    worker.end()
    return failure, waited_s


def _hand_over(state: AsyncServerState, new_state: State, trainer: Trainer) -> list[StepReport]:
    """Merge the surviving ranks' records of applied gradients into the new ledger.

    The next `run` completes the steps, so this returns no reports.
    """
    old_rank = state.served.cluster.comm.rank
    survivors = dict(trainer.mesh.dp.allgather_object((old_rank, state.applied)))
    applied = {}
    for rank, records in survivors.items():
        for server, parts in records.items():
            # A mirror's record counts only if its server has failed.
            if server == rank or server not in survivors:
                applied[server] = parts
    pieces = {server: state.served.base.owned_by(server) for server in applied}
    merged = merge_ledgers(state.ledger, applied, pieces)
    get_state(new_state, AsyncServerState).ledger.load_json(merged.to_json())
    return []

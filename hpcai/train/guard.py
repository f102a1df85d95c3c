"""--guard: find ranks that compute, store or send wrong bits, by the checks of reduce/verify.py.

In a *checked step* each replica first computes the gradients of the previous replica's samples, and
then its own. The gradients are reduced by verified collectives, and the digests are compared before
the update. After the update replicas compare their state. In all other steps ranks compare only the
norm of the summed gradient. After a spike they repeat the step, checked.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
import operator
from collections.abc import Callable, Hashable
from functools import partial

import numpy as np

from hpcai.comm import deadlines, votes
from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array
from hpcai.data import sharding
from hpcai.errors import NonFiniteError, RankFailed, SilentCorruption, UsageError
from hpcai.nn import untrained
from hpcai.ops import blas, native
from hpcai.reduce import verify
from hpcai.reduce.verify import Fault
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import Batch, State, Totals, get_state
from hpcai.strategies.wrappers.mixed import skips_overflow
from hpcai.train import replay_random
from hpcai.train import step as steps
from hpcai.train.groups import GuardSettings
from hpcai.train.replica import Replica
from hpcai.train.state import transfer
from hpcai.train.training import Training, batch_of, sample_buffer

SPIKE, DECAY = 10.0, 0.99
"""A gradient is a spike if its norm is SPIKE times the largest recent norm.

That norm fades by DECAY in each step.
"""

REPETITIONS = 16
"""Before a rank is blamed for a gradient of a user's model, all ranks repeat their own gradients
this often.
"""


def require_equal_arithmetic(comm: Communicator) -> None:
    """Raise UsageError if ranks round differently, since a replay would then differ without a
    fault.

    Collective.
    """
    comm.require_same(
        "--guard needs the same arithmetic on all ranks: take nodes of one kind, and set "
        "OMP_NUM_THREADS",
        numpy=np.__version__,
        BLAS=blas.architecture(),
        kernels=native.lanes(),
        threads=blas.threads or "default",
    )


def decide(
    training: Training, replica: Replica, x: Array, target: Array, batch: int, step: int
) -> Totals:
    """Run a step up to its last sum over ranks, with the checks that are due. Collective.

    Raises: SilentCorruption, NonFiniteError, UsageError (gradients are random), on all ranks.
    """
    if replica.guard.undoes and not training.failures.is_elastic:  # otherwise the loop saves it
        replica.undo.save(step, entries := replica.persistent())
        replica.guard.undoes = replica.untrained.exists or any(entry.early for entry in entries)
    spike = None
    fault = None
    if replica.guard.passed and not _is_scheduled(training, step + 1):
        try:
            with replica.untrained.watching():
                totals = steps.decide_step(replica, x, target, batch, step)
        except NonFiniteError:
            spike = math.nan
        else:
            equal, spiked = _compare_norms(replica, totals.grad_norm)
            if equal and not spiked:
                return _accept(replica, totals)
            if not equal:
                fault = _norm_fault(replica, totals)
            elif math.isfinite(totals.grad_norm) or not skips_overflow(replica.state):
                spike = totals.grad_norm
        replica.undo.restore(step, replica.persistent())
    while isinstance(outcome := fault or _checked(training, Batch(step, x, target, batch)), Fault):
        _act(training, outcome, f"in step {step + 1:,}")
        replica.undo.restore(step, replica.persistent())
        x, target, batch = batch_of(
            training.placed, training.batching, replica, step, training.sample_buffer
        )  # the shares have changed
        spike = None
        fault = None
    if (
        spike is not None
        and math.isfinite(outcome.grad_norm)
        and not spike <= 2 * outcome.grad_norm
    ):
        norms = (
            f"the gradient's norm was {spike:.3g}, but {outcome.grad_norm:.3g} when the step was "
            "repeated"
        )
        _report(
            training,
            SilentCorruption(f"silent corruption on an unknown rank: {norms}"),
            f"in step {step + 1:,}",
            "repeated",
        )
    return _accept(replica, outcome)


def after_step(training: Training, due: bool) -> None:
    """Compare the replicas' state after a checked step.

    due: whether an evaluation, a checkpoint or the end follows. Collective.

    Raises: SilentCorruption, UsageError (updates are random), on all ranks.
    """
    if (due or training.replica.guard.checked == training.progress.step) and (
        fault := _state_fault(training.replica)
    ):
        if (
            _settings(training).own_optimizer
            and not fault.certain
            and training.replica.mesh.dp.size > 2
        ):
            raise UsageError(
                "--guard expected the same update on all ranks, but after step "
                f"{training.progress.step:,} {fault.problem} without a majority; your optimizer "
                "must be the same function on all ranks, so seed its random numbers by the step"
            )
        _act(training, fault, f"after step {training.progress.step:,}")


def _settings(training: Training) -> GuardSettings:
    assert training.guard is not None
    return training.guard


def _is_scheduled(training: Training, number: int) -> bool:
    """Return whether a step, counted from 1, is checked: regularly, and before a checkpoint that
    may be written.
    """
    saves = (
        training.checkpointing.every_steps
        or training.early_stopping.keep_best
        or training.early_stopping.patience
    )
    return (
        number % _settings(training).every == 0
        or number == training.total
        or bool(saves and training.is_due(number))
    )


def _compare_norms(replica: Replica, norm: float) -> tuple[bool, bool]:
    """Return whether all ranks have the same norm of the summed gradient, and whether it is a
    spike.

    Collective.
    """
    norm = norm if math.isfinite(norm) else math.inf
    spiked = norm == math.inf or norm > SPIKE * replica.guard.largest_norm
    most, least, spiked = replica.mesh.world.allreduce(
        np.array([norm, -norm, spiked]), "max"
    ).tolist()
    return most == -least, bool(spiked)


def _norm_fault(replica: Replica, totals: Totals) -> Fault:
    """Return the ranks whose norm differs from the majority's. Collective."""
    fault = verify.outvoted(replica.mesh.world, {"the summed gradient": repr(totals.grad_norm)})
    assert fault is not None
    return fault


def _accept(replica: Replica, totals: Totals) -> Totals:
    if math.isfinite(totals.grad_norm):
        replica.guard.largest_norm = max(totals.grad_norm, DECAY * replica.guard.largest_norm)
    return totals


def _checked(training: Training, share: Batch) -> Totals | Fault:
    """Run a checked step up to the update.

    Return its totals, or the same fault on all ranks. Collective.
    """
    replica = training.replica
    mesh = training.replica.mesh
    members = [rank for rank in range(mesh.dp.size) if rank not in replica.guard.dropped]

    def digest_at(shift: int) -> Hashable:
        ring = members if mesh.dp.rank in members else [mesh.dp.rank]
        part, replayer = (
            ring[(ring.index(mesh.dp.rank) + by) % len(ring)] for by in (-shift, shift)
        )
        with untrained.preserved(access):
            access.write(before)
            return _replay(training, _share_of(training, share, part, replayer), part)

    access = replica.untrained.access
    replica.untrained.agree()
    before = untrained.copied(access, access.names())
    replayed = digest_at(1)
    outcome, own, damage = _verified_step(training, share)
    fault = verify.merged(
        mesh.world,
        verify.cross_check(mesh.dp, own, replayed, digest_at, "a gradient", members, mesh.world),
    )
    if fault is not None:
        if state_fault := _state_fault(replica, early=False):
            # wrong parameters are the likelier cause
            return state_fault
        if _is_random(training, fault, len(members), partial(digest_at, 0)):
            raise UsageError(
                "--guard expected the same gradients for the same samples, got others in step "
                f"{share.step + 1:,}; the model or the data draw random numbers from generators "
                "of their own, keep other state than buffers, or sum in a varying order. Take the "
                "global generators of Python, numpy or PyTorch, which the guard seeds, or leave "
                "--guard out"
            )
        return fault
    if fault := verify.merged(mesh.world, damage):
        return fault
    if isinstance(outcome, NonFiniteError):
        if fault := _state_fault(replica, early=False):
            return fault
        raise outcome
    if not _compare_norms(replica, outcome.grad_norm)[0]:
        return _norm_fault(replica, outcome)
    replica.guard.passed, replica.guard.checked = True, share.step + 1
    training.reporter.checked_steps += 1
    return outcome


def _is_random(
    training: Training, fault: Fault, members: int, own_digest: Callable[[], Hashable]
) -> bool:
    """Return whether the program explains the difference between a gradient and its replay.

    Collective.

    members: the number of replicas that have samples. own_digest: computes this rank's gradient
    again.
    """
    mesh = training.replica.mesh
    if fault.random and not training.replica.guard.passed:
        return True
    if not _settings(training).own_model:
        return False
    if len(fault.ranks) * mesh.dp.size >= members * mesh.world.size and (
        fault.certain or members > 2
    ):
        return True  # all ranks do not fail at once
    draws = replay_random.draws_unseeded(own_digest)
    varies = len({own_digest() for _ in range(REPETITIONS)}) > 1
    if votes.any_true(mesh.world, draws):
        return True
    varying_replicas = mesh.world.allreduce_object(
        {mesh.dp.rank} if varies else set(), operator.or_
    )
    return len(varying_replicas) > 1


def _share_of(training: Training, own: Batch, part: int, replayer: int) -> Batch:
    """Return the samples of data-parallel rank `part`, while rank `replayer` gets this rank's.

    Collective.

    Samples of arrays come from this rank's copy, which checks the other rank's copy too. Loaders
    and users' objects may be slow or random, so their samples are sent.
    """
    replica = training.replica
    dp = training.replica.mesh.dp
    if training.dataset.source().in_memory:
        most = -(-own.samples * max(replica.shares or [1]) // (sum(replica.shares) or dp.size))
        rows = sample_buffer(training.placed, most, replica)
        return Batch(
            own.step, *batch_of(training.placed, training.batching, replica, own.step, rows, part)
        )
    forms = dp.allgather_object([(array.shape, array.dtype) for array in (own.x, own.target)])[part]
    for array in (own.x, own.target):
        dp.send(np.ascontiguousarray(array), replayer)
    x, target = (np.empty(*form) for form in forms)
    for array in (x, target):
        dp.receive(array, part).wait()
    return own._replace(x=x, target=target)


def _replay(training: Training, share: Batch, part: int) -> Hashable:
    """Compute the loss and gradients of data-parallel rank `part`, without a sum over replicas, and
    return their digests.
    """
    replica = training.replica
    step = share.step
    first = sharding.shard_start(share.samples, part, replica.mesh.dp.size, shares=replica.shares)
    micros = steps.cut_micro_batches(share.x, share.target, first, replica.micro_batches)
    _, scale = steps.targets_and_scale(replica, share.target, share.samples, step)
    with np.errstate(all="ignore"), _seeded(_settings(training), step, part):
        loss, _ = replica.pipeline.run(
            replica.plan, micros, replica.weights, replica.gradients, scale, step
        )
    return repr(float(loss)), *(
        verify.digest(replica.gradients.flat[bucket]) for bucket in replica.buckets
    )


def _verified_step(
    training: Training, share: Batch
) -> tuple[Totals | NonFiniteError, Hashable, Fault | None]:
    """Compute this rank's own gradients, and reduce them by verified collectives. Collective.

    Returns: the totals or their error; the digests as of `_replay`; the fault in a payload or sum
        of this rank's group, if any.
    """
    replica = training.replica
    digests = list[str]()
    verified = verify.Verified(training.replica.mesh.dp)

    def filled(state: State, i: int) -> None:
        digests.append(verify.digest(replica.gradients.flat[replica.buckets[i]]))
        if verified.fault is None:
            # ranks of other groups go on, and would wait for this group
            with contextlib.suppress(SilentCorruption):
                replica.strategy.filled(state, i)

    watched = dataclasses.replace(replica, strategy=replica.strategy._replace(filled=filled))
    outcome: Totals | NonFiniteError
    base = get_state(replica.state, Sharded)
    base.collectives = verified
    try:
        with (
            _seeded(_settings(training), share.step, replica.mesh.dp.rank),
            replica.untrained.watching(),
        ):
            outcome = steps.decide_step(watched, share.x, share.target, share.samples, share.step)
    except NonFiniteError as error:
        outcome = error
    finally:
        base.collectives = replica.mesh.dp
    return outcome, (repr(watched.own_loss), *digests), verified.fault


def _seeded(
    settings: GuardSettings, step: int, part: int
) -> contextlib.AbstractContextManager[None]:
    """Return a context in which a user's model draws the same random numbers for this part of a
    step on any rank.
    """
    if not settings.own_model:
        return contextlib.nullcontext()
    return replay_random.seeded(hash((settings.seed, step, part)))


def _state_fault(replica: Replica, early: bool = True) -> Fault | None:
    """Compare the state that is equal in all replicas.

    early: also the state that a step changes before it is decided. Collective.
    """
    if fault := _untrained_fault(replica):
        return fault
    digests = {
        entry.name: json.dumps(entry.counter) if entry.array is None else verify.digest(entry.array)
        for entry in replica.persistent()
        if entry.placement in ("replicated", "global", "counter") and (early or not entry.early)
    }
    return verify.merged(replica.mesh.world, verify.outvoted(replica.mesh.dp, digests))


def _untrained_fault(replica: Replica) -> Fault | None:
    """Return the ranks whose untrained arrays are no longer those that they were given. Collective.

    No vote is needed, and none would do: the ranks of a node may share one copy.
    """
    state = replica.untrained
    world = replica.mesh.world
    if not state.exists and not state.constants and replica.base is None:
        return None
    damaged = state.damaged()
    if replica.mesh.dp.rank in replica.guard.dropped:
        # it computes nothing with its constants, which stay damaged
        damaged = [name for name in damaged if name not in state.constants]
    own = {world.transport.ranks[world.rank]: damaged[0]} if damaged else {}
    by_rank = world.allreduce_object(own, operator.or_)
    if not by_rank:
        return None
    return Fault(
        f"bits of {by_rank[min(by_rank)]} have changed", tuple(sorted(by_rank)), certain=True
    )


def _act(training: Training, fault: Fault, when: str) -> None:
    """Drop the ranks at fault if --guard-action asks for it and two ranks remain to check each
    other.

    Collective.

    Raises: SilentCorruption otherwise; with --elastic RankFailed, since a dropped rank ends its
        process.
    """
    replica = training.replica
    world = training.replica.mesh.world
    error = verify.as_error(world, fault)
    guard = replica.guard
    ranks = {rank for rank in range(world.size) if world.transport.ranks[rank] in fault.ranks}
    remaining = sorted(set(range(world.size)) - ranks - guard.dropped)
    if (
        _settings(training).action == "stop"
        or not fault.certain
        or ranks & guard.dropped
        or len(remaining) < 2
    ):
        error.args = (f"{error} {when}",)
        raise error
    if training.failures.is_elastic:
        _report(training, error, when, "left")
        training.run.events.flush()
        world.barrier()
        if world.rank in ranks:
            deadlines.quit()
        world.barrier()
        raise RankFailed("a rank has left after silent corruption")
    _report(training, error, when, "dropped")
    guard.dropped |= ranks
    transfer.broadcast_state(replica, remaining[0])
    replica.strategy.restored(replica.state)
    training.allocate()


_ACTIONS = {
    "repeated": "the run goes on with the repeated step",
    "dropped": "the other ranks take over the samples",
    "left": "the other ranks go on",
}


def _report(training: Training, error: SilentCorruption, when: str, action: str) -> None:
    record = {
        "ranks": list(error.ranks),
        "hosts": list(error.hosts),
        "action": action,
        "message": f"{error} {when}",
    }
    training.reporter.corrupted(record, _ACTIONS[action])

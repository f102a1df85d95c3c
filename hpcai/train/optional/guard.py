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
from collections.abc import Callable, Hashable, Iterator
from functools import partial
from typing import Any

import numpy as np

from hpcai.comm import Communicator, deadlines, votes
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array
from hpcai.data import sharding
from hpcai.data.dataset import Dataset
from hpcai.errors import NonFiniteError, RankFailed, SilentCorruption, UsageError
from hpcai.nn import untrained
from hpcai.ops import blas, native, threads
from hpcai.parallel.pipeline import ShouldDrop
from hpcai.reduce import Fault, verify
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import Batch, State, Totals, get_state
from hpcai.strategies.wrappers.mixed import skips_overflow
from hpcai.train import step as steps
from hpcai.train.optional import replay_random
from hpcai.train.replica import Replica
from hpcai.train.settings import TrainingSettings
from hpcai.train.state import transfer
from hpcai.train.training import Callback, Training, load_batch, sample_buffer

SPIKE = 10.0
"""A gradient is a spike if its norm is this many times the largest recent norm."""

DECAY = 0.99
"""The largest recent norm decays by this factor in each step."""

SPIKE_TOLERANCE = 2
"""A spike recurs if it is at most this many times the norm of the repeated step."""

REPETITIONS = 16
"""How often all ranks recompute a user's model, to rule out randomness before a rank is blamed."""


class StepGuard(Callback):
    """The guard's state. It describes the present processes, so checkpoints do not keep it.

    Attributes:
        passed: whether these ranks have passed a checked step.
        checked: the last checked step, counted from 1.
        largest_norm: the decaying maximum of recent gradient norms.
        undoes: whether a repeated step has state to restore.
    """

    def __init__(self, training: Training):
        super().__init__(training)
        training.decide_step = partial(decide, self)
        self.checked_steps = 0
        self.corruptions: list[dict[str, Any]] = []

    @staticmethod
    def check(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> None:
        """Raise UsageError if ranks round differently, which would fail every replay."""
        comm.require_same(
            "--guard needs the same arithmetic on all ranks: take nodes of one kind, and set "
            "OMP_NUM_THREADS",
            numpy=np.__version__,
            BLAS=blas.architecture(),
            kernels=native.lanes(),  # the vector instructions
            threads=blas.threads or "default",
            kernel_threads=threads.team.threads,
        )

    @contextlib.contextmanager
    def stepping(self) -> Iterator[None]:
        """Begin without trust in these ranks."""
        self.passed = False
        self.checked = -1
        self.largest_norm = 0.0
        self.undoes = True
        yield

    def after_step(self, is_due: bool) -> None:
        """Compare the replicas' state after a checked step, and if work is due.

        Raises: SilentCorruption, UsageError (updates are random), on all ranks.
        """
        replica = self.replica
        step = self.training.progress.step
        if not is_due and self.checked != step:
            return
        fault = _state_fault(replica)
        if not fault:
            return
        if self.settings.own_optimizer and not fault.certain and replica.mesh.dp.size > 2:
            raise UsageError(
                "--guard expected the same update on all ranks, but after step "
                f"{step:,} {fault.problem} without a majority; your optimizer "
                "must be the same function on all ranks, so seed its random numbers by the step"
            )
        _handle_fault(self, fault, f"after step {step:,}")

    def summary(self) -> dict[str, Any]:
        """See Callback."""
        return {"guard": {"checked_steps": self.checked_steps, "corruptions": self.corruptions}}


def decide(
    guard: StepGuard, replica: Replica, x: Array, target: Array, batch: int, step: int
) -> Totals:
    """Compute and sum a step's gradients, with the checks that are due; return its totals.

    It stands in for `step.decide_step`, and does not update the parameters. Collective.

    Raises: SilentCorruption, NonFiniteError, UsageError (gradients are random), on all ranks.
    """
    # Save the state that the step changes early, such as residuals, so that it can be repeated.
    if guard.undoes and not guard.settings.is_elastic:  # otherwise StepUndo saves it
        entries = replica.persistent()
        replica.undo.save(step, entries)
        guard.undoes = replica.untrained.exists or any(entry.early for entry in entries)

    # Unless a check is due, try an ordinary step, and keep it if its norm is not suspicious.
    spike_norm = None
    fault = None
    if guard.passed and not _is_scheduled(guard, step + 1):
        try:
            with replica.untrained.watching():
                totals = steps.decide_step(replica, x, target, batch, step)
        except NonFiniteError:
            spike_norm = math.nan
        else:
            equal, spiked = _compare_norms(guard, totals.grad_norm)
            if equal and not spiked:
                return _accept(guard, totals)
            if not equal:
                fault = _norm_fault(replica, totals)
            elif math.isfinite(totals.grad_norm) or not skips_overflow(replica.state):
                spike_norm = totals.grad_norm
        replica.undo.restore(step, replica.persistent())

    # Run the step checked, and repeat it without the faulty ranks until it passes.
    when = f"in step {step + 1:,}"
    outcome = fault or _checked_step(guard, Batch(step, x, target, batch))
    while isinstance(outcome, Fault):
        _handle_fault(guard, outcome, when)
        replica.undo.restore(step, replica.persistent())
        # Dropping a rank has changed the shares of the batch.
        x, target, batch = load_batch(
            guard.training.device_dataset, replica, step, guard.training.sample_buffer
        )
        spike_norm = None
        outcome = _checked_step(guard, Batch(step, x, target, batch))

    # A spike that does not recur was a transient fault. A NaN fails the comparison too.
    norm = outcome.grad_norm
    if spike_norm is not None and math.isfinite(norm) and not spike_norm <= SPIKE_TOLERANCE * norm:
        error = SilentCorruption(
            f"silent corruption on an unknown rank: the gradient's norm was {spike_norm:.3g}, but "
            f"{norm:.3g} when the step was repeated"
        )
        _report(guard, error, when, "repeated")
    return _accept(guard, outcome)


def _is_scheduled(guard: StepGuard, step_number: int) -> bool:
    """Return whether a step, counted from 1, is checked.

    Steps are checked at regular intervals, and before a checkpoint may be written.
    """
    may_checkpoint = (
        guard.settings.checkpoint_steps or guard.settings.keep_best or guard.settings.patience
    )
    return (
        step_number % guard.settings.guard_every == 0
        or step_number == guard.training.total_steps
        or bool(may_checkpoint and guard.training.is_due(step_number))
    )


def _compare_norms(guard: StepGuard, norm: float) -> tuple[bool, bool]:
    """Return whether all ranks have the same gradient norm, and whether it spiked. Collective."""
    norm = norm if math.isfinite(norm) else math.inf
    spiked = norm == math.inf or norm > SPIKE * guard.largest_norm
    # One all-reduce gives both extremes, since the maximum of -norm is minus the minimum.
    maxima = guard.replica.mesh.world.allreduce(np.array([norm, -norm, spiked]), "max", out="new")
    max_norm, negated_min_norm, any_spiked = maxima.tolist()
    return max_norm == -negated_min_norm, bool(any_spiked)


def _norm_fault(replica: Replica, totals: Totals) -> Fault:
    """Return the ranks whose norm differs from the majority's. Collective."""
    fault = verify.majority_fault(
        replica.mesh.world, {"the summed gradient": repr(totals.grad_norm)}
    )
    assert fault is not None
    return fault


def _accept(guard: StepGuard, totals: Totals) -> Totals:
    if math.isfinite(totals.grad_norm):
        guard.largest_norm = max(totals.grad_norm, DECAY * guard.largest_norm)
    return totals


def _checked_step(guard: StepGuard, share: Batch) -> Totals | Fault:
    """Run a checked step up to the update, on this rank's `share` of the batch.

    Return its totals, or the same fault on all ranks. Collective.
    """
    replica = guard.replica
    mesh = replica.mesh
    members = [rank for rank in range(mesh.dp.size) if rank not in replica.idle_ranks]
    access = replica.untrained.access
    replica.untrained.agree()
    buffers_before = untrained.copied(access, access.names())

    def digest_at(shift: int, should_drop: ShouldDrop | None = None) -> Hashable:
        """Replay the samples of the replica `shift` places back in the ring; return the digest."""
        ring = members if mesh.dp.rank in members else [mesh.dp.rank]
        position = ring.index(mesh.dp.rank)
        owner = ring[(position - shift) % len(ring)]
        replayer = ring[(position + shift) % len(ring)]
        with untrained.preserved(access):
            access.write(buffers_before)
            return _replay(guard, _share_of(guard, share, owner, replayer), owner, should_drop)

    replayed_digest = digest_at(1, replica.should_drop)
    outcome, local_digest, transfer_fault = _verified_step(guard, share)
    replay_fault = verify.cross_check(
        mesh.dp, local_digest, replayed_digest, digest_at, "a gradient", members, mesh.world
    )
    fault = verify.merge_faults(mesh.world, replay_fault)
    if fault is not None:
        if state_fault := _state_fault(replica, early=False):
            # wrong parameters are the likelier cause
            return state_fault
        recompute_own_digest = partial(digest_at, 0)
        if _is_random(guard, fault, len(members), recompute_own_digest):
            raise UsageError(
                "--guard expected the same gradients for the same samples, got others in step "
                f"{share.step + 1:,}; the model or the data draw random numbers from generators "
                "of their own, keep other state than buffers, or sum in a varying order. Take the "
                "global generators of Python, numpy or PyTorch, which the guard seeds, or leave "
                "--guard out"
            )
        return fault
    if fault := verify.merge_faults(mesh.world, transfer_fault):
        return fault
    if isinstance(outcome, NonFiniteError):
        if fault := _state_fault(replica, early=False):
            return fault
        raise outcome
    norms_equal, _ = _compare_norms(guard, outcome.grad_norm)
    if not norms_equal:
        return _norm_fault(replica, outcome)
    guard.passed = True
    guard.checked = share.step + 1
    guard.checked_steps += 1
    return outcome


def _is_random(
    guard: StepGuard, fault: Fault, members: int, local_digest: Callable[[], Hashable]
) -> bool:
    """Return whether randomness in the user's code, not a fault, made a replay differ. Collective.

    Args:
        members: the number of replicas that have samples.
        local_digest: computes this rank's gradient again, and returns its digest.
    """
    mesh = guard.replica.mesh
    if fault.random and not guard.passed:
        return True
    if not guard.settings.own_model:
        return False
    blames_all = len(fault.ranks) * mesh.dp.size >= members * mesh.world.size
    if blames_all and (fault.certain or members > 2):
        return True  # hardware does not fail on all ranks at once
    draws_unseeded = replay_random.draws_unseeded(local_digest)
    varies = len({local_digest() for _ in range(REPETITIONS)}) > 1
    if votes.any_true(mesh.world, draws_unseeded):
        return True
    varying_replicas = mesh.world.allreduce_object(
        {mesh.dp.rank} if varies else set(), operator.or_
    )
    return len(varying_replicas) > 1


def _share_of(guard: StepGuard, local: Batch, part: int, replayer: int) -> Batch:
    """Return the samples of data-parallel rank `part`, while rank `replayer` gets this rank's.

    Collective.

    Samples of arrays come from this rank's copy, which checks the other rank's copy too. Loaders
    and users' objects may be slow or random, so their samples are sent.
    """
    replica = guard.replica
    dp = replica.mesh.dp
    if guard.training.dataset.source().in_memory:
        largest_share = max(replica.shares or [1])
        max_samples = ceil_div(local.samples * largest_share, sum(replica.shares) or dp.size)
        buffer = sample_buffer(guard.training.device_dataset, max_samples, replica)
        x, target, samples = load_batch(
            guard.training.device_dataset, replica, local.step, buffer, part
        )
        return Batch(local.step, x, target, samples)
    specs = dp.allgather_object([(array.shape, array.dtype) for array in (local.x, local.target)])
    for array in (local.x, local.target):
        dp.send(np.ascontiguousarray(array), replayer)
    x, target = (np.empty(shape, dtype) for shape, dtype in specs[part])
    for array in (x, target):
        dp.receive(array, part).wait()
    return local._replace(x=x, target=target)


def _replay(guard: StepGuard, share: Batch, part: int, should_drop: ShouldDrop | None) -> Hashable:
    """Compute the loss and the unreduced gradients of rank `part`, and return their digests."""
    replica = guard.replica
    step = share.step
    first = sharding.shard_start(share.samples, part, replica.mesh.dp.size, shares=replica.shares)
    micro_batches = steps.cut_micro_batches(
        share.x, share.target, first, replica.settings.micro_batches
    )
    _, scale = steps.targets_and_scale(replica, share.target, share.samples, step)
    with np.errstate(all="ignore"), _seeded(guard.settings, step, part):
        loss, _ = replica.pipeline.run(
            replica.plan,
            micro_batches,
            replica.weights,
            replica.gradients,
            scale,
            step,
            should_drop=should_drop,
        )
    digests = [verify.digest(replica.gradients.flat[bucket]) for bucket in replica.buckets]
    return (repr(float(loss)), *digests)


def _verified_step(
    guard: StepGuard, share: Batch
) -> tuple[Totals | NonFiniteError, Hashable, Fault | None]:
    """Compute this rank's own gradients, and reduce them by verified collectives. Collective.

    Returns: the totals or their error; the digests, like those of `_replay`; the fault in a payload
        or sum of this rank's group, if any.
    """
    replica = guard.replica
    digests = list[str]()
    verified = verify.Verified(replica.mesh.dp)

    def filled(state: State, i: int) -> None:
        """Record the digest of full bucket i, then let the strategy reduce it."""
        digests.append(verify.digest(replica.gradients.flat[replica.buckets[i]]))
        if verified.fault is None:
            # Do not raise yet: the ranks of other groups continue, and would wait for this group.
            with contextlib.suppress(SilentCorruption):
                replica.strategy.filled(state, i)

    # The same replica, except that the `filled` above sees each bucket first.
    watched = dataclasses.replace(replica, strategy=replica.strategy._replace(filled=filled))
    outcome: Totals | NonFiniteError
    base = get_state(replica.state, Sharded)
    base.collectives = verified
    try:
        with (
            _seeded(guard.settings, share.step, replica.mesh.dp.rank),
            replica.untrained.watching(),
        ):
            outcome = steps.decide_step(watched, share.x, share.target, share.samples, share.step)
    except NonFiniteError as error:
        outcome = error
    finally:
        base.collectives = replica.mesh.dp
    return outcome, (repr(watched.local_loss), *digests), verified.fault


def _seeded(
    settings: TrainingSettings, step: int, part: int
) -> contextlib.AbstractContextManager[None]:
    """Seed a user's model, so that it draws the same numbers for these samples on any rank."""
    if not settings.own_model:
        return contextlib.nullcontext()
    return replay_random.seeded(hash((settings.seed, step, part)))


def _state_fault(replica: Replica, early: bool = True) -> Fault | None:
    """Compare the state that should be equal in all replicas; return a fault, if any. Collective.

    early: also compare the state that a step changes before it is decided.
    """
    if fault := _untrained_fault(replica):
        return fault
    digests = {}
    for entry in replica.persistent():
        is_replicated = entry.placement in ("replicated", "global", "counter")
        if not is_replicated or (entry.early and not early):
            continue
        if entry.array is None:
            digests[entry.name] = json.dumps(entry.counter)
        else:
            digests[entry.name] = verify.digest(entry.array)
    return verify.merge_faults(replica.mesh.world, verify.majority_fault(replica.mesh.dp, digests))


def _untrained_fault(replica: Replica) -> Fault | None:
    """Return the ranks whose frozen arrays or buffers have been corrupted. Collective.

    No majority is needed, and none would help: the ranks of a node may share one copy.
    """
    state = replica.untrained
    world = replica.mesh.world
    if not state.exists and not state.constants and replica.base is None:
        return None
    damaged = state.damaged()
    if replica.mesh.dp.rank in replica.idle_ranks:
        # it computes nothing with its constants, which stay damaged
        damaged = [name for name in damaged if name not in state.constants]
    local = {world.transport.ranks[world.rank]: damaged[0]} if damaged else {}
    by_rank = world.allreduce_object(local, operator.or_)
    if not by_rank:
        return None
    return Fault(
        f"bits of {by_rank[min(by_rank)]} have changed", tuple(sorted(by_rank)), certain=True
    )


def _handle_fault(guard: StepGuard, fault: Fault, when: str) -> None:
    """Drop the faulty ranks, if --guard-action allows it and two ranks remain. Collective.

    Args:
        when: for messages, as in "in step 7".
    Raises: SilentCorruption otherwise; with --elastic RankFailed, since a dropped rank ends its
        process.
    """
    replica = guard.replica
    world = replica.mesh.world
    error = verify.as_error(world, fault)
    faulty_ranks = {
        rank for rank in range(world.size) if world.transport.ranks[rank] in fault.ranks
    }
    remaining = sorted(set(range(world.size)) - faulty_ranks - replica.idle_ranks)
    wants_stop = guard.settings.guard_action == "stop"
    was_dropped = bool(faulty_ranks & replica.idle_ranks)
    if wants_stop or not fault.certain or was_dropped or len(remaining) < 2:
        error.args = (f"{error} {when}",)
        raise error
    if guard.settings.is_elastic:
        _report(guard, error, when, "left")
        guard.training.job.events.flush()
        world.barrier()
        if world.rank in faulty_ranks:
            deadlines.quit()
        world.barrier()
        raise RankFailed("a rank has left after silent corruption")
    _report(guard, error, when, "dropped")
    replica.idle_ranks |= faulty_ranks
    transfer.broadcast_state(replica, remaining[0])
    replica.strategy.restored(replica.state)
    guard.training.allocate()


_ACTIONS = {
    "repeated": "the run goes on with the repeated step",
    "dropped": "the other ranks take over the samples",
    "left": "the other ranks go on",
}


def _report(guard: StepGuard, error: SilentCorruption, when: str, action: str) -> None:
    """Report corruption after which the run goes on. `action` is a key of _ACTIONS."""
    record = {
        "ranks": list(error.ranks),
        "hosts": list(error.hosts),
        "action": action,
        "message": f"{error} {when}",
    }
    guard.corruptions.append(record)
    events = guard.training.job.events
    events.emit("corruption", guard.training.progress.step, record)
    events.warn(
        f"{error} {when}; {_ACTIONS[action]}. Faulty hardware may have computed wrong values, and "
        "earlier ones may remain in the model. If the same host is named again, exclude it with "
        "sbatch --exclude=HOST, and resume from a checkpoint before the first warning."
    )

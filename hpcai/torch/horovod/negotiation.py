"""Decides which collectives run, and in which order: those that all ranks have requested by name.

There is no background thread. Calls wait in a table until a rank needs a result. That rank then
meets the other ranks, which arrive as soon as they need a result too. They compare their tables and
run the calls that all of them have.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from hpcai.comm import Communicator, checks, job
from hpcai.errors import HpcaiError, RankFailed, RankMismatch, StallError, UsageError
from hpcai.torch.backend.group import ProcessGroupHpcai
from hpcai.torch.horovod import timeline
from hpcai.torch.horovod.collectives import COLLECTIVES, HorovodCollective

# Why a rank meets the others.
WAITS = "waits"  # for a result
POLLS = "looks"  # for a result, without waiting
JOINED = "joined"  # it has no more calls of its own


class HorovodArgumentError(UsageError, ValueError):
    """An invalid argument. Horovod programs expect a ValueError."""


class HorovodInternalError(RankMismatch, RuntimeError):
    """Ranks request different calls under one name, or wait for different calls.

    Horovod programs expect a RuntimeError.
    """


class PendingCall:
    """A collective that this rank has requested, and its outcome.

    Attributes:
        how: the arguments that are the same on all ranks, such as the operation.
        signature: what ranks compare: the kind's name, `how`, and for each tensor its
            dtype, shape and number of sparse dims.
        results: once the call has run, a tensor for each of `tensors`.
        error: the error, if the call has failed.
    """

    def __init__(
        self, name: str, kind: HorovodCollective, how: Any, tensors: Sequence[torch.Tensor]
    ):
        self.name = name
        self.kind = kind
        self.how = how
        self.tensors = tensors
        self.requested_ns = time.time_ns()
        first_dim = 1 if kind.ragged else 0
        tensor_specs = tuple(
            (x.dtype, tuple(x.shape[first_dim:]), _sparse_dims(x)) for x in tensors
        )
        self.signature = (kind.name, how, tensor_specs)
        self.results: Sequence[torch.Tensor] | None = None
        self.error: HpcaiError | None = None


class RankStatus(NamedTuple):
    """A rank's message in a meeting.

    Attributes:
        why: WAITS, POLLS or JOINED.
        awaited: the name of the call that it needs.
        signatures: those of its pending calls, by name.
    """

    why: str
    awaited: str
    signatures: dict[str, Any]


def _sparse_dims(x: torch.Tensor) -> int:
    """Return the number of sparse dimensions of a tensor; 0 if it is dense."""
    return x.sparse_dim() if x.is_sparse else 0


@functools.lru_cache(maxsize=1 << 14)
def _digest(name: str, signature: Any) -> int:
    """Return a hash of a call, which is equal on all ranks that request the same call."""
    digest = hashlib.blake2b(repr((name, signature)).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little")


class Negotiation:
    """The pending calls of a group of ranks."""

    def __init__(self, comm: Communicator):
        self.group = ProcessGroupHpcai(comm, None, owns=False)
        self.awaited = ""
        self._calls: dict[str, PendingCall] = {}
        self._unnamed: Counter[str] = Counter()
        self._joins = 0
        self._active = list(range(comm.size))
        self._arrival_ns = np.zeros(comm.size, np.uint64)

    def request(
        self,
        kind: HorovodCollective,
        how: Any,
        tensors: Sequence[torch.Tensor],
        name: str | None = None,
    ) -> PendingCall:
        """Add a call to the table.

        Calls without a name are matched by their order. Calls of different kinds may share a name.
        Raises: HorovodArgumentError.
        """
        if name is None:
            self._unnamed[kind.name] += 1
            name = f"noname.{self._joins}.{self._unnamed[kind.name]}"
        name = f"{kind.name}.{name}"
        if name in self._calls:
            raise HorovodArgumentError(
                f"{kind.name}: a call named {name!r} has not ended; give another name, or "
                "synchronize it first"
            )
        call = PendingCall(name, kind, how, tensors)
        self._calls[name] = call
        return call

    def wait(self, call: PendingCall) -> Sequence[torch.Tensor]:
        """Return the results of a call, once all ranks have requested it.

        Raises: the call's error.
        """
        while not self._ended(call):
            self._meet(WAITS, call.name)
        if call.error is not None:
            raise call.error
        assert call.results is not None
        return call.results

    def poll(self, call: PendingCall) -> bool:
        """Return whether a call has finished, after at most one meeting with the other ranks."""
        if not self._ended(call):
            self._meet(POLLS, call.name)
        return self._ended(call)

    def join(self) -> int:
        """Contribute zeros to the other ranks' sums until all ranks have joined.

        Return the rank that joined last.
        """
        joins_before = self._joins
        while self._joins == joins_before:
            last = self._meet(JOINED, "join")
        return last

    @property
    def has_joined_ranks(self) -> bool:
        """Whether a rank had joined at the latest meeting, and waits for the others."""
        return len(self._active) < self.group.comm.size

    def _ended(self, call: PendingCall) -> bool:
        return call.results is not None or call.error is not None

    def _meet(self, why: str, awaited: str) -> int:
        """Meet the other ranks, and run the calls that all have requested.

        why, awaited: see RankStatus.

        Return the last rank to join, or -1 until all have.
        """
        comm = self.group.enter()
        self.awaited = awaited
        try:
            # Usually all tables are equal, which one hash shows without sending them.
            digest = 0
            if why != JOINED:
                total = sum(_digest(*entry) for entry in self._pending_signatures().items())
                digest = total % (1 << 64)
            rows = np.zeros((comm.size, 2), np.uint64)
            rows[comm.rank] = digest, time.time_ns()
            comm.allgather(rows)
            digests, self._arrival_ns = rows.T
            timeline.record_meeting()
            # A digest of 0 stands for a rank that has joined.
            if digests[0] and (digests == digests[0]).all():
                self._run([self._calls.pop(name) for name in sorted(self._calls)])
                return -1
            statuses = comm.allgather_object(RankStatus(why, awaited, self._pending_signatures()))
            return self._run_common(statuses)
        except (StallError, RankFailed) as error:
            raise type(error)(f"in need of {awaited!r}: {error}") from error

    def _pending_signatures(self) -> dict[str, Any]:
        return {name: call.signature for name, call in self._calls.items()}

    def _run_common(self, statuses: list[RankStatus]) -> int:
        """Run the calls that all active ranks have requested, in the first active rank's order.

        A rank is active until it joins. Return the last rank to join, or -1 until all have.
        """
        active = [rank for rank, status in enumerate(statuses) if status.why != JOINED]
        if not active:
            last = max(self._active)
            self._active = list(range(len(statuses)))
            self._joins += 1
            self._unnamed.clear()
            return last
        self._active = active
        candidates = statuses[active[0]].signatures
        ready = [
            name for name in candidates if all(name in statuses[rank].signatures for rank in active)
        ]
        if not ready and all(statuses[rank].why == WAITS for rank in active):
            raise self._mark_shared(HorovodInternalError(_describe_deadlock(statuses, active)))
        runnable = []
        for name in ready:
            call = self._calls.pop(name, None) or _zero_call(name, candidates[name])
            problem = _mismatch(name, statuses)
            if problem is None:
                runnable.append(call)
            else:
                call.error = self._mark_shared(problem)
        self._run(runnable)
        return -1

    def _mark_shared(self, error: HorovodInternalError) -> HorovodInternalError:
        """Mark an error of the whole group as raised everywhere, if the group is the whole job."""
        error.everywhere = job.has_all(self.group.comm)
        return error

    def _run(self, ready: list[PendingCall]) -> None:
        """Run calls; neighboring calls of one kind run together."""
        for _, group in itertools.groupby(ready, key=lambda call: (call.kind.name, call.how)):
            batch = list(group)
            begun_ns = time.time_ns()
            try:
                tensors = [x for call in batch for x in call.tensors]
                outputs = batch[0].kind.run(self.group, batch[0].how, tensors)
            except UsageError as error:  # all ranks raise it, since their calls are equal
                for call in batch:
                    call.error = error
                continue
            for call in batch:
                call.results = outputs[: len(call.tensors)]
                outputs = outputs[len(call.tensors) :]
                describe = functools.partial(_describe, call.signature)
                timeline.record_call(
                    call.name,
                    call.kind.name,
                    describe,
                    call.requested_ns,
                    begun_ns,
                    self._arrival_ns,
                )


def _zero_call(name: str, signature: Any) -> PendingCall:
    """Return the call that a rank makes after it has joined: with zeros."""
    kind, how, tensor_specs = signature
    zeros = [_zeros(*spec) for spec in tensor_specs]
    return PendingCall(name, COLLECTIVES[kind], how, zeros)


def _zeros(dtype: torch.dtype, shape: tuple[int, ...], sparse_dims: int) -> torch.Tensor:
    """Return zeros with the signature of another rank's tensor."""
    if not sparse_dims:
        return torch.zeros(shape, dtype=dtype)
    indices = torch.empty(sparse_dims, 0, dtype=torch.int64)
    values = torch.empty(0, *shape[sparse_dims:], dtype=dtype)
    return torch.sparse_coo_tensor(indices, values, shape, check_invariants=True)


def _mismatch(name: str, statuses: list[RankStatus]) -> HorovodInternalError | None:
    """Return the error of a call that differs between ranks or needs a joined rank; else None."""
    ranks_by_signature: dict[Any, list[int]] = {}
    for rank, status in enumerate(statuses):
        if name in status.signatures:
            ranks_by_signature.setdefault(status.signatures[name], []).append(rank)
    if len(ranks_by_signature) > 1:
        differing = _differing_tensors([tensors for _, _, tensors in ranks_by_signature])
        shown = "; ".join(
            f"{checks.name_ranks(ranks)}: {_describe(signature, differing)}"
            for signature, ranks in ranks_by_signature.items()
        )
        return HorovodInternalError(f"ranks ask for different things by the name {name!r}. {shown}")
    signature, ranks = next(iter(ranks_by_signature.items()))
    kind, how, _ = signature
    if len(ranks) < len(statuses) and not COLLECTIVES[kind].allows_joined_ranks(how):
        joined = checks.name_ranks([rank for rank in range(len(statuses)) if rank not in ranks])
        return HorovodInternalError(
            f"{name!r} is {_describe(signature)}, which needs all ranks, but {joined} joined: only "
            "sums and averages go on"
        )
    return None


def _differing_tensors(sides: list[Any]) -> list[int]:
    """Return the indices of the tensors that differ; all if their numbers differ, or none does.

    sides: for each distinct signature of a call, the descriptions of its tensors.
    """
    differing = [
        i for i, signatures in enumerate(zip(*sides, strict=False)) if len(set(signatures)) > 1
    ]
    lengths = {len(side) for side in sides}
    if differing and len(lengths) == 1:
        return differing
    return list(range(max(lengths)))


def _describe(signature: Any, indices: Sequence[int] = ()) -> str:
    """Describe a call's signature, with the tensors at these indices or else the first ones."""
    kind, how, tensors = signature
    picked = [tensors[i] for i in indices or range(len(tensors)) if i < len(tensors)]
    shown = ", ".join(_describe_tensor(*each) for each in picked[: checks.MAX_NAMED_RANKS])
    shown = shown or "nothing"
    if len(picked) > checks.MAX_NAMED_RANKS:
        shown += " ..."
    call = kind if how is None else f"{kind} {how}"
    return f"{call} of {shown}"


def _describe_tensor(dtype: torch.dtype, shape: tuple[int, ...], sparse_dims: int) -> str:
    text = str(dtype).removeprefix("torch.") + str(list(shape))
    return f"sparse {text}" if sparse_dims else text


def _describe_deadlock(statuses: list[RankStatus], active: list[int]) -> str:
    """Describe a deadlock: every rank waits for a call that some other rank has not requested."""
    waiters: dict[str, list[int]] = {}
    for rank in active:
        waiters.setdefault(statuses[rank].awaited, []).append(rank)
    waits = []
    for name, ranks in waiters.items():
        absent = [rank for rank in active if name not in statuses[rank].signatures]
        waits.append(
            f"{checks.name_ranks(ranks)}: for {name!r}, of which {checks.name_ranks(absent)} did "
            "not ask"
        )
    return f"all ranks wait, and none of their calls can begin. {'; '.join(waits)}"

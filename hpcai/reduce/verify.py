"""Checks for silent corruption: ranks compare digests of arrays that must have the same bits, and
name the rank that differs.

`require_equal` compares copies, `replay` repeats a computation on a neighbor, and `Verified` checks
the payloads and sums of collectives. A repetition runs on another rank, since a broken core repeats
its own error.
Sources: Hochschild et al., "Cores that don't count", HotOS 2021; Dixit et al., arXiv:2102.11245.
"""

from __future__ import annotations

import contextlib
import hashlib
import operator
import os
import socket
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

import numpy as np

from hpcai.checkpoint.shards import checksum
from hpcai.comm import pipelined
from hpcai.comm.checks import name_ranks
from hpcai.comm.communicator import Communicator
from hpcai.comm.levels import Levels
from hpcai.comm.votes import all_true, any_true, distinct
from hpcai.core.xp import Array, copy_into, namespace, to_host
from hpcai.errors import RankMismatch, SilentCorruption

FURTHER_SHIFTS = (2, 0, 1)
"""If two results differ, the next rank computes the part too, and then the first two ranks compute
it again.
"""

SEGMENT_BYTES = 1 << 20
"""`Verified.allreduce` reduces this many bytes at a time, so that its copies stay small and in the
cache.
"""

_FOLDS: dict[str, np.ufunc] = {"sum": np.add, "mean": np.add, "max": np.maximum, "min": np.minimum}


class Fault(NamedTuple):
    """A difference between bits that must be equal.

    problem: in words. ranks: the ranks at fault, numbered as in the job. certain: if False, only
    some of these ranks are at fault. random: whether a computation gave another result each time,
    on every rank.
    """

    problem: str
    ranks: tuple[int, ...]
    certain: bool
    random: bool = False


def digest(array: Any) -> str:
    """Return the 128 bits of xxh3 of an array's bytes, as text."""
    return checksum(np.ascontiguousarray(to_host(array)).reshape(-1).view(np.uint8).data)


def require_equal(comm: Communicator, arrays: Mapping[str, Array]) -> None:
    """Check that all ranks have the same bits in these arrays, such as parameters and optimizer
    state.

    Collective.

    Args:
        comm: the ranks.
        arrays: by their names in messages.
    Raises: SilentCorruption, on all ranks, which names the ranks that differ from the majority;
        without a majority, all ranks.
    Cost: one pass over the arrays, and a short message.

    >>> from hpcai.comm import threads
    >>> threads.run(3, lambda comm: require_equal(comm, {"w": np.float32([comm.rank == 1])}))
    Traceback (most recent call last):
    hpcai.errors.SilentCorruption: silent corruption on rank 1 ...: the copies of w differ
    """
    if fault := outvoted(comm, _digests(arrays, "require_equal")):
        raise as_error(comm, fault)


def replay(comm: Communicator, compute: Callable[[int], Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return `compute(comm.rank)`, after the next rank has computed the same bits. Collective.

    Args:
        comm: the ranks, which need the same kind of processor and the same number of threads.
        compute: takes the number of a rank, and returns that rank's results by name, such as the
            gradients of its samples. The result must depend on nothing else, so seed random numbers
            by step and rank. This rank's own results are computed last, so all calls may write into
            the same arrays.
    Returns: this rank's results.
    Raises: SilentCorruption, on all ranks. A third rank decides which of two ranks is wrong.
    Cost: a second call of `compute`, and a pass over both results; after a difference, three more
        calls.

    >>> from hpcai.comm import threads
    >>> threads.run(2, lambda comm: replay(comm, lambda rank: {"square": (rank + 2) ** 2}))
    [{'square': 4}, {'square': 9}]
    """

    def digest_at(shift: int) -> Hashable:
        return tuple(_digests(compute((comm.rank - shift) % comm.size), "replay").items())

    replayed = digest_at(1)
    results = compute(comm.rank)
    if fault := cross_check(
        comm, tuple(_digests(results, "replay").items()), replayed, digest_at, "a result"
    ):
        raise as_error(comm, fault)
    return results


def _digests(arrays: Mapping[str, Any], caller: str) -> dict[str, Hashable]:
    if not isinstance(arrays, Mapping):
        raise TypeError(
            f"{caller} expected arrays by name, such as a dict, got {type(arrays).__name__}"
        )
    plain = {
        name: array if hasattr(array, "__cuda_array_interface__") else np.asarray(array)
        for name, array in arrays.items()
    }
    if objects := [name for name, array in plain.items() if array.dtype.hasobject]:
        raise TypeError(
            f"{caller} expected arrays of numbers, got Python objects in {objects[0]!r}"
        )
    return {name: digest(array) for name, array in plain.items()}


def outvoted(comm: Communicator, values: Mapping[str, Hashable]) -> Fault | None:
    """Return the ranks whose values differ from the majority's; None if all ranks have the same
    values.

    Collective.
    """
    if all_true(comm, comm.broadcast_object(dict(values)) == dict(values)):
        return None
    gathered = comm.allgather_object(dict(values))
    names = dict.fromkeys(name for of_rank in gathered for name in of_rank)
    differing = [name for name in names if len({of_rank.get(name) for of_rank in gathered}) > 1]
    if not differing:
        return None
    ballots = [tuple(of_rank.get(name) for name in differing) for of_rank in gathered]
    winner, votes = Counter(ballots).most_common(1)[0]
    certain = 2 * votes > comm.size
    ranks = [rank for rank, ballot in enumerate(ballots) if ballot != winner or not certain]
    return Fault(
        f"the copies of {', '.join(map(str, differing[:3]))} differ", _in_job(comm, ranks), certain
    )


def cross_check(
    comm: Communicator,
    own: Hashable,
    replayed: Hashable,
    digest_at: Callable[[int], Hashable],
    result: str,
    members: Sequence[int] = (),
    world: Communicator | None = None,
) -> Fault | None:
    """Compare each member's result with the next member's replay.

    Return None if all are equal. Collective over `world`.

    own, replayed: the digests of this rank's part and of the previous member's. digest_at(shift):
    computes the part of the member `shift` places before this rank, and returns its digest; all
    ranks of `world` call it together. result: the name of a result in messages. members: the ranks
    that take part; default: all. world: all ranks that `digest_at` communicates with.
    """
    members = members or range(comm.size)

    def by_part(rounds: list[tuple[int, Hashable]]) -> list[list[tuple[int, Hashable]]]:
        """Return for each part its (rank, digest) pairs."""
        parts: list[list[tuple[int, Hashable]]] = [[] for _ in members]
        gathered = comm.allgather_object(rounds)
        for place, rank in enumerate(members):
            for shift, value in gathered[rank]:
                parts[(place - shift) % len(members)].append((rank, value))
        return parts

    rounds = [(0, own), (1, replayed)]
    differs = False
    if not _cancel_out(comm, members, own, replayed):
        differs = any(first != second for (_, first), (_, second) in by_part(rounds))
    if not (differs if world is None or world is comm else any_true(world, differs)):
        return None
    rounds += [(shift, digest_at(shift)) for shift in FURTHER_SHIFTS]
    wrong = set[int]()
    suspects = set[int]()
    random = False
    for pairs in by_part(rounds):
        witnesses = Counter(value for _, value in set(pairs))
        confirmed = [value for value, count in witnesses.items() if count > 1]
        if len(confirmed) == 1:  # two ranks do not make the same error
            wrong |= {rank for rank, value in pairs if value != confirmed[0]}
        elif len(witnesses) > 1:
            suspects |= {rank for rank, _ in pairs}
            random |= len(witnesses) == len(pairs)
    if not wrong | suspects:
        return None
    problem = f"{result} differs from its replay on another rank"
    return Fault(problem, _in_job(comm, wrong | suspects), not suspects, random)


def _cancel_out(
    comm: Communicator, members: Sequence[int], own: Hashable, replayed: Hashable
) -> bool:
    """Return whether every member's result has the same text as its replay, without gathering them.

    Collective.

    A result and its replay are hashed with the number of their part, so equal pairs vanish from the
    XOR over all members.
    """
    mark = 0
    if comm.rank in members:
        place = members.index(comm.rank)
        for part, value in ((place, own), ((place - 1) % len(members), replayed)):
            mark ^= int.from_bytes(
                hashlib.blake2b(repr((part, value)).encode(), digest_size=16).digest(), "little"
            )
    return comm.allreduce_object(mark, operator.xor) == 0


def merged(comm: Communicator, fault: Fault | None) -> Fault | None:
    """Return the faults that groups of ranks of `comm` have found as one, on all ranks. Collective."""
    faults = list(filter(None, distinct(comm, fault)))
    if len(faults) < 2:
        return next(iter(faults), None)
    return faults[0]._replace(
        ranks=tuple(sorted({rank for fault in faults for rank in fault.ranks})), certain=False
    )


def _in_job(comm: Communicator, ranks: Iterable[int]) -> tuple[int, ...]:
    return tuple(sorted(comm.transport.ranks[rank] for rank in ranks))


def as_error(comm: Communicator, fault: Fault) -> SilentCorruption:
    """Return the error for a fault that all ranks of `comm` know, with the hosts of the ranks at
    fault.

    Collective.
    """
    cores = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else set()
    own_rank = comm.transport.ranks[comm.rank]
    own_place = {own_rank: (socket.gethostname(), cores)} if own_rank in fault.ranks else {}
    places = comm.allreduce_object(own_place, operator.or_)
    hosts = tuple(dict.fromkeys(places[rank][0] for rank in fault.ranks))
    cores = places[fault.ranks[0]][1]
    core = f", core {min(cores)}" if len(fault.ranks) == len(cores) == 1 else ""
    place = (
        f"host{'s' * (len(hosts) > 1)} {', '.join(hosts[:8])}{' and more' * (len(hosts) > 8)}{core}"
    )
    who = f"{'' if fault.certain or len(fault.ranks) == 1 else 'one of '}{name_ranks(list(fault.ranks))}"
    return SilentCorruption(
        f"silent corruption on {who} ({place}): {fault.problem}", fault.ranks, hosts, fault.certain
    )


class Verified:
    """The collectives of a communicator, with checks. Reducers take it in place of a communicator.

    The receiver of each payload compares it with the sender's digest, and two ranks compute each
    part of a sum. For a reducer that compresses by node, that holds for the sums and copies on each
    node, and for the payloads between nodes.

    Args:
        comm: the ranks.
    Raises: SilentCorruption, on all ranks, from each collective. A damaged payload names both its
        sender and its receiver.
    Cost: `allreduce` sends 1.5 times the bytes of a ring, and makes several passes over them.

    >>> from hpcai.comm import threads
    >>> threads.run(2, lambda comm: Verified(comm).allreduce(np.float32([1, comm.rank])).tolist())
    [[2.0, 1.0], [2.0, 1.0]]
    """

    def __init__(self, comm: Communicator):
        self.comm = comm
        self.rank = comm.rank
        self.size = comm.size
        self.layout = comm.layout
        self.fault: Fault | None = None

    def levels(self) -> Levels | None:
        """Return this rank's node and rail with the same checks; None if there is only one level.

        Collective at first.
        """
        levels = self.comm.levels()
        if levels is None:
            return None
        node = Verified(levels.node)
        rail = Verified(levels.rail)

        @contextlib.contextmanager
        def phase() -> Iterator[None]:
            with contextlib.suppress(SilentCorruption):  # only one node or rail knows of it so far
                yield
            if fault := merged(self.comm, node.fault or rail.fault):
                self._fail(fault)

        return levels._replace(node=node, rail=rail, phase=phase)

    def allreduce(self, x: Array, op: str = "sum", *, algorithm: str = "auto") -> Array:
        """Reduce a C-contiguous array in place, in the order of the ranks, and return it.

        Collective.

        op: "sum", "mean" (of floating-point numbers), "max" or "min". algorithm: is ignored.
        A cupy array is reduced in a copy in host memory, where the digests are computed.
        """
        if namespace(x) is not np and x.flags.c_contiguous:
            copy_into(x, self.allreduce(to_host(x), op))
            return x
        if not isinstance(x, np.ndarray) or not x.flags.c_contiguous or not x.flags.writeable:
            raise ValueError("Verified.allreduce expected a writeable, C-contiguous numpy array")
        if op not in _FOLDS or (op == "mean" and x.dtype.kind in "biu"):
            raise ValueError(
                f"Verified.allreduce expected sum, max, min, or the mean of floats; got {op!r} of "
                f"{x.dtype}"
            )
        if len(calls := sorted(distinct(self.comm, f"{op} of {x.size} {x.dtype}"))) > 1:
            raise RankMismatch(
                f"Verified.allreduce expected the same call on all ranks, got {calls[0]} and "
                f"{calls[1]}"
            )
        flat = x.reshape(-1)
        length = max(SEGMENT_BYTES // x.itemsize, 1024 * self.size)
        for start in range(0, flat.size, length):
            self._reduce_segment(flat[start : start + length], op)
        return x

    def _reduce_segment(self, segment: Array, op: str) -> None:
        size = self.size
        width = -(-segment.size // self.size)
        chunks = [segment[rank * width : (rank + 1) * width] for rank in range(size)]
        rows = np.empty((size, width), segment.dtype)
        sent = list[str]()

        def fold(shift: int) -> Array:
            """Return the fold of the chunk of the rank `shift` places before this one."""
            for rank, row in enumerate(rows):
                chunk = chunks[(rank - shift) % size]
                row[: chunk.size] = chunk
                row[chunk.size :] = 0
            if not sent:  # every later round must deliver the same bits
                sent.extend(digest(rows[(rank + shift) % size]) for rank in range(size))
            self._exchange(rows, [sent[(rank - shift) % size] for rank in range(size)])
            return _fold_rows(rows, op)

        replayed = digest(fold(1))
        folded = fold(0)
        own = digest(folded)
        if fault := cross_check(
            self.comm, own, replayed, lambda shift: digest(fold(shift)), "a sum"
        ):
            self._fail(fault)
        rows[self.rank] = folded
        self._gather(rows, own)
        segment[:] = rows.reshape(-1)[: segment.size]

    def reduce_scatter(self, x: Array, op: str = "sum") -> Array:
        """Run `allreduce`, and return this rank's chunk."""
        return self.allreduce(x, op).reshape(-1)[self.comm.chunk(x.size)]

    def broadcast(self, x: Array, root: int = 0) -> Array:
        """Call Communicator.broadcast, and check the received array."""
        payloads = [x if rank == root else np.empty(0) for rank in range(self.size)]
        own = digest(payloads[self.rank])
        self.comm.broadcast(x, root)
        self._require_intact(payloads, self.comm.allgather(_as_rows([own] * self.size)))
        return x

    def alltoall(self, x: Array) -> Array:
        """Call Communicator.alltoall, and check the received rows."""
        self._exchange(x, [digest(row) for row in x])
        return x

    def allgather(self, x: Array) -> Array:
        """Call Communicator.allgather, and check the received chunks."""
        self._gather(x, digest(x.reshape(-1)[self.comm.chunk(x.size)]))
        return x

    def allgather_each(self, arrays: Iterable[Array]) -> Iterator[Array]:
        """Run `allgather` on several arrays in turn."""
        return pipelined.allgather_in_turn(self, arrays)

    def exchange_each(
        self, arrays: Iterable[Array], own: Callable[[Array], Array]
    ) -> Iterator[Array]:
        """Run `alltoall`, `own` and `allgather` on several arrays in turn."""
        return pipelined.exchange_in_turn(self, arrays, own)

    def _exchange(self, rows: Array, digests: list[str]) -> None:
        self.comm.alltoall(rows)
        self._require_intact(list(rows), self.comm.alltoall(_as_rows(digests)))

    def _gather(self, x: Array, own: str) -> None:
        flat = self.comm.allgather(x).reshape(-1)
        chunks = [flat[self.comm.chunk(x.size, rank)] for rank in range(self.size)]
        self._require_intact(chunks, self.comm.allgather(_as_rows([own] * self.size)))

    def _require_intact(self, payloads: list[Array], expected: Array) -> None:
        """Raise SilentCorruption unless on all ranks the payloads, one from each rank, have the
        expected digests.
        """
        damaged = (_as_rows([digest(payload) for payload in payloads]) != expected).any(1)
        if not self.comm.allreduce(np.array([damaged.any()]), "max")[0]:
            return
        senders = self.comm.allgather_object(np.flatnonzero(damaged).tolist())
        links = [
            (sender, receiver)
            for receiver, of_receiver in enumerate(senders)
            for sender in of_receiver
        ]
        common = set.intersection(*map(set, links))  # a rank that is an end of all damaged payloads
        sender, receiver = (self.comm.transport.ranks[rank] for rank in links[0])
        more = f", and {len(links) - 1} more" * (len(links) > 1)
        ranks = _in_job(self.comm, common or {rank for link in links for rank in link})
        problem = f"a payload from rank {sender} to rank {receiver} differs from its digest{more}"
        self._fail(Fault(problem, ranks, len(ranks) == 1))

    def _fail(self, fault: Fault) -> NoReturn:
        self.fault = fault
        raise as_error(self.comm, fault)


def _fold_rows(rows: Array, op: str) -> Array:
    """Return the fold of the rows, from the first to the last. 16-bit floats are summed in f32 and
    rounded once.
    """
    total = rows[0].astype(
        np.float32 if rows.itemsize == 2 and rows.dtype.kind not in "iu" else rows.dtype
    )
    with np.errstate(all="ignore"):
        for row in rows[1:]:
            _FOLDS[op](total, row.astype(total.dtype, copy=False), out=total)
        if op == "mean":
            total /= len(rows)
        return total.astype(rows.dtype, copy=False)


def _as_rows(digests: list[str]) -> Array:
    return np.frombuffer(bytearray.fromhex("".join(digests)), np.uint8).reshape(len(digests), -1)

"""Checks for silent data corruption.

Ranks compare digests of arrays that must have the same bits, and name the rank that differs.

`require_equal` compares copies, `replay` repeats a computation on a neighbor, and `Verified` checks
the payloads and sums of collectives. A repetition runs on another rank, since a broken core repeats
its own error.
Sources: Hochschild et al., "Cores that don't count", HotOS 2021; Dixit et al., arXiv:2102.11245.
"""

from __future__ import annotations

import contextlib
import hashlib
import operator
import socket
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple, NoReturn, cast

import numpy as np
import xxhash

from hpcai.comm import taking_out
from hpcai.comm.algorithms import compressed
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.algorithms.schedule import OnNode, split
from hpcai.comm.base import domains, votes
from hpcai.comm.base.levels import Levels
from hpcai.comm.base.protocols import Transport
from hpcai.comm.base.votes import all_true, any_true, distinct
from hpcai.comm.checking import checks
from hpcai.comm.checking.checks import name_ranks
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors.python import PythonExecutor, Routine
from hpcai.comm.launch import topology
from hpcai.common.integers import ceil_div
from hpcai.common.xp import (
    Array,
    accumulation_dtype,
    copy_into,
    namespace,
    on_host,
    subclass_problem,
    to_host,
)
from hpcai.errors import RankMismatch, SilentCorruption

TIEBREAK_SHIFTS = (2, 0, 1)
"""The extra replays after two results differ: on a third rank, then again on the first two."""

SEGMENT_BYTES = 1 << 20
"""`Verified.allreduce` reduces this many bytes at a time, so that its copies stay in the cache."""

MAX_NAMED_HOSTS = 8
"""An error message names at most this many hosts."""

_FOLDS: dict[str, np.ufunc] = {"sum": np.add, "mean": np.add, "max": np.maximum, "min": np.minimum}


class Fault(NamedTuple):
    """A difference between bits that must be equal.

    Attributes:
        problem: a description for the error message.
        ranks: the ranks at fault, numbered as in the job.
        certain: if False, only some of these ranks are at fault.
        random: whether a computation gave a different result each time, on every rank.
    """

    problem: str
    ranks: tuple[int, ...]
    certain: bool
    random: bool = False


def digest(array: Any) -> str:
    """Return the 128 bits of xxh3 of an array's bytes, as text."""
    return xxhash.xxh3_128_hexdigest(
        np.ascontiguousarray(to_host(array)).reshape(-1).view(np.uint8).data
    )


def require_equal(comm: Communicator, arrays: Mapping[str, Array]) -> None:
    """Check that all ranks have the same bits in these arrays, such as parameters. Collective.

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
    if fault := majority_fault(comm, _digests(arrays, "require_equal")):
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
        """Compute the results of the rank `shift` places before this one; return their digests."""
        return tuple(_digests(compute((comm.rank - shift) % comm.size), "replay").items())

    replayed_digests = digest_at(1)
    results = compute(comm.rank)
    own_digests = tuple(_digests(results, "replay").items())
    fault = cross_check(comm, own_digests, replayed_digests, digest_at, "a result")
    if fault:
        raise as_error(comm, fault)
    return results


def _digests(arrays: Mapping[str, Any], caller: str) -> dict[str, Hashable]:
    """Return each array's digest by its name. Raises: TypeError."""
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


def majority_fault(comm: Communicator, values: Mapping[str, Hashable]) -> Fault | None:
    """Return the ranks whose values differ from the majority's; None if all agree. Collective."""
    rank0_values = comm.broadcast_object(dict(values))
    if all_true(comm, rank0_values == dict(values)):
        return None
    all_values = comm.allgather_object(dict(values))
    names = dict.fromkeys(name for rank_values in all_values for name in rank_values)
    differing = []
    for name in names:
        variants = {rank_values.get(name) for rank_values in all_values}
        if len(variants) > 1:
            differing.append(name)
    if not differing:
        return None

    ballots = [tuple(map(rank_values.get, differing)) for rank_values in all_values]
    winner, winner_count = Counter(ballots).most_common(1)[0]
    has_majority = 2 * winner_count > comm.size
    ranks = [rank for rank, ballot in enumerate(ballots) if ballot != winner or not has_majority]
    problem = f"the copies of {', '.join(map(str, differing[:3]))} differ"
    return Fault(problem, _job_ranks(comm, ranks), certain=has_majority)


def cross_check(
    comm: Communicator,
    own: Hashable,
    replayed: Hashable,
    digest_at: Callable[[int], Hashable],
    result: str,
    members: Sequence[int] = (),
    world: Communicator | None = None,
) -> Fault | None:
    """Compare each member's result with the next member's replay. Collective over `world`.

    Args:
        comm: the ranks.
        own: the digest of this rank's part.
        replayed: this rank's digest of the previous member's part.
        digest_at: `digest_at(shift)` computes the part of the member `shift` places before this
            rank, and returns its digest. All ranks of `world` call it together.
        result: what to call a result in messages.
        members: the ranks that take part; default: all.
        world: all ranks that `digest_at` communicates with.
    Returns: the fault, or None if all results equal their replays.
    """
    members = members or range(comm.size)
    rounds = [(0, own), (1, replayed)]  # (shift, digest)
    differs = False
    if not _replays_match(comm, members, own, replayed):
        parts = _gather_by_part(comm, members, rounds)
        differs = any(first != second for (_, first), (_, second) in parts)
    if world is not None and world is not comm:
        differs = any_true(world, differs)
    if not differs:
        return None

    # Compute every part three more times, to find out who is wrong.
    rounds += [(shift, digest_at(shift)) for shift in TIEBREAK_SHIFTS]
    wrong = set[int]()
    suspects = set[int]()
    is_random = False
    for pairs in _gather_by_part(comm, members, rounds):  # each (rank, digest) of one part
        ranks_per_digest = Counter(value for _, value in set(pairs))
        confirmed = [value for value, count in ranks_per_digest.items() if count > 1]
        if len(confirmed) == 1:  # two ranks do not make the same error
            wrong |= {rank for rank, value in pairs if value != confirmed[0]}
        elif len(ranks_per_digest) > 1:
            suspects |= {rank for rank, _ in pairs}
            is_random |= len(ranks_per_digest) == len(pairs)
    if not wrong and not suspects:
        return None
    problem = f"{result} differs from its replay on another rank"
    return Fault(
        problem, _job_ranks(comm, wrong | suspects), certain=not suspects, random=is_random
    )


def _gather_by_part(
    comm: Communicator, members: Sequence[int], rounds: list[tuple[int, Hashable]]
) -> list[list[tuple[int, Hashable]]]:
    """Gather all ranks' (shift, digest), and return each part's (rank, digest). Collective."""
    parts: list[list[tuple[int, Hashable]]] = [[] for _ in members]
    gathered = comm.allgather_object(rounds)
    for index, rank in enumerate(members):
        for shift, value in gathered[rank]:
            parts[(index - shift) % len(members)].append((rank, value))
    return parts


def _replays_match(
    comm: Communicator, members: Sequence[int], own: Hashable, replayed: Hashable
) -> bool:
    """Return whether every member's result has the same text as its replay, without gathering them.

    Collective.

    A result and its replay are hashed with the number of their part, so equal pairs vanish from the
    XOR over all members.
    """
    combined = 0
    if comm.rank in members:
        part = members.index(comm.rank)
        previous_part = (part - 1) % len(members)
        combined = _hash_part(part, own) ^ _hash_part(previous_part, replayed)
    return comm.allreduce_object(combined, operator.xor) == 0


def _hash_part(part: int, value: Hashable) -> int:
    text = repr((part, value)).encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=16).digest(), "little")


def merge_faults(comm: Communicator, fault: Fault | None) -> Fault | None:
    """Merge the faults that groups of ranks have found into one, on all ranks. Collective."""
    faults = list(filter(None, distinct(comm, fault)))
    if not faults:
        return None
    if len(faults) == 1:
        return faults[0]
    ranks = {rank for fault in faults for rank in fault.ranks}
    return faults[0]._replace(ranks=tuple(sorted(ranks)), certain=False)


def _job_ranks(comm: Communicator, ranks: Iterable[int]) -> tuple[int, ...]:
    return tuple(sorted(comm.transport.ranks[rank] for rank in ranks))


def as_error(comm: Communicator, fault: Fault) -> SilentCorruption:
    """Return the error for a fault that all ranks know, naming the hosts at fault. Collective."""
    cores = topology.own_cpus()
    job_rank = comm.transport.ranks[comm.rank]
    local = {job_rank: (socket.gethostname(), cores)} if job_rank in fault.ranks else {}
    locations = comm.allreduce_object(local, operator.or_)
    host_of = {rank: host for rank, (host, _) in locations.items()}
    hosts = tuple(dict.fromkeys(host_of[rank] for rank in fault.ranks))

    label = "hosts" if len(hosts) > 1 else "host"
    where = f"{label} {', '.join(hosts[:MAX_NAMED_HOSTS])}"
    if len(hosts) > MAX_NAMED_HOSTS:
        where += " and more"
    _, cores = locations[fault.ranks[0]]
    if len(fault.ranks) == 1 and len(cores) == 1:
        where += f", core {min(cores)}"

    who = name_ranks(list(fault.ranks))
    if not fault.certain and len(fault.ranks) != 1:
        who = f"one of {who}"
    message = f"silent corruption on {who} ({where}): {fault.problem}"
    return SilentCorruption(message, fault.ranks, hosts, fault.certain)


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
    >>> threads.run(2, lambda comm: Verified(comm).allreduce(np.ones(2), out="new").tolist())
    [[2.0, 2.0], [2.0, 2.0]]
    """

    def __init__(self, comm: Communicator):
        self.comm = comm
        self.rank = comm.rank
        self.size = comm.size
        self.layout = comm.layout
        self.fault: Fault | None = None
        is_reordered = len(self.layout.nodes) == 1 and domains.are_interleaved(self.layout.domains)
        self._fold_order = domains.order(self.layout.domains) if is_reordered else slice(None)

    def levels(self) -> Levels | None:
        """Return this rank's node and rail with the same checks; None if there is only one level.

        The first call is collective.
        """
        levels = self.comm.levels()
        if levels is None:
            return None
        node = Verified(levels.node)
        rail = Verified(levels.rail)

        @contextlib.contextmanager
        def phase() -> Iterator[None]:
            """Delay a SilentCorruption until the block ends, and then raise it on all ranks."""
            with contextlib.suppress(SilentCorruption):  # only one node or rail knows of it so far
                yield
            if fault := merge_faults(self.comm, node.fault or rail.fault):
                self._fail(fault)

        return levels._replace(node=node, rail=rail, phase=phase)

    @taking_out
    def allreduce(self, x: Array, op: str = "sum", *, algorithm: str = "auto") -> None:
        """Reduce a C-contiguous array in place, in the order of a node's folds. Collective.

        A cupy array is reduced in a copy in host memory, where the digests are computed.

        Args:
            x: the array.
            op: "sum", "mean" (of floating-point numbers), "max" or "min".
            algorithm: is ignored.
        """
        if problem := subclass_problem(x):
            raise TypeError(f"Verified.allreduce {problem}")
        if namespace(x) is not np and x.flags.c_contiguous:
            copy = to_host(x)
            self.allreduce(copy, op)
            copy_into(x, copy)
            return
        if not isinstance(x, np.ndarray) or not x.flags.c_contiguous or not x.flags.writeable:
            raise ValueError("Verified.allreduce expected a writeable, C-contiguous numpy array")
        if op not in _FOLDS or (op == "mean" and x.dtype.kind in "biu"):
            raise ValueError(
                f"Verified.allreduce expected sum, max, min, or the mean of floats; got {op!r} of "
                f"{x.dtype}"
            )
        self._require_same_call("allreduce", f"{op} of {x.size} {x.dtype}")
        flat = x.reshape(-1)
        length = max(SEGMENT_BYTES // x.itemsize, 1024 * self.size)
        for start in range(0, flat.size, length):
            self._reduce_segment(flat[start : start + length], op)

    def _reduce_segment(self, segment: Array, op: str) -> None:
        """Reduce each chunk on two ranks, compare their results, and gather the chunks.

        The result replaces `segment`. Raises: SilentCorruption, on all ranks.
        """
        size = self.size
        width = ceil_div(segment.size, size)
        chunks = [segment[rank * width : (rank + 1) * width] for rank in range(size)]
        rows = np.empty((size, width), segment.dtype)
        sent_digests = list[str]()

        def fold(shift: int) -> Array:
            """Return the fold of the chunk of the rank `shift` places before this one."""
            for rank, row in enumerate(rows):
                chunk = chunks[(rank - shift) % size]
                row[: chunk.size] = chunk
                row[chunk.size :] = 0
            if not sent_digests:  # every later round must deliver the same bits
                sent_digests.extend(digest(rows[(rank + shift) % size]) for rank in range(size))
            self._exchange(rows, [sent_digests[(rank - shift) % size] for rank in range(size)])
            return _fold_rows(rows[self._fold_order], op)

        replayed_digest = digest(fold(1))
        folded = fold(0)
        own_digest = digest(folded)
        fault = cross_check(
            self.comm, own_digest, replayed_digest, lambda shift: digest(fold(shift)), "a sum"
        )
        if fault:
            self._fail(fault)
        rows[self.rank] = folded
        self._gather(rows, own_digest)
        segment[:] = rows.reshape(-1)[: segment.size]

    def reduce_scatter(self, x: Array, op: str = "sum") -> Array:
        """Run `allreduce`, and return this rank's chunk."""
        return self.allreduce(x, op, out=x).reshape(-1)[self.comm.chunk(x.size)]

    def broadcast(self, x: Array, root: int = 0) -> Array:
        """Call Communicator.broadcast, and check the received array."""
        payloads = [x if rank == root else np.empty(0) for rank in range(self.size)]
        local_digest = digest(payloads[self.rank])
        self.comm.broadcast(x, root)
        self._require_intact(payloads, self.comm.allgather, [local_digest] * self.size)
        return x

    @taking_out
    def alltoall(self, x: Array) -> None:
        """Call Communicator.alltoall, and check the received rows."""
        self._exchange(x, [digest(row) for row in x])

    @taking_out
    def allgather(self, x: Array) -> None:
        """Call Communicator.allgather, and check the received chunks."""
        self._gather(x, digest(x.reshape(-1)[self.comm.chunk(x.size)]))

    def compressed_mean(
        self, call: CompressedCall, runs: Sequence[Array], residual: Array | None, key: int = 0
    ) -> float:
        """Internal: as Communicator.compressed_mean, with the same bits, in host memory."""
        self._require_same_call("compressed_mean", f"a mean {call.description}")
        if problem := votes.first(self.comm, checks.bucket_problem(call, runs, residual)):
            raise problem
        levels = self.levels()
        transport = _DigestingTransport(self.comm.transport)
        executor = PythonExecutor(cast(Transport, transport), levels and levels.node._run_step)
        routine = Routine(compressed.build(self.layout, self.rank, call, opens=False))
        phase = levels.phase() if levels else contextlib.nullcontext()
        with on_host([residual, *runs]) as arrays, phase:
            executor.run(routine, 1, tuple(arrays), call.kind, key)
        sent = [digest(np.array(digests, "S")) for digests in transport.sent]
        received = [np.array(digests, "S") for digests in transport.received]
        self._require_intact(received, self.comm.alltoall, sent)
        return executor.coding_s

    def _run_step(self, step: OnNode, x: Array, *_: Any) -> bool:
        """Run a schedule's step on this node. A fault is only noted, since other nodes go on."""
        with contextlib.suppress(SilentCorruption):
            if step.kind in checks.REDUCING:
                self.allreduce(x)
            elif step.kind == "broadcast":
                self.broadcast(x, step.root)
            elif len(step.owners) == self.size:
                self.allgather(x.view(np.float32))
            else:
                for index, owner in enumerate(step.owners):
                    chunk = split(x.size, len(step.owners), index)
                    self.broadcast(x.view(np.float32)[chunk], owner)
        return True

    def _require_same_call(self, method: str, description: str) -> None:
        calls = sorted(distinct(self.comm, description))
        if len(calls) > 1:
            raise RankMismatch(
                f"Verified.{method} expected the same call on all ranks, got {calls[0]} and "
                f"{calls[1]}"
            )

    def _exchange(self, rows: Array, digests: list[str]) -> None:
        self.comm.alltoall(rows)
        self._require_intact(list(rows), self.comm.alltoall, digests)

    def _gather(self, x: Array, local_digest: str) -> None:
        self.comm.allgather(x)
        flat = x.reshape(-1)
        chunks = [flat[self.comm.chunk(x.size, rank)] for rank in range(self.size)]
        self._require_intact(chunks, self.comm.allgather, [local_digest] * self.size)

    def _require_intact(
        self, payloads: list[Array], exchange: Callable[[Array], object], digests: list[str]
    ) -> None:
        """Raise SilentCorruption on all ranks if any received payload differs from its digest.

        payloads: one from each sender.
        exchange: the collective, in place, that brings each sender's digest from its `digests`.
        """
        expected = _digest_rows(digests)
        exchange(expected)
        actual = _digest_rows([digest(payload) for payload in payloads])
        damaged = (actual != expected).any(1)
        is_any_damaged = np.array([damaged.any()])
        self.comm.allreduce(is_any_damaged, "max")
        if not is_any_damaged[0]:
            return

        senders_by_receiver = self.comm.allgather_object(np.flatnonzero(damaged).tolist())
        links = [
            (sender, receiver)
            for receiver, senders in enumerate(senders_by_receiver)
            for sender in senders
        ]
        # Blame the ranks that are an end of every damaged link; if there is none, all ends.
        ends = [set(link) for link in links]
        ranks = _job_ranks(self.comm, set.intersection(*ends) or set.union(*ends))
        sender, receiver = (self.comm.transport.ranks[rank] for rank in links[0])
        problem = f"a payload from rank {sender} to rank {receiver} differs from its digest"
        if len(links) > 1:
            problem += f", and {len(links) - 1} more"
        self._fail(Fault(problem, ranks, certain=len(ranks) == 1))

    def _fail(self, fault: Fault) -> NoReturn:
        self.fault = fault
        raise as_error(self.comm, fault)


class _DigestingTransport:
    """Passes a schedule's messages on, and keeps their digests by peer, in their order."""

    def __init__(self, transport: Transport):
        self._transport = transport
        self.sent: list[list[str]] = [[] for _ in range(transport.size)]
        self.received: list[list[str]] = [[] for _ in range(transport.size)]

    def send(self, x: Array, peer: int, lane: int) -> Any:
        """As Transport.send."""
        self.sent[peer].append(digest(x))
        return self._transport.send(x, peer, lane)

    def receive(self, x: Array, peer: int, lane: int) -> Any:
        """As Transport.receive."""
        message = self._transport.receive(x, peer, lane)
        index = len(self.received[peer])
        self.received[peer].append("")

        def wait() -> None:
            message.wait()
            self.received[peer][index] = digest(x)

        return SimpleNamespace(wait=wait)


def _fold_rows(rows: Array, op: str) -> Array:
    """Fold the rows from first to last. 16-bit floats are summed in f32 and rounded once."""
    total = rows[0].astype(accumulation_dtype(rows.dtype))
    with np.errstate(all="ignore"):
        for row in rows[1:]:
            _FOLDS[op](total, row.astype(total.dtype, copy=False), out=total)
        if op == "mean":
            total /= len(rows)
        return total.astype(rows.dtype, copy=False)


def _digest_rows(digests: list[str]) -> Array:
    return np.frombuffer(bytearray.fromhex("".join(digests)), np.uint8).reshape(len(digests), -1)

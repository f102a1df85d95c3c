"""One real rank in a job of any size whose other ranks do not exist.

The communicator, the cost model, the schedules and the native executor are real. The executor calls
stubs of MPI_Isend, MPI_Irecv and MPI_Test, which count and complete at once. Afterwards the array
gets the values that it would have if every rank had given what this rank gave. What only rank 0
knows is recorded in a job as rank 0, and played back in jobs as other ranks.

Left out: the node's shared memory (its steps are dropped from the schedules, and it opens no
descriptors), MPI's own memory and collectives, the watchdog, the trial of the links, and the
messages that find a layout or a split.
Only powers of two and data parallelism work.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import pickle
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np

from hpcai.comm import communicator
from hpcai.comm.algorithms import schedule
from hpcai.comm.base import tree
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.calls import objects
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors.dispatch import Dispatch
from hpcai.comm.executors.native import NativeExecutor
from hpcai.comm.transport import splitting
from hpcai.comm.transport.mpi import abi, library
from hpcai.comm.transport.mpi.transport import Family, MpiTransport
from hpcai.comm.transport.shared_memory import node
from hpcai.comm.transport.shared_memory.node import NOT_HERE
from hpcai.common.xp import Array
from hpcai.ops import native

MAX_ARRAY_BYTES = 1 << 26

DIGEST_BYTES = schedule.DIGEST.nbytes

Recording = dict[tuple[int, int], list[bytes]]
"""Broadcasts in order, by the size and the stride of their group.

Rank 0's node and rail stand for all nodes and rails.
"""

_INT = ctypes.c_int
_POINTER = ctypes.c_void_p
_Start = ctypes.CFUNCTYPE(_INT, _POINTER, _INT, _INT, _INT, _INT, _INT, _POINTER)
_Test = ctypes.CFUNCTYPE(_INT, _POINTER, ctypes.POINTER(_INT), _POINTER)

_MPI = SimpleNamespace(
    ERRORS_RETURN=None, BYTE=SimpleNamespace(handle=0), Is_finalized=lambda: True
)


@dataclass
class Traffic:
    """What the rank has done so far.

    messages, sent_bytes: sent to other ranks, not through shared memory. peers: the ranks to which
    they went.
    schedule_steps: in all kept schedules. scratch_bytes: the most that a schedule needs.
    object_gathers: how often each module has all-gathered Python objects.
    """

    messages: int = 0
    sent_bytes: int = 0
    peers: set[int] = field(default_factory=set)
    schedule_steps: int = 0
    scratch_bytes: int = 0
    object_gathers: Counter[str] = field(default_factory=Counter)

    def count(self, peer: int, nbytes: int) -> None:
        """Count a message to a rank of the job."""
        self.messages += 1
        self.sent_bytes += nbytes
        self.peers.add(peer)


class StubJob:
    """The job that one rank believes in.

    recording: what rank 0 has broadcast. Rank 0 writes it, and another rank reads it.
    """

    def __init__(self, ranks: int, per_node: int, rank: int, recording: Recording):
        self.ranks = ranks
        self.per_node = per_node
        self.rank = rank
        self.traffic = Traffic()
        self.groups: list[range] = []
        self.next_splits: list[range] = []
        self._recording = recording
        self._played = Counter[tuple[int, int]]()
        self._last_receive = (-1, 0, 0)
        # unseen by tracemalloc
        self._inputs = np.frombuffer(mmap.mmap(-1, MAX_ARRAY_BYTES), np.uint8)
        self._functions = _Start(self._isend), _Start(self._irecv), _Test(self._test)

    @property
    def own_node(self) -> range:
        """The ranks on this rank's node."""
        first = self.rank - self.rank % self.per_node
        return range(first, first + self.per_node)

    @contextlib.contextmanager
    def running(self) -> Iterator[Callable[[], Communicator]]:
        """Put the stubs in place, and yield a function that makes the communicator of all ranks."""
        addresses = [ctypes.cast(function, _POINTER).value for function in self._functions]
        replaced = [
            (library, "load", lambda: _MPI),
            (abi, "functions", lambda MPI: addresses),
            (abi, "handle_bytes", lambda MPI: ctypes.sizeof(_INT)),
            (
                node,
                "attach",
                lambda transport, _: _StubNode(transport.size) if transport.size > 1 else None,
            ),
            (splitting, "find_layout", self._find_layout),
            (tree, "reduce_bytes", self._reduce_bytes),
            (tree, "broadcast_bytes", self._broadcast_bytes),
            (
                objects,
                "allgather",
                lambda comm, value: self.allgather_objects(comm.transport, pickle.dumps(value)),
            ),
        ]
        wrapped: list[tuple[Any, str, Any]] = [
            (NativeExecutor, "compile", self._compile),
            (Communicator, "compressed_mean", self._compressed_mean),
            (Communicator, "__init__", self._make_communicator),
            (Dispatch, "run", self._execute),
            (communicator, "split_levels", self._split_levels),
        ]
        with contextlib.ExitStack() as stack:
            for owner, name, stub in replaced:
                stack.enter_context(mock.patch.object(owner, name, stub))
            for target in wrapped:
                stack.enter_context(wrapping(*target))
            yield lambda: Communicator(_StubTransport(self, range(self.ranks), None))

    # The functions that the native executor calls.

    def _isend(
        self, data: int, nbytes: int, datatype: int, peer: int, tag: int, comm: int, request: int
    ) -> int:
        self.traffic.count(self.groups[comm][peer], nbytes)
        source, inbox, room = self._last_receive
        if source == peer and min(room, nbytes) >= DIGEST_BYTES:
            # in an opening, the peer makes the same call
            ctypes.memmove(inbox, data, DIGEST_BYTES)
        self._last_receive = (-1, 0, 0)
        return 0

    def _irecv(
        self, data: int, nbytes: int, datatype: int, peer: int, tag: int, comm: int, request: int
    ) -> int:
        self._last_receive = (peer, data, nbytes)
        return 0

    def _test(self, request: int, flag: Any, status: int) -> int:
        self._last_receive = (-1, 0, 0)
        flag[0] = 1
        return 0

    def _compile(self, compile: Callable[..., Any], executor: NativeExecutor, routine: Any) -> Any:
        steps = routine.schedule.steps
        self.traffic.schedule_steps += len(steps)
        self.traffic.scratch_bytes = max(self.traffic.scratch_bytes, routine.schedule.scratch_bytes)
        kept = [step for step in steps if not isinstance(step, schedule.OnNode)]
        return compile(routine._replace(schedule=routine.schedule._replace(steps=kept)))

    # The values of collectives.

    def _make_communicator(
        self, make: Callable[..., None], comm: Communicator, *arguments: Any, **keywords: Any
    ) -> None:
        make(comm, *arguments, **keywords)
        fast_path = comm._fast_path

        def with_values(kind: str, x: Array, op: str, root: int, out: Any = None) -> int:
            if out is not None:
                return NOT_HERE
            return self._run(comm, lambda: fast_path(kind, x, op, root), kind, x, op, root)

        comm._fast_path = with_values

    def _execute(self, run: Callable[..., Any], comm: Any, call: Any, x: Array, *rest: Any) -> None:
        if comm.size > 1:
            self._run(
                comm, lambda: run(comm, call, x, *rest) or 0, call.kind, x, call.op, call.choice
            )

    def _compressed_mean(
        self, mean: Callable[..., float], comm: Communicator, call: Any, runs: Any, *rest: Any
    ) -> float:
        """Run it on a copy, since the records that it decodes have never arrived."""
        (x,) = runs
        return mean(comm, call, [self._inputs[: x.nbytes].view(x.dtype)], None)

    def _run(
        self,
        comm: Communicator,
        collective: Callable[[], int],
        kind: str,
        x: Array,
        op: str,
        root: int,
    ) -> int:
        """Run the real collective if it has messages, and then give x its values."""
        flat = x.reshape(-1)
        if len(comm.layout.nodes) > 1:
            given = self._inputs[: x.nbytes].view(x.dtype)
            given[:] = flat
            status = collective()
            flat[:] = given
            if status != node.DONE:
                return status
        # too long to record in every step
        is_gradient = len(comm.layout.nodes) == 1 and x.dtype.kind == "f"
        if kind == "broadcast" and root == 0 and not is_gradient:
            raw = flat.view(np.uint8)
            raw[:] = np.frombuffer(self._of_root(comm.transport, raw.tobytes()), np.uint8)
        else:
            _as_if_all_gave(flat, kind, op, comm.rank, comm.size)
        return node.DONE

    def _of_root(self, transport: Any, own: bytes) -> bytes:
        """Return what the first rank of a group has in place of `own`."""
        group = len(transport.ranks), transport.ranks.step
        if self.rank == 0:
            self._recording.setdefault(group, []).append(own)
        if transport.rank == 0:
            return own
        self._played[group] += 1
        return self._recording[group][self._played[group] - 1]

    def _find_layout(self, transport: Any, is_whole: bool = True) -> NodeLayout:
        on_node = max(1, self.per_node // transport.ranks.step)
        starts = range(0, transport.size, on_node)
        return NodeLayout.of_nodes(
            [range(start, min(start + on_node, transport.size)) for start in starts]
        )

    def _split_levels(self, split_levels: Callable[..., Any], comm: Communicator) -> Any:
        rail = range(self.rank % self.per_node, self.ranks, self.per_node)
        self.next_splits = [self.own_node, rail]
        try:
            return split_levels(comm)
        finally:
            self.next_splits = []

    # Python values.

    def _reduce_bytes(
        self, transport: Any, raw: bytes, merge: Callable[[bytes, bytes], bytes], root: int = 0
    ) -> bytes:
        parent, children = tree.relatives(transport.rank, transport.size, root)
        for _ in children:  # a child's subtree has as many ranks as were merged so far
            raw = merge(raw, raw)
        if parent is not None:
            self.traffic.count(transport.ranks[parent], len(raw))
        return raw

    def _broadcast_bytes(self, transport: Any, raw: bytes, root: int = 0) -> bytes:
        if root == 0:
            raw = self._of_root(transport, raw)
        for child in tree.relatives(transport.rank, transport.size, root)[1]:
            self.traffic.count(transport.ranks[child], len(raw))
        return raw

    def allgather_objects(self, transport: Any, raw: bytes) -> list[Any]:
        """Return the first rank's value and copies of this rank's.

        If all ranks take part, count the call for its module.
        """
        if transport.size == self.ranks:
            self._count_object_gather()
        of_root = self._of_root(transport, raw)
        return [pickle.loads(raw if rank else of_root) for rank in range(transport.size)]

    def _count_object_gather(self) -> None:
        frame: Any = sys._getframe()
        while frame.f_globals["__name__"] in (
            __name__,
            "hpcai.comm.watchdog.guard",
        ) or frame.f_code.co_name in ("allgather_object", "guarded"):
            frame = frame.f_back
        self.traffic.object_gathers[frame.f_globals["__name__"]] += 1


def wrapping(owner: Any, name: str, wrapper: Callable[..., Any]) -> Any:
    """Return a context in which a function or method calls `wrapper(the original, its
    arguments...)`.
    """
    original = getattr(owner, name)
    return mock.patch.object(
        owner, name, lambda *arguments, **keywords: wrapper(original, *arguments, **keywords)
    )


def _as_if_all_gave(x: Array, kind: str, op: str, rank: int, size: int) -> None:
    """Replace this rank's flat array by the result of a collective to which all ranks have given
    the same.
    """
    if op == "sum":
        x *= x.dtype.type(size)
    elif kind == "alltoall" or (kind == "allgather" and x.dtype.kind != "f" and x.size % size == 0):
        rows = x.reshape(size, -1)
        own = rows[rank].copy()
        # others' may be longer; every codec decodes zeros
        is_payload = kind == "allgather" and x.dtype == np.uint8
        rows[:] = 0 if is_payload else own
        rows[rank] = own


class _StubTransport(MpiTransport):
    """Some ranks of a `StubJob`, without MPI."""

    def __init__(self, job: StubJob, members: range, family: Family | None):
        handle = len(job.groups)
        job.groups.append(members)
        comm = SimpleNamespace(
            rank=members.index(job.rank),
            size=len(members),
            handle=handle,
            Set_errhandler=lambda _: None,
        )
        super().__init__(comm, family, members)
        self._job = job

    def node_color(self) -> int:
        return self._job.own_node.start

    def exchange(self, value: Any) -> list[Any]:
        return self._job.allgather_objects(self, pickle.dumps(value))

    def agree(self, key: Sequence[int]) -> bool:
        return True

    def split(self, color: int | None, key: int) -> MpiTransport:
        members = self._job.next_splits.pop(0) if self._job.next_splits else self._job.own_node
        return _StubTransport(self._job, members, self.family)

    def among(self, members: Sequence[int], tag: int) -> MpiTransport:
        assert list(members) == [self.rank], "only data parallelism is supported"
        return _StubTransport(self._job, range(self._job.rank, self._job.rank + 1), self.family)

    def shared(self, bytes_per_rank: int) -> Array:
        return np.frombuffer(mmap.mmap(-1, self.size * bytes_per_rank), np.uint8)

    def serves_threads(self, concurrently: bool = False) -> bool:
        return True

    def describe(self) -> str:
        return "stub MPI"


class _StubNode:
    """Stands for a node's shared memory. Its barrier is real, and waits for nobody."""

    has_cross_memory_attach = True
    notices_ends = True

    def __init__(self, size: int):
        self._size = size
        self._slot = np.frombuffer(mmap.mmap(-1, native.slot_bytes()), np.uint8)
        self.native = native.node(0, 1, self._slot, 60.0, False)

    def empty(self, shape: Any, dtype: Any) -> Array:
        return np.zeros(shape, dtype)

    def parts(self, x: Array) -> list[Array]:
        return [x] * self._size

    def addresses(self, x: Array) -> list[int]:
        return [x.ctypes.data] * self._size

"""The native executor (kernels/cpu/network), which calls MPI itself and runs without the GIL.

Its waits advance the program's own messages, run signal handlers, enforce the timeout, and yield
the core to a thread that computes.
"""

from __future__ import annotations

import itertools
import os
import threading
import time
import weakref
from array import array
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, NoReturn

from hpcai.comm.algorithms.schedule import (
    Await,
    Check,
    Code,
    Compare,
    Copy,
    Fetch,
    Fold,
    OnNode,
    Pack,
    Receive,
    Send,
    Span,
)
from hpcai.comm.base.protocols import Transport, is_encrypted
from hpcai.comm.checking import checks
from hpcai.comm.executors.python import LANE, Buffers, Routine
from hpcai.comm.launch import host, placement
from hpcai.comm.launch.launcher import launch
from hpcai.comm.transport import tcp_ring
from hpcai.comm.transport.mpi import abi
from hpcai.comm.transport.mpi.requests import AGREEMENT
from hpcai.comm.transport.mpi.transport import MpiTransport
from hpcai.comm.transport.shared_memory import node as shared_memory
from hpcai.comm.transport.shared_memory.node import (
    LINK_FAILED,
    MISMATCH,
    NESTED,
    STALLED,
    Node,
)
from hpcai.comm.watchdog import timeouts
from hpcai.common import log
from hpcai.common.xp import FOLD_CODES
from hpcai.errors import RankFailed
from hpcai.ops import native, wire

ACTIONS = (
    "SEND",
    "RECEIVE",
    "WAIT",
    "FOLD",
    "COPY",
    "WIDEN",
    "NARROW",
    "ON_NODE",
    "COMPARE",
    "CHECK",
    "PACK",
    "FETCH",
    "ENCODE",
    "DECODE",
)
SEND, RECEIVE, WAIT, FOLD, COPY, WIDEN, NARROW, ON_NODE, COMPARE, CHECK, PACK, FETCH = range(12)
ENCODE, DECODE = range(12, len(ACTIONS))

OFFSET_BITS = 44
"""A place is the number of a buffer, followed by so many bits of an offset in it."""


class Row(NamedTuple):
    """A step for the kernels (kernels/cpu/network/executor.hpp).

    ON_NODE: `peer` is the root. If `slot` is 1, `left` is the place of `out`. The table of its
    owners begins at `right`, which is -1 if they are the first ranks. That of its windows
    (kernels/cpu/node/work.hpp) begins at `windows`.
    FETCH: it has `owners` of the routine's pieces, from `slot` on. `right` is the longest offer,
    `kind` is 1 if it is short, and `peer` is 1 if it has one reader.
    ENCODE, DECODE: its table begins at `slot`, `kind` is the format, and `left` is `out`.
    """

    action: int
    place: int = 0
    left: int = 0
    right: int = 0
    nbytes: int = 0
    slot: int = 0
    peer: int = 0
    divisor: int = 1
    kind: int = 0
    itemsize: int = 1
    owners: int = 0
    windows: int = -1
    lag: int = -1


class PackRule(NamedTuple):
    """A `Pack` for the kernels. Its `Row` has the index of this rule as its `slot`."""

    array: int
    elements: int
    itemsize: int
    parts: int
    first_chunk: int
    chunk_step: int
    chunks: int
    offset: int
    length: int
    slots: int
    slot_itemsize: int
    cell_length: int
    pitch: int
    first_slot: int
    unpacks: int


def why_not(transport: Transport) -> str:
    """Return why the native executor cannot serve this transport; empty if it can."""
    if os.environ.get("HPCAI_EXECUTOR") == "python":
        return "$HPCAI_EXECUTOR says so"
    if not native.is_native():
        return "the kernels are not built"
    if not isinstance(transport, MpiTransport):
        return "the ranks are threads"
    if is_encrypted(transport):
        return "messages travel over TLS"
    if abi.functions(transport.MPI):
        return ""
    reason = "the binary interface of this MPI is unknown"
    if transport.ranks[transport.rank] == 0:
        log.notice_once(f"collectives between nodes run in Python, which is slower: {reason}")
    return reason


def binding(transport: MpiTransport, lane: int) -> tuple[Any, ...]:
    """Return what the kernels need to send on a lane of a transport that they can serve."""
    MPI = transport.MPI
    library = [*(abi.functions(MPI) or ()), transport.comm.handle, MPI.BYTE.handle]
    members = [] if transport.members == range(transport.size) else list(transport.members)
    return library, abi.handle_bytes(MPI), transport.first_tag + lane, transport.size, members


def surroundings(node: Node | None) -> tuple[Any, bool, bool]:
    """Return what an executor's waits need: the node, whether it is crowded, and a spare core."""
    is_oversubscribed = launch().local_size > host.node_cores()
    return None if node is None else node.native, is_oversubscribed, placement.has_spare_core()


class NativeExecutor:
    """Runs one rank's schedules over MPI. native: the kernels' object, which has the fast path."""

    def __init__(self, transport: MpiTransport, node: Node | None):
        """node: the shared memory of this rank's node; None if the rank is alone there."""
        self.transport = transport
        self.node = node
        self._connections: tcp_ring.TcpConnections | None = None
        self.native = native.kernels().Executor(*binding(transport, LANE), *surroundings(node))
        self.native.rank = transport.rank
        self.native.timeout_s = transport.timeout_s
        self.native.serve_python(
            threading.main_thread().ident, transport.expected, progress_of(transport)
        )

    @property
    def waiting_since(self) -> float:
        """As Communicator.waiting_since, for waits on messages."""
        return float(self.native.waiting_since)

    @property
    def waited_s(self) -> float:
        """As Communicator.waited_s: the waits in openings."""
        return float(self.native.waited_s)

    @property
    def coding_s(self) -> float:
        """The seconds spent in `Code` steps."""
        return float(self.native.coding_s)

    @staticmethod
    def compile(routine: Routine) -> Any:
        """Return what `run` takes."""
        return native.kernels().Executor.compile(
            *_tables(routine),
            routine.schedule.scratch_bytes,
            FOLD_CODES.get(routine.dtype, checks.BYTES),
            FOLD_CODES.get(routine.fold_dtype, checks.BYTES),
            checks.FOLD_NUMBERS[routine.op],
            int(routine.link),
        )

    def run(self, routine: Any, digest: int, arrays: Buffers, name: str, key: int = 0) -> int:
        """As PythonExecutor.run. It may also return NESTED."""
        status: int = self.native.run(routine, digest, arrays, key)
        if status and status not in (MISMATCH, NESTED):
            self.raise_failure(status, name)
        return status

    def use(self, connections: tcp_ring.TcpConnections | None) -> None:
        """Keep the connections for the routines that ask for them; None drops them."""
        self._connections = connections
        if connections is not None and connections.descriptors:
            self.native.connect(*connections.descriptors)
        else:
            self.native.disconnect()

    def raise_failure(self, status: int, name: str) -> NoReturn:
        """Raise the error of the call `name`, which this rank has left half-way."""
        raise_failure(self.native, self.transport, self.node, status, name)


def raise_failure(
    executor: Any, transport: Any, node: Node | None, status: int, name: str
) -> NoReturn:
    """As NativeExecutor.raise_failure, for the kernels' executor of CPUs or of GPUs."""
    if executor.failed_on_node:
        assert node is not None
        if status != STALLED:
            node.raise_failure(status, name)
        node.raise_if_lost(name, node.native.missing())
    if status == STALLED:
        raise timeouts.stall_error(transport, name, transport.missing)
    rank = transport.ranks[transport.rank]
    if status == LINK_FAILED and executor.is_on_connections:
        time.sleep(tcp_ring.ENDING_S)
        reason = os.strerror(executor.link_error)
        raise RankFailed(
            f"another rank failed while rank {rank} waited in {name}, on a connection to a "
            f"neighbor: {reason}"
        )
    if status == LINK_FAILED:
        with transport.failing(AGREEMENT):
            raise transport.MPI.Exception(executor.link_error)
    assert status == shared_memory.ABANDONED
    raise RankFailed(
        f"rank {rank} cannot call {name}: another rank failed in an earlier call{transport.advice}"
    )


def progress_of(transport: Transport) -> Callable[[], None]:
    """Return `transport.progress`, without keeping the transport alive."""
    method = weakref.WeakMethod(transport.progress)

    def progress() -> None:
        if (alive := method()) is not None:
            alive()

    return progress


def _tables(routine: Routine) -> tuple[bytes, bytes, bytes, bytes]:
    """Return the rows, rules, pieces and coding tables of a routine, as 64-bit integers."""
    rows: list[Row] = []
    rules: list[PackRule] = []
    pieces: list[bytes] = []
    piece_count = 0
    tables = array("q")
    for step in routine.schedule.steps:
        if isinstance(step, Pack):
            rows.append(Row(PACK, slot=len(rules)))
            rules.append(_rule(step))
        elif isinstance(step, Fetch):
            row = Row(
                FETCH,
                _place(step.offer),
                right=step.longest,
                nbytes=step.offer.nbytes,
                slot=piece_count,
                peer=step.has_one_reader,
                kind=step.is_short,
                owners=len(step.pieces),
            )
            rows.append(row)
            pieces.append(step.pieces.tobytes())
            piece_count += len(step.pieces)
        elif isinstance(step, Code):
            form = wire.kernel_number(routine.schedule.form)
            row = Row(
                DECODE, _place(step.values), slot=len(tables), divisor=step.divisor, kind=form
            )
            rows.append(row._replace(action=ENCODE, left=_place(step.out)) if step.out else row)
            tables.frombytes(step.table().tobytes())
        elif isinstance(step, OnNode):
            row = _row(step)
            if step.owners != range(len(step.owners)):
                row = row._replace(right=len(tables))
                tables.extend(step.owners)
            if step.windows:
                row = row._replace(windows=len(tables))
                tables.extend([*step.windows.starts, step.span.nbytes])
                tables.extend(itertools.accumulate(step.windows.lengths, initial=0))
            rows.append(row)
        else:
            rows.append(_row(step))
    return _as_integers(rows), _as_integers(rules), b"".join(pieces), tables.tobytes()


def _as_integers(table: Iterable[tuple[int, ...]]) -> bytes:
    return array("q", itertools.chain.from_iterable(table)).tobytes()


def _place(span: Span) -> int:
    return span.buffer << OFFSET_BITS | span.start


def _rule(step: Pack) -> PackRule:
    """Return a packing step as the rule that the native executor reads."""
    pieces, slots, unpacks = step
    return PackRule(
        array=_place(pieces.array),
        elements=pieces.array.nbytes // pieces.itemsize,
        itemsize=pieces.itemsize,
        parts=pieces.parts,
        first_chunk=pieces.chunks.start,
        chunk_step=pieces.chunks.step,
        chunks=len(pieces.chunks),
        offset=pieces.offset,
        length=pieces.length,
        slots=_place(slots.span),
        slot_itemsize=slots.itemsize,
        cell_length=slots.cell_length,
        pitch=slots.pitch,
        first_slot=slots.first,
        unpacks=unpacks,
    )


def _row(step: Send | Receive | Await | Fold | Copy | OnNode | Compare | Check) -> Row:
    """Return a step of a schedule as a row of the native executor's table."""
    match step:
        case Send(slot, peer, span):
            return Row(SEND, _place(span), nbytes=span.nbytes, slot=slot, peer=peer)
        case Receive(slot, peer, span):
            return Row(RECEIVE, _place(span), nbytes=span.nbytes, slot=slot, peer=peer)
        case Await(slot):
            return Row(WAIT, slot=slot)
        case Fold(out, left, right, divisor):
            return Row(FOLD, _place(out), _place(left), _place(right), out.nbytes, divisor=divisor)
        case Copy(out, source):
            action_by_out_bytes = {
                source.nbytes: COPY,
                2 * source.nbytes: WIDEN,
                source.nbytes / 2: NARROW,
            }
            action = action_by_out_bytes[out.nbytes]
            return Row(action, _place(out), _place(source), nbytes=out.nbytes)
        case OnNode(kind, span, itemsize, owners, root, out_span, divisor):
            kind_code = checks.NATIVE_KINDS.index(kind)
            row = Row(
                ON_NODE,
                _place(span),
                right=-1,
                nbytes=step.nbytes,
                peer=root,
                divisor=divisor,
                kind=kind_code,
                itemsize=itemsize,
                owners=len(owners),
                lag=-1 if step.lag is None else step.lag,
            )
            if out_span is None:
                return row
            return row._replace(slot=1, left=_place(out_span))
        case Compare(span):
            return Row(COMPARE, _place(span))
        case Check():
            return Row(CHECK)

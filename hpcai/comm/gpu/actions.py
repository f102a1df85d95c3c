"""The list of actions that a call on GPU arrays is prepared as, whatever its route.

An *action* is a launch, a copy, an event, a meeting of the node's hosts, a message, or a call of
NCCL. kernels/cpu/gpu/replay.cpp replays the list. Work goes to the call's stream unless an action
names another.

An *operand* is an integer: a constant, or a `Value` that is known only at the replay plus a
constant. So `SCRATCH + 64` is an address, and one list serves any arrays and any stream.
"""

from __future__ import annotations

import contextlib
from array import array
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from hpcai.common.integers import round_up
from hpcai.common.xp import Array
from hpcai.ops.gpu.collective_launches import KernelCall

# As in kernels/cpu/gpu/replay.hpp, which lists the operands of each action.
ACTIONS = (
    *("LAUNCH", "COPY", "FILL", "RECORD", "STREAM_WAIT", "HOST_WAIT", "MEET"),
    *("SEND", "RECEIVE", "MESSAGE_WAIT", "NCCL_REDUCE", "NCCL_ALLGATHER", "NCCL_GROUP", "CALLBACK"),
)
VALUES = (
    *("ZERO", "STREAM", "WORK_NUMBER", "RANDOM_KEY", "SOURCE", "RESULT", "FACTOR"),
    *("SCRATCH", "WORKSPACE", "WORKSPACE_BASES", "STAGING", "STAGING_EVENT", "ARRAY_TABLE"),
)
ARRAY_VALUES = 3

ALIGNMENT = 16
"""Bytes. At other addresses NCCL copies element by element, so a list knows addresses modulo it."""

ALLOCATION_ALIGNMENT = 256
"""That of CUDA's own allocations, which the parts of scratch memory and workspace keep."""

VALUE = 1 << 64
"""An operand is the index of its value times this, plus its constant."""

STREAM, WORK_NUMBER, RANDOM_KEY, SOURCE, RESULT, FACTOR = range(VALUE, 7 * VALUE, VALUE)
SCRATCH, WORKSPACE, WORKSPACE_BASES, STAGING, STAGING_EVENT = range(7 * VALUE, 12 * VALUE, VALUE)
ARRAY_TABLE = 12 * VALUE

MAX_INLINE_BYTES = 64 << 10
"""CUDA puts an upload of up to this size into the stream itself, so the host does not wait."""


class Buffer(NamedTuple):
    """GPU memory that a list works in. Its numbers are operands.

    Attributes:
        misalignment: the address modulo ALIGNMENT, which is a constant.
        bases: the table with each rank's address of the block that it lies in; None unless it lies
            at the same place of a symmetric block on all ranks of the node.
        offset: in that block.
    """

    address: int
    misalignment: int = 0
    bases: int | None = None
    offset: int = 0

    def at(self, start: int) -> Buffer:
        """Return the memory from this byte on."""
        misalignment = (self.misalignment + start) % ALIGNMENT
        return Buffer(self.address + start, misalignment, self.bases, self.offset + start)


def array_buffers(placement: bytes) -> list[Buffer]:
    """Return the arrays of a call, from what the native `Locator` has said of each."""
    buffers = []
    for index, code in enumerate(placement):
        address = (len(VALUES) + ARRAY_VALUES * index) * VALUE
        is_symmetric, misalignment = divmod(code, ALIGNMENT)
        bases = address + VALUE if is_symmetric else None
        buffers.append(Buffer(address, misalignment, bases, address + 2 * VALUE))
    return buffers


class ActionList:
    """A list that is being prepared, on the current GPU.

    Attributes:
        words: the actions, encoded.
        callbacks: the Python functions that they call.
        kept: the tables and events that they use.
        turns: the events that the list waits for first, and records last. They order it with other
            calls that use the same memory or NCCL, on whichever streams.
        may_block: whether the host may block in them without a timeout, as while NCCL connects.
        scratch_bytes, staging_bytes: how much of SCRATCH and of STAGING they use.
    """

    def __init__(self, xp: Any):
        self.xp = xp
        self.words = array("Q")
        self.callbacks: list[Callable[..., int | None]] = []
        self.kept: list[Any] = []
        self.turns: set[Any] = set()
        self.may_block = False
        self.scratch_bytes = 0
        self.staging_bytes = 0
        self._scratch_in_use = 0

    def add(self, action: str, *operands: int) -> None:
        """Append one of ACTIONS."""
        self.words.extend((ACTIONS.index(action), len(operands)))
        for operand in operands:
            self.words.extend(divmod(int(operand), VALUE))

    def launch(self, launch: KernelCall) -> None:
        """Append a kernel, unless it has no work."""
        if launch.threads:
            function, blocks, threads = launch.configured(self.xp)
            self.add("LAUNCH", function.ptr, blocks, threads, *launch.arguments)

    def copy(self, to: int, source: int, nbytes: int, stream: int = STREAM) -> None:
        """Append a copy between GPU or pinned addresses."""
        if nbytes:
            self.add("COPY", to, source, nbytes, stream)

    def record(self, event: int, stream: int = STREAM) -> None:
        """Record an event behind the work of a stream."""
        self.add("RECORD", event, stream)

    def wait_on_stream(self, event: int, stream: int = STREAM) -> None:
        """Make a stream wait for an event's latest record."""
        self.add("STREAM_WAIT", event, stream)

    def wait_on_host(self, event: int) -> None:
        """Make the host wait for an event's latest record. Messages move meanwhile."""
        self.add("HOST_WAIT", event)

    def callback(self, function: Callable[..., int | None], *operands: int) -> None:
        """Append a call of Python, for what no native function does. It may return a status."""
        self.add("CALLBACK", len(self.callbacks), *operands)
        self.callbacks.append(function)

    def event(self) -> int:
        """Return a new event. It is only waited for, and costs less without a timestamp."""
        self.kept.append(self.xp.cuda.Event(disable_timing=True))
        return int(self.kept[-1].ptr)

    def table(self, numbers: Array) -> int:
        """Upload a kernel's table, and return its address. A replay then uploads nothing."""
        self.kept.append(self.xp.asarray(numbers))
        return int(self.kept[-1].data.ptr)

    def array_table(self, count: int) -> int:
        """Append the upload of the values of the call's arrays, and return their address.

        A kernel that reads them there serves any number of arrays, wherever they lie.
        """
        table = self.xp.empty(ARRAY_VALUES * count, "u8")
        self.kept.append(table)
        for start in range(0, table.nbytes, MAX_INLINE_BYTES):
            nbytes = min(MAX_INLINE_BYTES, table.nbytes - start)
            self.copy(table.data.ptr + start, ARRAY_TABLE + start, nbytes)
        return int(table.data.ptr)

    @contextlib.contextmanager
    def scratch(self, nbytes: int) -> Iterator[Buffer]:
        """Yield temporary memory. Later actions reuse it, in the order of the call's stream."""
        start = self._scratch_in_use
        self._scratch_in_use += round_up(nbytes, ALLOCATION_ALIGNMENT)
        self.scratch_bytes = max(self.scratch_bytes, self._scratch_in_use)
        yield Buffer(SCRATCH + start)
        self._scratch_in_use = start

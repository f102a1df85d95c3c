"""The GPU executor: it compares a call with the other ranks', and has its list replayed natively.

    first call:   kind, size, dtype, placement -> route (routes.py) -> list of actions (actions.py)
    later calls:  compare with the other ranks -> look up the list -> replay it

The *placement* says which of the call's arrays are symmetric on all ranks of the node, and how they
are aligned. Ranks publish their addresses before they compare, so it needs no meeting of its own.

Each rank prepares and drops its lists alone. Preparing is collective only where it sets up what no
earlier list has needed, such as NCCL or a larger workspace, and then no rank has that list yet.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import threading
from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn

import numpy as np

from hpcai.comm.base.protocols import Pending
from hpcai.comm.checking.checks import CallRecord
from hpcai.comm.executors import native as cpu_executor
from hpcai.comm.executors.dispatch import Dispatch
from hpcai.comm.executors.plan_cache import Plan, PlanCache
from hpcai.comm.executors.python import LANE
from hpcai.comm.gpu import memory, pinned
from hpcai.comm.gpu.actions import (
    STAGING,
    STAGING_EVENT,
    STREAM,
    WORK_NUMBER,
    ActionList,
    Buffer,
    array_buffers,
)
from hpcai.comm.transport.mpi.transport import MpiTransport
from hpcai.comm.transport.shared_memory import node
from hpcai.comm.watchdog import streams
from hpcai.ops import native
from hpcai.ops.gpu import libraries

DRIVER_FUNCTIONS = (
    *("cuLaunchKernel", "cuMemcpyAsync", "cuMemsetD8Async"),
    *("cuEventRecord", "cuStreamWaitEvent", "cuEventQuery"),
    *("cuCtxPushCurrent_v2", "cuCtxPopCurrent_v2"),
)
"""As `Driver` in kernels/cpu/gpu/replay.cpp."""

WORDS_PER_STEP = 12
"""So many words of a list take the memory of a step of the CPU's, in which plans are limited."""

_abandoned: list[object] = []
"""The memory of calls that failed with messages in flight, which MPI may still use."""

AddActions = Callable[[ActionList, list[Buffer], bool], None]
"""add(actions, arrays, has_source) appends the work of a call."""


@dataclass(eq=False)
class PreparedCall:
    """A kind of call, whose arguments have been checked.

    Attributes:
        record: what the ranks compare. Its array only has a shape and a dtype.
        compare: does that, and returns a status.
    """

    record: CallRecord
    compare: Callable[[], int]
    add_actions: AddActions


class GpuExecutor:
    """Runs one rank's calls on the current GPU.

    Attributes:
        calls: the PreparedCall of each kind of call, as the `routine` of a plan.
        locator: finds arrays in symmetric memory; peers.py replaces it by one that knows some.
        workspace: its address, and that of its table of bases.
        last_work: its event follows all work of the calls so far.
        side_streams: for copies and messages beside kernels. They ignore the default stream.
    """

    def __init__(self, dispatch: Dispatch, xp: Any):
        transport = dispatch.transport
        self._dispatch = dispatch
        self._xp = xp
        self._gpu = xp.cuda.Device()
        self._gpu.use()  # a new thread has no context yet
        self.forget()
        self.locator = native.kernels().Locator(0, 0, 1)
        self.workspace = 0, 0
        self.last_work = streams.WatchedWork(transport, xp.cuda.Event(disable_timing=True))
        self.side_streams = [xp.cuda.Stream(non_blocking=True) for _ in range(2)]
        self._staging = pinned.Staging(transport, xp)
        self._scratch = [xp.empty(0, np.uint8)]  # in a list, which outlives this object
        self._in_flight: dict[int, Pending] = {}
        # cupy reuses freed memory at once, while queued work may still use it.
        streams.keep_after(self, self.last_work.event, (self._scratch, self._staging.arenas))
        # Nsight names its library in this variable. Without it a range would still cost two calls.
        self._nvtx = xp.cuda.nvtx if os.environ.get("NVTX_INJECTION64_PATH") else None
        self._sends_natively = not cpu_executor.why_not(transport)
        self.native = self._new_replayer()

    def _new_replayer(self) -> Any:
        transport = self._dispatch.transport
        link: Any = [0] * 5, 0, 0, 0, []
        if isinstance(transport, MpiTransport) and self._sends_natively:
            link = cpu_executor.binding(transport, LANE)
        replayer = native.kernels().Replayer(
            *link, *cpu_executor.surroundings(self._dispatch.node_memory)
        )
        replayer.timeout_s = transport.timeout_s
        driver = libraries.driver()
        context = ctypes.pointer(ctypes.c_uint64())
        self._xp.cuda.runtime.check_status(driver.cuCtxGetCurrent(context))
        replayer.use_cuda(libraries.addresses(driver, DRIVER_FUNCTIONS), context[0])
        # The program's own messages move during a wait, or their peers would wait for this GPU too.
        in_flight = array("q", [0]) if transport.in_flight is None else transport.in_flight
        progress = cpu_executor.progress_of(transport)
        main_thread = threading.main_thread().ident
        replayer.serve_python(main_thread, in_flight, in_flight.buffer_info()[0], progress)
        return replayer

    def forget(self) -> None:
        """Prepare all calls anew, since what they were prepared for has changed."""
        self.calls = PlanCache()
        self._lists = PlanCache()

    def run(
        self,
        call: PreparedCall,
        owners: object,
        addresses: Sequence[int],
        stream: int,
        values: tuple[int, int, int, int] = (0, 0, 0, 0),
    ) -> bool:
        """Compare a call, and queue it on a stream. When it returns, all messages have ended.

        Args:
            owners: the arrays, which are kept if the call fails.
            values: RANDOM_KEY, SOURCE, RESULT and FACTOR.
        Returns: False, with nothing done, if other ranks have passed host arrays.
        """
        kind = call.record.kind
        dispatch = self._dispatch
        streams.latest_gpu = self._gpu
        if self._nvtx is not None:
            self._nvtx.RangePush(f"hpcai {kind}")
        try:
            self.locator.publish(addresses)
            dispatch.checked_calls += 1
            if status := call.compare():
                dispatch.fail(status, call.record)
                return False
            key = call, self.locator.placement(), values[1] != 0
            plan = self._lists.get(key) or self._prepare(*key)
            words, actions = plan.routine, plan.details
            staging = 0, 0
            if actions.staging_bytes:
                staging = self._staging.take(actions.staging_bytes, kind)
            number = self.last_work.start(kind, is_timed=actions.may_block)
            memories = self._scratch[0].data.ptr, *self.workspace, *staging
            try:
                all_values = 0, stream, number, *values, *memories
                if status := self.native.replay(words, actions.callbacks, all_values, self.locator):
                    self._raise_failure(status, kind)
            except BaseException:
                self._abandon(owners, stream)
                raise
            finally:
                self.last_work.end()
            return True
        finally:
            if self._nvtx is not None:
                self._nvtx.RangePop()

    def _prepare(self, call: PreparedCall, placement: bytes, has_source: bool) -> Plan:
        """Make and keep the list of a call."""
        streams.run_cleanups()
        last_event = self.last_work.event
        with self._gpu, self._dispatch.guard.nested():  # setting up makes further calls
            self._gpu.use()  # a new thread has no context, which MPI needs
            body = ActionList(self._xp)
            call.add_actions(body, array_buffers(placement), has_source)
            if self._scratch[0].size < body.scratch_bytes:
                streams.keep_until(last_event, self._scratch[:])
                self._scratch[0] = self._xp.empty(body.scratch_bytes, np.uint8)
            # Tables and new memory belong to cupy's current stream, but a replay may take another.
            with streams.in_turn(last_event):
                words = self._framed(body)
        # The cache may drop the list while kernels still read its tables.
        streams.keep_after(body, last_event, body.kept)
        steps = len(body.words) // WORDS_PER_STEP
        return self._lists.keep((call, placement, has_source), Plan(words, steps, details=body))

    def _framed(self, body: ActionList) -> bytes:
        """Return a call's actions between those that order it and show it to the watchdog."""
        first, last = ActionList(self._xp), ActionList(self._xp)
        finished, begun = self.last_work.counters
        turns = [event.ptr for event in (self.last_work.event, *body.turns)]
        for event in turns:
            first.wait_on_stream(event)  # the last call may have used another stream
        first.add("FILL", begun, WORK_NUMBER, 1, STREAM)
        last.add("FILL", finished, WORK_NUMBER, 2, STREAM)
        for event in (*turns, *[STAGING_EVENT] * bool(body.staging_bytes)):
            last.record(event)
        return (first.words + body.words + last.words).tobytes()

    # Messages. Threads, TLS and an unknown MPI have no native link, so their transport is called.

    def add_message(
        self, actions: ActionList, action: str, slot: int, peer: int, address: int, nbytes: int
    ) -> None:
        """Append the start of a "SEND" or a "RECEIVE", at an address of the GPU or of STAGING."""
        if self._sends_natively:
            actions.add(action, slot, peer, address, nbytes)
        elif STAGING <= address < STAGING_EVENT:
            staged = slice(address - STAGING, address - STAGING + nbytes)
            actions.callback(lambda: self._start(action, slot, peer, self._staging.current[staged]))
        else:
            start = partial(self._start, action, slot, peer)
            actions.callback(lambda at: start(memory.DeviceBytes(at, nbytes, None)), address)

    def add_message_wait(self, actions: ActionList, slot: int) -> None:
        """Append the wait for the message in a slot."""
        if self._sends_natively:
            actions.add("MESSAGE_WAIT", slot)
        else:
            actions.callback(partial(self._wait, slot))

    def _start(self, action: str, slot: int, peer: int, x: Any) -> None:
        transport = self._dispatch.transport
        start = transport.send if action == "SEND" else transport.receive
        self._in_flight[slot] = start(x, peer, LANE)

    def _wait(self, slot: int) -> None:
        self._in_flight[slot].wait()
        del self._in_flight[slot]

    # Failing.

    def _raise_failure(self, status: int, kind: str) -> NoReturn:
        """Raise the error of a call that this rank has left half-way."""
        dispatch = self._dispatch
        self._xp.cuda.runtime.check_status(self.native.cuda_error)  # the driver's codes are equal
        if self.native.nccl_error:
            raise self._xp.cuda.nccl.NcclError(self.native.nccl_error)
        if status == node.STALLED and self.native.awaited_event:
            raise streams.gpu_stalled(dispatch.transport, kind)
        node_memory = dispatch.node_memory
        cpu_executor.raise_failure(self.native, dispatch.transport, node_memory, status, kind)

    def _abandon(self, owners: object, stream: int) -> None:
        """Protect the memory of a call that has failed, on which work may still be under way."""
        if self.native.must_keep_array or self._in_flight:
            _abandoned.append((owners, self._scratch[:], self._staging.current))
        runtime = self._xp.cuda.runtime
        with self._gpu, contextlib.suppress(runtime.CUDARuntimeError):  # which may be the failure
            for side in self.side_streams:  # later work must not overtake theirs
                copied = side.record()
                runtime.streamWaitEvent(stream, copied.ptr)
            runtime.eventRecord(self.last_work.event.ptr, stream)

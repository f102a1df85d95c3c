"""A mock of cupy that moves no bytes, but knows which copies each copy is sure to follow.

On the simulated GPU a missing wait may go unnoticed, and a needless one always does.
"""

import itertools
import threading
from collections import defaultdict, deque
from functools import partial, partialmethod
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from hpcai.comm.gpu import messages, slots
from hpcai.comm.watchdog import streams


class Event:
    def __init__(self, gpu, disable_timing=False, interprocess=False):
        assert disable_timing, "timing slows every wait"
        self.gpu = gpu
        self.ptr = self
        self.past = set()

    def record(self, stream=None):
        self.past = set((stream or self.gpu.current[-1]).past)

    @property
    def done(self):
        if not self.gpu.is_busy:
            self.gpu.awaited |= self.past
        return not self.gpu.is_busy


class Stream:
    def __init__(self, gpu, non_blocking=False, priority=0):
        assert non_blocking, "it would take turns with the default stream"
        self.gpu = gpu
        self.ptr = self
        self.priority = priority
        self.past = set()

    def record(self):
        event = self.gpu.cuda.Event(disable_timing=True)
        event.record(self)
        return event

    def wait_event(self, event):
        self.past |= event.past

    def __enter__(self):
        self.gpu.current.append(self)

    def __exit__(self, *error):
        self.gpu.current.pop()


class MockGpu:
    """Copies are numbered from 0.

    Attributes:
        follows: for each copy, those that have ended when it begins.
        awaited: the copies whose end the host has seen.
        is_busy: whether events are pending.
    """

    def __init__(self):
        self.follows = []
        self.awaited = set()
        self.is_busy = False
        self.stream = Stream(self, non_blocking=True)
        self.current = [self.stream]
        self.get_default_memory_pool = MagicMock()
        self.runtime = MagicMock(
            CUDARuntimeError=RuntimeError,
            malloc=MagicMock(side_effect=itertools.count(1 << 30, 1 << 30)),
            memcpyAsync=lambda to, source, nbytes, kind, stream: self.work(stream),
            streamWaitEvent=Stream.wait_event,
            eventQuery=lambda event: 0 if event.done else 600,
            ipcGetMemHandle=lambda address: b"memory",
            ipcGetEventHandle=lambda event: bytes(64),
        )
        self.cuda = MagicMock(
            runtime=self.runtime,
            Event=type("Event", (Event,), {"__init__": partialmethod(Event.__init__, self)}),
            Stream=partial(Stream, self),
            get_current_stream=lambda: self.current[-1],
            alloc_pinned_memory=bytearray,
        )

    def work(self, stream=None):
        """Queue something that counts as a copy."""
        stream = stream or self.current[-1]
        self.follows.append(stream.past | self.awaited)
        stream.past.add(len(self.follows) - 1)


@pytest.fixture
def gpu(monkeypatch):
    gpu = MockGpu()
    monkeypatch.setattr(streams, "_watched", MagicMock())  # hides all work from the watcher
    for module in (streams, messages):
        monkeypatch.setattr(module, "sys", SimpleNamespace(modules={"cupy": gpu}))
    monkeypatch.setattr(streams, "chosen_streams", list)
    monkeypatch.setattr(messages, "namespace", lambda x: gpu)
    monkeypatch.setattr(messages, "_has_warned", threading.Event())
    monkeypatch.setattr(slots, "_free", defaultdict(deque))
    monkeypatch.setattr(slots, "_by_address", {})
    yield gpu
    gpu.is_busy = False


@pytest.fixture
def transport():
    """Of rank 7 of the job, which is the second of three."""
    return MagicMock(
        rank=1, ranks=[4, 7, 2], size=3, timeout_s=5, in_flight=[0], expected={}, waiting_since=0.0
    )

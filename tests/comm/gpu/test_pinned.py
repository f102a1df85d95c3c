"""Copies through pinned memory overlap, and wait before they reuse it."""

import weakref
from unittest.mock import MagicMock

import numpy as np

from hpcai.comm.gpu import pinned
from hpcai.comm.watchdog import streams


def test_an_upload_waits_only_if_too_many_are_pending(gpu, transport, monkeypatch):
    staging = pinned.Staging(transport, gpu)
    gpu.is_busy = True
    monkeypatch.setattr(streams, "synchronize", lambda *_: setattr(gpu, "is_busy", False))
    for _ in range(pinned.UPLOADS + 1):
        assert not gpu.awaited
        staging.receive_buffer(0, 8)
        staging.upload(0, 4096, "a sum")
    assert 0 in gpu.awaited


def test_downloads_follow_their_event_and_no_later_work(gpu, transport):
    gpu.work()
    event = gpu.stream.record()
    gpu.work()
    copies = pinned.Staging(transport, gpu).download([(4096, 8), (8192, 3)], event, "a sum")
    assert [copy.size for copy in copies] == [8, 3]
    assert gpu.awaited == {0, 2, 3}


def test_a_pending_upload_keeps_its_memory_after_the_communicator_is_gone(gpu, transport):
    staging = pinned.Staging(transport, gpu)
    received = weakref.ref(staging.receive_buffer(0, 8))
    staging.upload(0, 4096, "a sum")
    del staging
    for gpu.is_busy in (True, False):
        streams.run_cleanups()
        assert (received() is not None) == gpu.is_busy


def test_the_next_piece_is_downloaded_while_the_host_works(gpu, transport):
    """Copies 1, 2 and 4 are the downloads; 3, 5 and 6 the uploads."""
    bounce = pinned.BounceBuffer(transport, gpu, np.zeros((2, 8), np.uint8))
    seen = []
    gpu.work()
    bounce.process(
        MagicMock(itemsize=4, dtype=np.float32),
        [[slice(0, 2)], [slice(2, 4)], [slice(4, 5), slice(5, 5)]],
        lambda x: seen.append((x.size, sorted(gpu.awaited), len(gpu.follows))),
        "a sum",
    )
    assert seen == [(2, [0, 1], 3), (2, [0, 1, 2], 5), (1, [0, 1, 2, 3, 4], 6)]
    assert gpu.stream.past == {0, 3, 5, 6}


def test_memory_is_unpinned_once_when_its_owner_is_gone(gpu):
    x = np.zeros(3)
    owner = pinned.Pinned(gpu.runtime, x)
    gpu.runtime.hostRegister.assert_called_once_with(x.ctypes.data, 24, 0)
    del owner
    streams.run_cleanups()
    streams.run_cleanups()
    gpu.runtime.hostUnregister.assert_called_once_with(x.ctypes.data)

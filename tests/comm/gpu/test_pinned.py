"""Copies through pinned memory overlap, and wait before they reuse it."""

import weakref
from unittest.mock import MagicMock

import numpy as np

from hpcai.comm.gpu import pinned
from hpcai.comm.watchdog import streams


def test_the_fourth_upload_waits_for_the_first_and_a_download_for_none(gpu, transport):
    staging = pinned.Staging(transport, gpu)
    for awaited in ([], [], [], [0], [0, 1]):
        staging.receive_buffer(0, 8)
        staging.upload(0, 4096, "a sum")
        assert sorted(gpu.awaited) == awaited
    staging.download(4096, 8, "a sum")
    assert gpu.awaited == {0, 1, 5}
    staging.release("a sum")
    assert gpu.awaited == set(range(6))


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

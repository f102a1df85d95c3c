"""Copies through pinned memory overlap, and wait before they reuse it."""

from collections import Counter
from itertools import pairwise
from unittest.mock import MagicMock

import numpy as np
import pytest

from hpcai.comm.algorithms.schedule import Await, Receive, Send, Span
from hpcai.comm.executors.python import Routine
from hpcai.comm.gpu import pinned, schedules
from hpcai.comm.gpu.actions import ActionList, Buffer
from hpcai.comm.watchdog import streams
from tests.support.comm.actions import decoded


def staged(steps):
    """Return the actions of these steps, if all messages pass through pinned memory."""
    xp = MagicMock()
    executor = MagicMock(add_message=ActionList.add)
    actions = ActionList(xp)
    links = schedules.GpuLinks(executor, schedules.STAGED_PACING, None, staged=range(9))
    schedule = MagicMock(steps=steps, scratch_bytes=0)
    schedules.add(actions, links, Routine(schedule, np.dtype("u1"), "sum"), [Buffer(0)])
    return actions


@pytest.mark.parametrize("more, waits", [(0, 0), (1, 1), (schedules.UPLOADS, 1)])
def test_an_upload_waits_only_if_too_many_are_pending(more, waits):
    count = schedules.UPLOADS + more
    spans = Span(0, 0, 8 * count).cut(count, 1)
    actions = staged([step for span in spans for step in (Receive(0, 1, span), Await(0))])
    assert Counter(name for name, _ in decoded(actions.words))["HOST_WAIT"] == waits
    assert actions.staging_bytes == 8 * min(count, schedules.UPLOADS + 1)


def test_a_long_exchange_reuses_the_memory_of_messages_that_have_ended():
    steps = []
    spans = Span(0, 0, 808).cut(101, 1)
    for sent, received in pairwise(spans):  # each round forwards the last
        steps += [Receive(0, 1, received), Send(1, 2, sent), Await(0), Await(1)]
    assert staged(steps).staging_bytes == 2 * 8


def test_calls_take_turns_with_a_few_arenas_and_wait_only_for_the_oldest(gpu, transport):
    staging = pinned.Staging(transport, gpu)
    gpu.is_busy = True
    taken = [staging.take(8, "a sum") for _ in range(pinned.ARENAS)]
    assert len({address for address, _ in taken}) == pinned.ARENAS
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(streams, "synchronize", wait := MagicMock())
        assert staging.take(8, "a sum") == taken[0]
        assert wait.call_args.args[0].ptr == taken[0][1]
        gpu.is_busy = False
        assert staging.take(8, "a sum") == taken[1]
        staging.take(9, "a sum")
        assert (staging.current.size, wait.call_count) == (9, 1)


def test_the_next_piece_is_downloaded_while_the_host_works():
    down, up = side_streams = [MagicMock(ptr=7), MagicMock(ptr=8)]
    bounce = pinned.BounceBuffer(MagicMock(), np.zeros((2, 8), np.uint8), side_streams)
    actions = ActionList(MagicMock())
    pieces = [[slice(0, 2)], [slice(2, 4)], [slice(4, 5), slice(5, 5)]]
    bounce.add(actions, 4096, np.dtype("f4"), pieces, lambda x: x.size)
    words = {down.ptr: "down", up.ptr: "up"}
    order = [
        words[operands[-1]] if name == "COPY" else "work"
        for name, operands in decoded(actions.words)
        if name in ("COPY", "CALLBACK")
    ]
    assert " ".join(order) == "down down work up down work up work up"
    assert actions.callbacks == [2, 2, 1]


def test_memory_is_unpinned_once_when_its_owner_is_gone(gpu):
    x = np.zeros(3)
    owner = pinned.Pinned(gpu.runtime, x)
    gpu.runtime.hostRegister.assert_called_once_with(x.ctypes.data, 24, 0)
    del owner
    streams.run_cleanups()
    streams.run_cleanups()
    gpu.runtime.hostUnregister.assert_called_once_with(x.ctypes.data)

"""Waits for a GPU, their timeouts on a synthetic clock, and memory that queued work still uses."""

import threading
import time
import weakref
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.comm.watchdog import streams, timeouts
from hpcai.errors import StallError


class Clock(threading.local):
    """Other threads, such as the watcher, keep the real time."""

    monotonic = time.monotonic
    sleep = time.sleep


@pytest.fixture
def clock(monkeypatch):
    """A sleep takes the next of `naps`, or else a second."""

    def sleep(seconds):
        clock.now += clock.naps.pop() if clock.naps else 1
        assert clock.now < 1000

    clock = Clock()
    vars(clock).update(now=100.0, naps=[], monotonic=lambda: clock.now, sleep=sleep)
    for module in (streams, timeouts):
        monkeypatch.setattr(module, "time", clock)
    return clock


@pytest.mark.parametrize("limit, seconds, in_flight", [((), 5, 0), ((2,), 2, 1)])
def test_a_wait_moves_messages_until_its_limit(clock, transport, limit, seconds, in_flight):
    transport.in_flight = [in_flight]
    with pytest.raises(StallError, match=f"rank 7 did not end a sum within {seconds} s"):
        streams.synchronize(SimpleNamespace(done=False), transport, "a sum", *limit)
    assert clock.now == 100 + seconds + 1
    assert transport.progress.call_count == in_flight * (streams.POLLS + seconds + 1)


def test_work_is_late_a_second_after_the_timeout_until_it_has_ended(gpu, clock, transport):
    work = streams.WatchedWork(transport, gpu.stream.record())
    gpu.is_busy = True
    assert not work.is_late()
    gpu.is_busy = False
    with work.watching("a sum"):  # the event is still that of earlier work
        gpu.work()
        clock.now += 6
        assert not work.is_late()
        clock.now += 0.5
        assert work.is_late()
    assert not work.is_late()
    assert gpu.awaited == {0}


def test_a_call_whose_host_has_timeouts_of_its_own_is_timed_from_its_end(gpu, clock, transport):
    work = streams.WatchedWork(transport, gpu.stream.record())
    gpu.is_busy = True
    work.start("a sum", is_timed=False)
    clock.now += 100
    assert not work.is_late()
    work.end()
    clock.now += 6
    assert not work.is_late()
    clock.now += 0.5
    assert work.is_late()


@pytest.mark.parametrize("naps, end", [([], 107), ([52], 157)])
def test_the_watcher_forgives_the_time_of_a_suspension(gpu, clock, transport, naps, end):
    work = streams.WatchedWork(transport, gpu.stream.record())
    streams._watched.add.assert_called_once_with(work)
    assert [thread.name for thread in threading.enumerate()].count("hpcai watch GPU") == 1
    thread = threading.current_thread()
    streams._watched.__iter__ = lambda _: iter(
        [work] if threading.current_thread() is thread else []
    )
    gpu.is_busy = True
    clock.naps += naps
    with work.watching("a sum"):
        pass
    with pytest.raises(StallError, match="did not end a sum within 5 s"):
        streams._watch_loop()
    assert clock.now == end


def test_a_side_stream_runs_between_its_mark_and_the_join(gpu):
    side = streams.SideStream()
    gpu.work()
    start = streams.mark()
    gpu.work()
    used = np.ones(1)
    kept = weakref.ref(used)
    with side.after(start, used):
        gpu.work()
        assert gpu.current[-1].priority < 0
    del used
    assert kept() is not None
    side.join()
    assert kept() is None
    gpu.work()
    assert gpu.follows[2:] == [{0}, {0, 1, 2}]


@pytest.mark.parametrize("keep", [streams.keep_until, lambda *kept: streams.keep_after({1}, *kept)])
def test_memory_is_kept_until_its_event(keep):
    event = SimpleNamespace(done=False)
    used = np.ones(1)
    kept = weakref.ref(used)
    keep(event, used)
    del used
    streams.run_cleanups()
    assert kept() is not None
    event.done = True
    streams.keep_until(event, None)
    assert kept() is None

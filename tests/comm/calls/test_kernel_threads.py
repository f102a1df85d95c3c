"""Collectives of ranks with several cores: the same bytes, shared work, and the background."""

import subprocess
import sys
import threading
import time

import numpy as np
import pytest

import hpcai
from hpcai import ops
from hpcai.comm.executors.links import Links, Way
from hpcai.comm.watchdog import background
from hpcai.common.xp import DTYPES
from hpcai.ops import native
from hpcai.reduce.reducers.wire import flat_call
from tests.support.collectives import in_place
from tests.support.teams import watched_team, with_threads

pytestmark = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")

LAYOUTS = {
    "attach": {"HPCAI_STAGED_BYTES": "0"},
    "rings": {"HPCAI_REACH": "0"},
    "domains": {"HPCAI_RANKS_PER_NUMA": "2"},
    "nodes": {"HPCAI_RANKS_PER_NODE": "1"},
    "two levels": {"HPCAI_RANKS_PER_NODE": "2"},
}


def set_layout(monkeypatch, layout):
    for name, value in LAYOUTS[layout].items():
        monkeypatch.setenv(name, value)


def results_of(comm):
    """Make long calls with short ones between them, and return a hash of each result."""
    rng = np.random.default_rng(comm.rank)
    hashes = []
    for n in (12 * 50_001, 12 * 100, 12 * 7000):
        values = rng.standard_normal(n, np.float32)
        for x in (np.empty_like(values), comm.symmetric_empty(n)):
            for call in (
                lambda x: in_place(comm.allreduce, x),
                comm.reduce_scatter,
                lambda x: in_place(comm.allgather, x),
                lambda x: comm.broadcast(x, 1),
                lambda x: in_place(comm.alltoall, x.reshape(comm.size, -1)),
                lambda x: comm.allgatherv(x[comm.rank :]),
                lambda x: in_place(comm.allreduce, x.astype(DTYPES["bf16"]), "mean"),
                lambda x: in_place(comm.allreduce, x.view(np.int32), "bxor"),
                hpcai.GradientReducer(comm, "fp8").mean,
                hpcai.GradientReducer(comm, "int8sum").mean,
            ):
                x[:] = values
                hashes.append(hash(call(x).tobytes()))
    return hashes


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_ranks_with_any_threads_get_the_bytes_of_one(comm, layout, monkeypatch):
    set_layout(monkeypatch, layout)
    with with_threads(1):
        expected = results_of(comm.split(0))
    with with_threads((3, 5, 1)[comm.rank % 3]):
        assert results_of(comm.split(0)) == expected


@pytest.mark.slow
def test_two_ranks_swap_wide_rings(monkeypatch):
    set_layout(monkeypatch, "rings")
    with with_threads(1):
        expected = hpcai.run_threads(2, results_of)
    with with_threads(3):
        assert hpcai.run_threads(2, results_of) == expected


def busiest_core(call, watched):
    """Return the most elements of `watched` that one of 64 threads writes, by a sample of them.

    Those that no thread of the team has written count for the calling thread.
    """
    sample = watched[::1024]
    seen = sample.copy()
    writers = np.zeros(len(sample), int)

    def look():
        seen[:] = sample

    def after(thread):
        writers[seen != sample] = thread
        look()

    with watched_team(64, after, before=look):
        call()
    return 1024 * np.bincount(writers).max()


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("layout", ["attach", "rings", "nodes"])
def test_none_of_64_cores_folds_or_codes_over_a_sixteenth_of_a_bucket(comm, layout, monkeypatch):
    set_layout(monkeypatch, layout)
    with with_threads(64):
        pair = comm.split(0 if comm.rank < 2 else None)
    if pair is None:
        return
    # The way of a fabric, whatever a trial would find on a busy machine.
    monkeypatch.setattr(Links, "way", lambda *_: Way())
    n = 25 << 18
    x, residual = np.random.default_rng(comm.rank).standard_normal((2, n), np.float32)

    def mean():
        pair.compressed_mean(flat_call("fp8", (), n), [x], residual)

    counts = {
        "fold": busiest_core(lambda: pair.reduce_scatter(x), x[pair.chunk(n)]),
        "encode": busiest_core(mean, residual),
    }
    x += 1 + comm.rank
    counts["decode"] = busiest_core(mean, x)
    print(layout, {name: f"1/{n / count:.0f}" for name, count in counts.items()})
    assert max(counts.values()) <= n / 16, counts


@pytest.fixture
def held_up(monkeypatch):
    """Yield the executor, and a request that runs until the executor hands calls back."""
    monkeypatch.delitem(sys.modules, "cupy", raising=False)
    executor = background.of_this_thread()
    has_begun = threading.Event()

    def hold():
        has_begun.set()
        while background.computing and executor._handed_back is None:
            time.sleep(0.001)

    with watched_team(2, id):
        request = background.Request(executor, hold)
        has_begun.wait()
        yield executor, request


def test_the_main_thread_takes_over_calls_in_order_with_their_errors(held_up):
    executor, first = held_up
    second = background.Request(executor, threading.current_thread)
    failing = background.Request(executor, divmod, 1, 0)
    skipped = background.Request(executor, threading.current_thread)
    executor.take_over([first, second, failing, skipped])
    assert second.wait() is threading.main_thread()
    with pytest.raises(ZeroDivisionError):
        failing.wait()
    with pytest.raises(hpcai.UsageError, match="left out"):
        skipped.wait()


def test_calls_of_others_stay_in_the_background(held_up):
    executor, first = held_up
    other = background.Request(executor, threading.current_thread)
    executor.take_over([first])
    assert other.wait() is not threading.main_thread()


def test_an_interrupt_loses_no_call_that_was_handed_back(held_up, monkeypatch):
    executor, first = held_up
    done = []
    later = [background.Request(executor, done.append, number) for number in range(3)]
    interrupts = [KeyboardInterrupt]

    def idle():
        if executor._handed_back and interrupts:
            raise interrupts.pop()
        return executor._pending == 0

    monkeypatch.setattr(executor, "idle", idle)
    with pytest.raises(KeyboardInterrupt):
        executor.take_over([first, *later])
    executor.wait()
    assert done == [0, 1, 2]


def test_only_the_main_thread_uses_openmp():
    seen = []
    with watched_team(2, seen.append):
        x = np.ones(1 << 18, np.float32)
        background.Request(background.of_this_thread(), ops.fold_into, x, x, "sum").wait()
    assert (x == 2).all()
    assert not seen


IN_THE_BACKGROUND = """
import os, threading, time, hpcai, numpy as np
from hpcai import ops
from hpcai.comm.watchdog import background
from hpcai.ops import threads

def fold():
    before = len(os.listdir("/proc/self/task"))
    ops.fold_into(*np.ones((2, 1 << 18), np.float32), "sum")
    print(len(os.listdir("/proc/self/task")) - before)
    has_folded.set()
    while background.computing:
        time.sleep(0.001)

threads.limit(4)
has_folded = threading.Event()
executor = hpcai.Background()
executor.start(fold)
executor.start(fold)
has_folded.wait()
executor.wait()
"""


@pytest.mark.slow
def test_the_background_starts_the_pool_only_once_the_program_waits():
    output = subprocess.check_output([sys.executable, "-c", IN_THE_BACKGROUND], timeout=100)
    assert output.split() == [b"0", b"3"]


BESIDE_PYTORCH = """
import sys, time, hpcai, numpy as np, torch
from hpcai import ops
from hpcai.comm.watchdog import background
from hpcai.ops import threads
from hpcai.torch.backend.background import CallQueue
from pathlib import Path

def fold():
    while background.computing:
        time.sleep(0.001)
    ops.fold_into(*np.ones((2, 1 << 18), np.float32), "sum")

queue = CallQueue(hpcai.init())
queue.overlaps = True
start = queue.submit
torch.set_num_threads(3)
x = torch.ones(1 << 20, requires_grad=True)
threads.limit(4)
if sys.argv[1] == "work":
    start(fold, []).wait()
else:
    def wait_like_ddp(_):
        future = start(fold, []).get_future()
        torch.autograd.Variable._execution_engine.queue_callback(future.wait)

    x.register_hook(wait_like_ddp)
    x.sum().backward()
print([path.read_text() for path in Path("/proc/self/task").glob("*/comm")].count("hpcai kernels\\n"))
"""


@pytest.mark.slow
@pytest.mark.parametrize("waits_for", ["work", "a future at the end of backward"])
def test_a_running_call_gets_as_many_threads_as_pytorch_once_the_program_waits(waits_for):
    pytest.importorskip("torch")
    output = subprocess.check_output([sys.executable, "-c", BESIDE_PYTORCH, waits_for], timeout=100)
    assert output.split() == [b"2"]

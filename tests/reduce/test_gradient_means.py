"""Which arrays are packed, which stay where they lie, and how many collectives they take."""

import sys

import numpy as np
import pytest

from hpcai import GradientReducer
from hpcai.comm.communicator import Communicator
from hpcai.ops import native
from hpcai.reduce.engine import gradient_means
from tests.support import device
from tests.support.nodes import on_nodes


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(gradient_means, "MAX_PACKED_FOR_WIRE", 16)
    monkeypatch.setattr(gradient_means, "MAX_PACKED_ELEMENTS", 32)
    monkeypatch.setattr(gradient_means, "MAX_PACKED_PER_ROUND", 24)
    monkeypatch.setattr(gradient_means, "MAX_PACKED_ON_GPU", 64)


@pytest.mark.parametrize(
    "hosts, library, n, dtype, calls",
    [
        ("aa", "numpy", 32, "f4", 1),
        ("aa", "numpy", 33, "f4", 4),
        ("ab", "numpy", 70_000, "f4", 2),
        ("ab", "numpy", 24, "f4", 1),
        ("ab", "numpy", 25, "f4", 2),  # would fit into an opening of its own
        ("ab", "numpy", 33, "f2", 4),
        pytest.param("ab", "cupy", 64, "f4", 2, marks=pytest.mark.slow),
        pytest.param("ab", "cupy", 65, "f4", 4, marks=pytest.mark.slow),
    ],
)
def test_the_collectives_of_three_exact_arrays(hosts, library, n, dtype, calls):
    xp = device.library(library)

    def program(comm):
        reducer = GradientReducer(comm)
        # The weighted 60,000 exceeds f16.
        for weight, expected in [(None, 30_000), (comm.rank, 60_000)]:
            before = comm.calls
            grads = [xp.full(n, 60_000 * comm.rank, dtype) for _ in range(3)]
            np.testing.assert_array_equal(device.off(reducer.mean(grads, weight)), expected)
        return comm.calls - before

    assert on_nodes(hosts, program) == [calls] * 2


@pytest.mark.parametrize(
    "hosts, n, in_place", [("ab", 16, 0), ("ab", 17, 2), ("aba", 32, 0), ("aba", 33, 2)]
)
def test_a_wire_format_codes_long_neighbors_in_place(monkeypatch, hosts, n, in_place):
    grads = np.ones((len(hosts), 2, n), np.float32)
    counts = []

    def count(comm, call, runs, *_):
        counts.append(sum(np.shares_memory(run, grads) for run in runs))

    def program(comm):
        GradientReducer(comm, "int8", min_elements=0).mean(list(grads[comm.rank]))

    monkeypatch.setattr(Communicator, "compressed_mean", count)
    on_nodes(hosts, program)
    assert counts == [in_place] * len(hosts)


@pytest.mark.parametrize("compress", ["none", "bf16", "topk:1", "powersgd:1", "reproducible"])
def test_unaligned_reversed_and_empty_arrays_in_buckets_of_their_own(compress):
    def program(comm):
        unaligned = np.zeros(1 + 4 * 70_000, np.uint8)[1:].view(np.float32)
        grads = [unaligned, np.zeros((0, 3)), np.zeros(40, "f2")[::-1], np.zeros(3)[None]]
        for x in grads:
            x[...] = 4 * comm.rank
        reducer = GradientReducer(comm, compress, min_elements=0, bucket_bytes=0)
        return [set(x.flat) for x in reducer.mean(grads, weight=1 + 2 * comm.rank)]

    assert on_nodes("ab", program) == [[{3}, set(), {3}, {3}]] * 2


@pytest.mark.skipif(not native.is_native(), reason="the kernels traverse the arrays")
@pytest.mark.parametrize("compress, limit", [("fp8", 80), ("none", 65)])
def test_python_calls_are_few_and_do_not_grow_with_the_arrays(monkeypatch, compress, limit):
    monkeypatch.setattr(Communicator, "compressed_mean", lambda *_: None)

    def calls(comm, layers):
        grads = [np.ones(n, np.float32) for n in layers * [5000, 10]]
        reducer = GradientReducer(comm, compress)
        reducer.mean(grads)
        events = []
        before = sys.getprofile()
        comm.allreduce = lambda *_: None  # the waits of threads take any number of calls
        sys.setprofile(lambda frame, event, _: events.append(event))
        try:
            reducer.mean(grads)
        finally:
            sys.setprofile(before)
            del comm.allreduce
        return events.count("call")

    def program(comm):
        # The minimum leaves out what a garbage collection calls.
        return [min(calls(comm, layers) for _ in range(3)) for layers in (1, 16)]

    for of_one, of_many in on_nodes("ab", program):
        assert of_one == of_many <= limit

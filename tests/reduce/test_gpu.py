"""Reducers on GPU arrays: the bits of the CPU, few kernels and collectives on any number of ranks,
and no wait for the device.
"""

import sys
import threading
from collections import Counter
from unittest import mock

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.levels import Levels, has_two_levels
from hpcai.common.version import PACKAGE_DIR
from hpcai.common.xp import namespace
from hpcai.compress import cast, quantize
from hpcai.compress.codec import Codec
from hpcai.errors import RankMismatch
from hpcai.ops import wire
from hpcai.reduce.buckets.bucket import BucketPart, BucketReducer
from hpcai.reduce.buckets.counting import Counting, SilentRank
from hpcai.reduce.engine import gradient_means
from hpcai.reduce.reducers import by_node, combine
from hpcai.reduce.reducers.codec_table import WITHOUT_RESIDUAL, by_name
from hpcai.reduce.reducers.combine import by_gather, by_scatter, error_feedback
from tests.support import device
from tests.support.nodes import on_nodes
from tests.support.ops.blocks import KINDS, values
from tests.support.reduce.gpu import NAMES, arrays_in

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::RuntimeWarning")]


EXCHANGED = ["bf16", "fp16", "fp8", "int8", "int4", "sign", "dynamiq:4", "topk:0.1"]
"""Those whose payloads are exchanged, not summed."""

HOSTS = {"2 ranks": "aa", "5 ranks": "aaaaa", "2 x 2": "aabb", "3 x 2": "aabbcc", "uneven": "aaabb"}
BUCKET = 25 << 18


@pytest.fixture(autouse=True)
def cupy():
    return device.library("cupy")


def history(hosts, reducer, xp, gradients):
    """Return for each rank all means, residuals and states of reductions of the arrays that
    gradients(rank) gives.
    """

    def program(comm):
        arrays = [device.on(xp, x) for x in gradients(comm.rank)]
        state = reducer.init(arrays[0])
        seen = []
        for x in arrays:
            reduced = reducer.reduce(x, comm, state)
            state = reduced.state
            seen += arrays_in(reduced)
        return seen

    # so that short arrays use all rails
    with mock.patch.object(by_node, "MIN_ELEMENTS_PER_NODE", 256):
        return on_nodes(hosts, program)


def assert_bits_of_the_cpu(hosts, reducer, cupy, gradients):
    actual, expected = (history(hosts, reducer, xp, gradients) for xp in (cupy, np))
    for of_gpu, of_cpu in zip(actual, expected, strict=True):
        for a, b in zip(of_gpu, of_cpu, strict=True):
            np.testing.assert_array_equal(a, b)
            np.testing.assert_array_equal(np.signbit(a) & (a == a), np.signbit(b) & (b == b))
    return actual


def steps_of(n, *kinds):
    return lambda rank: [values(kind, n, 10 * rank + step) for step, kind in enumerate(kinds)]


@pytest.mark.parametrize("hosts", HOSTS.values(), ids=HOSTS)
@pytest.mark.parametrize("name", EXCHANGED)
def test_means_residuals_and_states_have_the_bits_of_the_cpu(cupy, name, hosts):
    reducer = by_name(name, len(hosts))
    results = assert_bits_of_the_cpu(
        hosts, reducer, cupy, steps_of(2_051, "normal", "normal", "not finite")
    )
    last_mean = 2 * len(results[0]) // 3
    assert all(
        np.isfinite(seen[0]).all() and not np.isfinite(seen[last_mean]).all() for seen in results
    )


@pytest.mark.parametrize("name", [*EXCHANGED, "int8sum", "reproducible"])
def test_hard_values_without_feedback_have_the_bits_of_the_cpu(cupy, name):
    # the sign of a residual's zero may differ
    kinds = [kind for kind in KINDS if kind != "zeros" or name != "topk:0.1"]
    assert_bits_of_the_cpu("aa", by_name(name, 2, feedback=False), cupy, steps_of(515, *kinds))


@pytest.mark.parametrize("n", [0, 1, 300, 1024])
@pytest.mark.parametrize("name", ["int4", "dynamiq:3", "topk:0.1"])
def test_short_arrays_leave_ranks_and_rails_without_a_chunk(cupy, name, n):
    assert_bits_of_the_cpu("aabbcc", by_name(name, 6), cupy, steps_of(n, "normal"))


@pytest.mark.parametrize("name", ["int8sum", "randomk:0.1", "reproducible"])
def test_sums_have_the_bits_of_the_cpu(cupy, name):
    assert_bits_of_the_cpu(
        "aaa", by_name(name, 3), cupy, steps_of(1_001, "normal", "normal", "not finite")
    )


@pytest.mark.parametrize("rank", [1, 3])
@pytest.mark.parametrize("shape", [(131, 9), (131, 1, 3, 3)], ids=str)
def test_power_sgd_agrees_with_the_cpu(cupy, rank, shape):
    places = [(3, shape), (1182, (9,)), (1191, (10, 37)), (1561, (8, 8))]

    def gradients(of_rank):
        steps = steps_of(1630, "normal", "normal", "not finite")(of_rank)
        steps[0][1561:1625] = 0  # its Q becomes zero, and must get the previous one back
        return steps

    actual, expected = (
        history("aa", by_name(f"powersgd:{rank}", 2, places), xp, gradients) for xp in (cupy, np)
    )
    for a, b in zip(actual[1], expected[1], strict=True):
        np.testing.assert_allclose(a, b, atol=1e-4)


@pytest.mark.parametrize("places", [[], [(0, (23, 41))]], ids=["no matrix", "only a matrix"])
def test_power_sgd_with_more_columns_than_a_thread_holds_stays_within_its_arrays(cupy, places):
    reducer = by_name("powersgd:9", 1, places)
    results = []
    for xp in (cupy, np):
        with device.guarded(alignment=4):
            x = device.on(xp, values("normal", 23 * 41))
            results.append(arrays_in(reducer.reduce(x, SilentRank(0, 1), reducer.init(x))))
    for a, b in zip(*results, strict=True):
        np.testing.assert_allclose(a, b, atol=1e-4)


@device.only_standin
@pytest.mark.parametrize("name", ["int8", "topk:0.1", "randomk:0.1", "powersgd:2", "stochastic"])
def test_reductions_on_two_streams_share_no_scratch(cupy, name):
    """Nothing orders the streams, and the host is far ahead of both."""
    places = [(0, (16, 32))]
    comm = threads.alone() if name == "int8" else SilentRank(0, 1)
    reducer = (
        error_feedback(by_gather(quantize.int8(stochastic=True)))
        if name == "stochastic"
        else by_name(name, 1, places)
    )
    gradients = [values("normal", 600, seed) for seed in range(6)]
    arrays = device.on(cupy, gradients)
    states = [reducer.init(arrays[0]) for _ in range(2)]
    streams = [cupy.cuda.Stream(non_blocking=True) for _ in range(2)]
    cupy.cuda.Device().synchronize()
    for i, x in enumerate(arrays):
        with streams[i % 2]:
            _, _, states[i % 2] = reducer.reduce(x, comm, states[i % 2])
        # takes what went back to the pool of the default stream
        cupy.asarray(np.full(64, np.nan, np.float32)).get()
    cupy.cuda.Device().synchronize()

    states = [reducer.init(gradients[0]) for _ in range(2)]
    for i, x in enumerate(gradients):
        mean, _, states[i % 2] = reducer.reduce(x, comm, states[i % 2])
        np.testing.assert_allclose(arrays[i].get(), mean, atol=1e-4)


def test_power_sgd_refuses_matrices_outside_of_the_array(cupy):
    reducer = by_name("powersgd:1", 1, [(0, (8, 8))])
    x = cupy.zeros(63, np.float32)
    with pytest.raises(ValueError, match="length 64 or more"):
        reducer.reduce(x, SilentRank(0, 1), reducer.init(x))


@pytest.mark.parametrize("combined", [by_gather, by_scatter])
def test_a_codec_that_counts_its_pieces_gets_those_of_the_cpu(cupy, combined, monkeypatch):
    monkeypatch.setattr(combine, "PART", 256)
    monkeypatch.setattr(combine, "PIECE", 256)
    reducer = error_feedback(combined(quantize.int8(stochastic=True)))
    assert_bits_of_the_cpu("aa", reducer, cupy, steps_of(1_100, "normal", "normal"))


@pytest.mark.parametrize(("combined", "hosts"), [(by_gather, "aabb"), (by_scatter, "aaa")])
def test_a_codec_of_two_functions_gets_aligned_gpu_arrays_in_one_piece(
    cupy, combined, hosts, monkeypatch
):
    lengths = {np: [], cupy: []}

    def encode(x, state):
        lengths[namespace(x)].append(x.size)
        return (namespace(x).zeros(1, np.uint8), x.copy()), state

    def decode(payload, n):
        assert namespace(payload[1]) is np or payload[1].data.ptr % 4 == 0
        return payload[1]

    monkeypatch.setattr(combine, "PART", 256)
    monkeypatch.setattr(combine, "PIECE", 256)
    reducer = error_feedback(combined(Codec("own", encode, decode, cut=1)))
    assert_bits_of_the_cpu(hosts, reducer, cupy, steps_of(1_536, "normal"))
    assert max(lengths[np]) == 256 < min(lengths[cupy])


def test_residuals_of_another_layout_are_delivered_as_on_the_cpu(cupy):
    reducer = by_name("int8", 6)

    def init(x):
        memory = device.on(namespace(x), values("normal", x.size, 1))
        return reducer.init(x)._replace(memory=memory)

    assert_bits_of_the_cpu("aabbcc", reducer._replace(init=init), cupy, steps_of(2_051, "normal"))


def test_ranks_on_cpus_and_on_gpus_agree_unless_they_cut_differently(cupy):
    def mean(comm, n):
        reducer = by_gather(cast.bf16())
        x = (cupy if comm.rank else np).full(n, comm.rank, np.float32)
        return device.off(reducer.reduce(x, comm, None).mean)

    np.testing.assert_array_equal(on_nodes("aa", lambda comm: mean(comm, 256)), 0.5)
    with mock.patch.object(combine, "PART", 256), pytest.raises(RankMismatch):
        on_nodes("aa", lambda comm: mean(comm, 512))


def bucket_of(name, ranks, x):
    matrices = [(start, (512, 511)) for start in range(0, x.size - (1 << 18), 1 << 18)]
    reducer = by_name(name, ranks, matrices, feedback=False)
    bucket = BucketReducer([BucketPart(slice(0, x.size), reducer, name not in WITHOUT_RESIDUAL)])
    bucket.init(x)
    return bucket


def repeated_calls(name, comm, x):
    """Return this thread's calls of CUDA, and the collectives, of a bucket's third reduction."""
    bucket = bucket_of(name, comm.size, x)
    for _ in range(2):
        bucket.reduce(x, comm)
    counting = Counting(comm)
    with device.calls(dry=True) as calls:
        bucket.reduce(x, counting)
    return [call for call in calls if call.thread == threading.get_ident()], counting.calls


class Idle(SilentRank):
    """A rank whose collectives do nothing, so that only the reducer's own calls count."""

    def levels(self):
        if not has_two_levels(self.layout):
            return None
        nodes = len(self.layout.nodes)
        return Levels(
            Idle(0, len(self.layout.nodes[0])),
            Idle(0, nodes),
            self.layout.smallest,
            nodes,
            self.size,
        )

    def allgather(self, x):
        return x

    alltoall = allgather


SIZES = [[2], [3], [8], [64], [1] * 1000, [2, 2], [4] * 16, [3] * 21, [4, 3, 4], [4] * 1000]

PER_PAYLOAD = ["dynamiq:4", "topk:0.1"]
"""Those that launch kernels for each rank's payload."""

MAX_KERNELS = {name: 6 for name in NAMES if name not in (*PER_PAYLOAD, *wire.BITS)} | {
    "powersgd:2": 8
}
"""A reducer's own kernels, without those of its collectives."""


@device.only_standin
@pytest.mark.parametrize("name", PER_PAYLOAD)
@pytest.mark.parametrize("sizes", [[2], [3], [2, 2], [4, 3, 4]], ids=str)
def test_payloads_stay_on_the_gpu_and_the_host_never_waits(cupy, name, sizes):
    comm = Idle(0, sum(sizes), NodeLayout.of_sizes(sizes))
    with device.calls(dry=True):
        calls, _ = repeated_calls(name, comm, cupy.empty(BUCKET + 3, np.float32))
    assert {call.kind for call in calls} <= {"kernel", "memset", "on device"}


@device.only_standin
@pytest.mark.parametrize("name", MAX_KERNELS)
def test_a_bucket_takes_few_kernels_and_no_wait_on_any_number_of_ranks(cupy, name):
    x = cupy.empty(BUCKET + 3, np.float32)
    for sizes in SIZES:
        with device.calls(dry=True):
            calls, collectives = repeated_calls(
                name, Idle(0, sum(sizes), NodeLayout.of_sizes(sizes)), x
            )
        kinds = Counter(call.kind for call in calls)
        assert kinds["kernel"] <= MAX_KERNELS[name], (sizes, calls)
        assert len(collectives) <= 4, (sizes, collectives)
        assert kinds.keys() <= {"kernel", "memset"} | (
            {"to device", "poll"} if name.startswith("randomk") else set()
        ), calls


@device.only_standin
@pytest.mark.parametrize("hosts", ["aa", "aaa", "aaaaaaaa", "abc", "aabb", "aaabbbccc"])
def test_an_int8_bucket_takes_few_kernels_and_one_call(cupy, hosts):
    def program(comm):
        return repeated_calls("int8", comm, cupy.empty(BUCKET, np.float32))

    with device.calls(dry=True):
        results = on_nodes(hosts, program)
    for calls, collectives in results:
        kinds = Counter(call.kind for call in calls)
        assert 2 <= kinds["kernel"] <= 18, calls
        assert len(collectives) == 1
        assert kinds["wait"] <= (20 if len(set(hosts)) > 1 else 0)  # for the copies of messages


def python_calls(name, sizes, x):
    """Return how many functions a bucket's second reduction calls."""
    comm = Idle(0, sum(sizes), NodeLayout.of_sizes(sizes))
    events = Counter()
    bucket = bucket_of(name, comm.size, x)
    bucket.reduce(x, comm)
    profile = sys.getprofile()
    sys.setprofile(
        lambda frame, event, argument: events.update(
            [event] * frame.f_code.co_filename.startswith(PACKAGE_DIR)
        )
    )
    try:
        bucket.reduce(x, comm)
    finally:
        sys.setprofile(profile)
    return events["call"] + events["c_call"]


@device.only_standin
@pytest.mark.parametrize("name", ["int8sum", "reproducible"])
def test_the_calls_of_python_do_not_grow_with_ranks_or_nodes(cupy, name):
    x = cupy.empty(BUCKET + 3, np.float32)
    with device.calls(dry=True):
        for few, many in (([40], [1] * 1000), ([4] * 8, [4] * 200)):
            assert 0 < python_calls(name, many, x) <= python_calls(name, few, x)


def test_power_sgd_changes_its_own_factors_in_place_and_refuses_others(cupy):
    reducer = by_name("powersgd:1", 1, [(0, (8, 8)), (64, (8, 8))], feedback=False)
    x = cupy.ones(128, np.float32)
    state = reducer.init(x)
    assert reducer.reduce(x, SilentRank(0, 1), state).state[1] is state[1]
    with pytest.raises(ValueError, match="use the reducer's init"):
        reducer.reduce(x, SilentRank(0, 1), state[:1])


@pytest.mark.parametrize("hosts", ["aa", "ab"])
@pytest.mark.parametrize("unpacked", [[100_001], []], ids=["one apart", "all packed"])
def test_sign_has_the_bits_of_the_cpu_in_a_last_partial_block(cupy, monkeypatch, unpacked, hosts):
    """A GPU packs longer arrays than a CPU, and padding would count in a block's scale."""
    monkeypatch.setattr(gradient_means, "MAX_PACKED_ON_GPU", 100_000)
    sizes = [257, gradient_means.MAX_PACKED_FOR_WIRE + 5, *unpacked]

    def program(comm):
        rng = np.random.default_rng(comm.rank)
        on_cpu = [rng.standard_normal(n, np.float32) for n in sizes]
        on_gpu = device.on(cupy, on_cpu)
        for gradients in (on_cpu, on_gpu):
            hpcai.GradientReducer(comm, "sign").mean(gradients)
        return [np.concatenate(device.off(means)) for means in (on_gpu, on_cpu)]

    for of_gpu, of_cpu in on_nodes(hosts, program):
        np.testing.assert_array_equal(of_gpu, of_cpu)

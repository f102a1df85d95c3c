"""`GradientReducer` and `by_name` in wire formats, with long arrays that stay where they are."""

import tracemalloc
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai import GradientReducer
from hpcai.comm import threads
from hpcai.comm.base.layout import NodeLayout
from hpcai.reduce.reducers import wire
from hpcai.reduce.reducers.codec_table import by_name
from tests.support import device
from tests.support.collectives import in_place
from tests.support.nodes import on_nodes

SHAPES = [(3,), (301, 233), (0,), (9001,), (17, 5), (70_000,)]


def gradients(rank, step=0):
    rng = np.random.default_rng([rank, step])
    return [rng.standard_normal(shape, np.float32) for shape in SHAPES]


def flat(arrays):
    return np.concatenate([np.asarray(x).ravel() for x in arrays], dtype=np.float64)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_nothing_is_lost_over_resumes_on_random_layouts(seed):
    rng = np.random.default_rng(seed)
    saved = []
    missing = 0.0

    def program(comm):
        reducer = GradientReducer(comm, form, bucket_bytes=bucket_bytes)
        if saved:
            reducer.restore(reducer.read(saved[0].meta, saved[0].shared, lambda r: saved[r].own))
        mean = flat(reducer.mean(gradients(comm.rank, step), weight=1 + comm.rank))
        return mean, flat(reducer.owed()), reducer.save()

    for step in range(4):
        hosts = "".join(rng.choice(list("abc"), rng.integers(1, 7)))
        form = str(rng.choice(["int8", "int4", "sign", "bf16"]))
        bucket_bytes = int(rng.choice([1, 300_000, 1 << 30]))
        means, owed, saved = zip(*on_nodes(hosts, program), strict=True)
        given = [flat(gradients(rank, step)) for rank in range(len(hosts))]
        missing += np.average(given, 0, 1 + np.arange(len(hosts))) - means[-1]
        assert owed[0].any()
        np.testing.assert_allclose(owed[0], missing, atol=1e-5)


@pytest.mark.each_value
@pytest.mark.parametrize("hosts", ["aa", "abab"])
@pytest.mark.parametrize("value", [np.nan, np.inf, 1e35])
def test_a_bad_value_in_a_long_array_stays_in_its_block_and_changes_no_residual(hosts, value):
    def program(comm):
        reducer = GradientReducer(comm, "int4", bucket_bytes=1)
        reducer.mean(gradients(comm.rank))
        owed = flat(reducer.owed())
        arrays = gradients(comm.rank, 1)
        arrays[1][-1, -1] = value if comm.rank == 1 else 0
        expected = in_place(comm.allreduce, flat(arrays), "mean")
        mean = reducer.mean(arrays)
        assert not abs(mean[1][-1, -1]) < 1e34
        is_close = abs(flat(mean) - np.nan_to_num(expected)) < 2
        assert np.count_nonzero(~is_close) <= 256
        assert np.array_equal(flat(reducer.owed()), owed)

    on_nodes(hosts, program)


@pytest.mark.parametrize("form, tolerance", [("none", 1e-6), ("int8", 0.03)])
def test_long_arrays_may_share_memory_and_have_any_strides_and_dtype(form, tolerance):
    def program(comm):
        tied, wide, strided = np.random.default_rng(comm.rank).standard_normal((3, 500, 300), "f4")
        arrays = [tied, tied.T, tied[100:], tied, wide.astype(np.float64), strided[:, ::2]]
        expected = in_place(comm.allreduce, flat(arrays) * (0.25 + comm.rank / 2))
        GradientReducer(comm, form, bucket_bytes=1 << 20).mean(arrays, weight=1 + 2 * comm.rank)
        np.testing.assert_allclose(flat(arrays), expected, atol=tolerance)
        comm.require_same(mean=flat(arrays))

    on_nodes("ab", program)


@pytest.mark.parametrize(
    "hosts", ["ab", "abab", "abcde", pytest.param("abcabca", marks=pytest.mark.slow)]
)
def test_uncompressed_long_arrays_share_one_call_with_the_bits_of_their_own(hosts):
    def program(comm):
        rng = np.random.default_rng(comm.rank)
        arrays = [rng.standard_normal(n, np.float32) for n in (65_537, 1_000_000)]
        expected = [in_place(comm.allreduce, x.copy(), "mean") for x in arrays]
        reducer = GradientReducer(comm)
        assert all(map(np.array_equal, reducer.mean(arrays), expected))
        calls = comm.calls
        reducer.mean(arrays)
        assert comm.calls == calls + 2

    on_nodes(hosts, program)


@pytest.mark.parametrize("hosts", ["ab", "abcabc"])
def test_the_precision_of_an_array_does_not_depend_on_its_neighbor(hosts):
    def program(comm):
        small, large = np.random.default_rng(comm.rank).standard_normal((2, 40), np.float32)
        expected = in_place(comm.allreduce, small.copy(), "mean")
        GradientReducer(comm, "int8", min_elements=0).mean([1e6 * large, small, 1e6 * large])
        np.testing.assert_allclose(small, expected, atol=0.03)

    on_nodes(hosts, program)


def test_stochastic_rounding_differs_between_ranks_steps_and_seeds_and_resumes():
    x = np.tile(np.float32([127, 0.5]), 5000)

    def program(comm):
        reducer, resumed = GradientReducer(comm, "int8sr"), GradientReducer(comm, "int8sr")
        first = reducer.mean(x.copy())
        resumed.load_state_dict(reducer.state_dict())
        assert reducer.state_dict()["own"]["values"].size == 0
        second = reducer.mean(x.copy())
        assert np.array_equal(second, resumed.mean(x.copy()))
        assert not np.array_equal(first, second)
        assert not np.array_equal(first, GradientReducer(comm, "int8sr", seed=1).mean(x.copy()))
        assert 0.3 < np.mean(first[1::2] == 0.5) < 0.7  # one rank rounds up, the other down

    threads.run(2, program)


@pytest.mark.slow
def test_a_reducer_holds_little_beside_its_residual():
    arrays = [[np.ones(4 << 20, np.float32) for _ in range(4)] for _ in range(2)]
    tracemalloc.start()
    on_nodes("ab", lambda comm: GradientReducer(comm, "int8").mean(arrays[comm.rank]))
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak / 2 < (64 + 8) << 20


@pytest.mark.slow
def test_long_arrays_on_a_gpu_get_the_bits_of_the_cpu(monkeypatch):
    monkeypatch.setattr("hpcai.reduce.engine.gradient_means.MAX_PACKED_ON_GPU", 1 << 13)
    cupy = device.library("cupy")

    def program(comm):
        arrays = gradients(comm.rank)[2:5]
        means = GradientReducer(comm, "int8sr").mean(device.on(cupy, arrays))
        expected = GradientReducer(comm, "int8sr").mean(arrays)
        assert np.array_equal(flat(map(device.off, means)), flat(expected))

    on_nodes("abc", program)


def test_a_programs_own_collectives_take_the_codec():
    def program(comm):
        own = SimpleNamespace(rank=comm.rank, size=comm.size, allgather=comm.allgather)
        reducer = by_name("int8", comm.size)
        x = gradients(comm.rank)[3]
        means = [reducer.reduce(x.copy(), ranks, reducer.init(x)).mean for ranks in (own, comm)]
        assert np.array_equal(*means)

    threads.run(2, program)


@pytest.mark.parametrize("length, count", [(48, 1), (80, 0)])
def test_padding_that_outweighs_the_saving_gets_one_warning(monkeypatch, length, count):
    warnings = []
    monkeypatch.setattr("hpcai.common.log.warn", warnings.append)

    def program(comm):
        reducer = GradientReducer(comm, "int8")
        for _ in range(2):
            reducer.mean(list(np.ones((200, length), np.float32)))

    on_nodes("ab", program)
    assert len(warnings) == count


@pytest.mark.parametrize(
    "hosts, n, warns", [("ab", 81, False), ("ab", 80, True), ("aa", 80, False)]
)
def test_a_surplus_of_4096_bytes_is_negligible(capsys, hosts, n, warns):
    """17 records of 260 bytes exceed 81 elements by that much."""
    wire.warn_of_padding(NodeLayout(hosts), wire.flat_call("int8", [*range(17), 500], n))
    assert ("pads each array" in capsys.readouterr().err) == warns


def test_stochastic_rounding_counts_its_calls_also_with_a_programs_own_collectives():
    reducer = by_name("int8sr", 1)
    for comm in (threads.alone(), SimpleNamespace(rank=0, size=1, allgather=lambda x: x)):
        assert reducer.reduce(np.float32([127]), comm, 5).state == 6

"""The laws of reducers: nothing is lost, over time nothing is lost, and all ranks have the same
bytes.
"""

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.compress import cast, dynamiq, quantize, top_k
from hpcai.ops import blocks
from hpcai.reduce.buckets.bucket import BucketPart, BucketReducer
from hpcai.reduce.buckets.counting import Counting, SilentRank, sent_bytes
from hpcai.reduce.reducers.combine import (
    by_gather,
    by_scatter,
    by_sum,
    error_feedback,
    exact,
    gather_parts,
    scatter_rounds,
    total_residual,
)
from hpcai.reduce.reducers.integer_sum import integer_sum
from hpcai.reduce.reducers.policy import policy
from hpcai.reduce.reducers.power_sgd import power_sgd
from hpcai.reduce.reducers.reducer import Reduced, Reducer
from hpcai.reduce.reducers.reproducible import reproducible
from tests.support import device
from tests.support.ops.foreign import WithDlpack, writable_dlpack
from tests.support.reduce.reducers import REDUCERS

ON_A_DEVICE = (
    "exact",
    "by_sum bf16",
    "by_sum random_k",
    "by_gather int8",
    "by_scatter int4",
    "by_gather top_k",
    "integer_sum",
)
EVERYWHERE = REDUCERS | {
    f"{n} on a device": device.across(REDUCERS[n])
    for n in (*ON_A_DEVICE, "by_scatter dynamiq", "reproducible", "by_parts")
}
SIZES = (0, 1, 3, 257, 4099)


def data(rank, n, step=0):
    return np.random.default_rng([rank, n, step]).standard_t(3, size=n).astype(np.float32)


def tolerance(name):
    """by_sum rounds the sum of payloads once more, and says so."""
    return 2**-8 if "by_sum bf16" in name else 1e-5


def cases(names, *slow_sizes):
    """Yield each name with 3 ranks, and unless it is on a device also with these sizes."""
    for name in names:
        if "device" in name:
            yield pytest.param(name, 3, marks=pytest.mark.slow)
        else:
            yield name, 3
            yield from (pytest.param(name, size, marks=pytest.mark.slow) for size in slow_sizes)


@pytest.mark.parametrize("name, size", [*cases(EVERYWHERE, 1, 2, 5)])
def test_nothing_is_lost_and_all_ranks_have_the_same_bytes(name, size):
    reducer = EVERYWHERE[name]

    def program(comm):
        out = []
        for n in SIZES:
            x = data(comm.rank, n)
            done = reducer.reduce(x.copy(), comm, reducer.init(x))
            out.append(
                (done.mean.copy(), np.zeros(n) if done.residual is None else done.residual.copy())
            )
        return out

    results = threads.run(size, program)
    for i, n in enumerate(SIZES):
        means = [result[i][0] for result in results]
        assert len({mean.tobytes() for mean in means}) == 1
        sent = np.mean(
            [data(rank, n) - results[rank][i][1].astype(np.float64) for rank in range(size)], 0
        )
        scale = 1 + np.abs(sent).max(initial=0)
        np.testing.assert_allclose(
            means[0], sent, atol=tolerance(name) * scale, rtol=tolerance(name)
        )


@pytest.mark.parametrize("name, size", [*cases(EVERYWHERE, 1)])
def test_over_time_delivered_means_plus_residuals_are_the_true_means(name, size):
    reducer = error_feedback(EVERYWHERE[name])
    n = 1000
    steps = 3

    def program(comm):
        state = reducer.init(np.zeros(n, np.float32))
        delivered = np.zeros(n)
        for step in range(steps):
            done = reducer.reduce(data(comm.rank, n, step), comm, state)
            delivered = delivered + done.mean
            state = done.state
        return delivered, total_residual(state, comm)

    results = threads.run(size, program)
    true = sum(
        np.mean([data(rank, n, step).astype(np.float64) for rank in range(size)], 0)
        for step in range(steps)
    )
    residuals = np.mean([memory.astype(np.float64) for _, memory in results], 0)
    scale = np.abs(true).max() * (steps if "by_sum bf16" in name else 1)
    np.testing.assert_allclose(results[0][0] + residuals, true, atol=10 * tolerance(name) * scale)


PLACED = power_sgd(2, [(0, (20, 30)), (640, (9, 9))])
MORE = {"power_sgd": PLACED, "power_sgd on a device": device.across(PLACED)}


@pytest.mark.parametrize("name, size", [*cases(EVERYWHERE | MORE, 1)])
def test_a_residual_is_delivered_or_kept_exactly_once(name, size):
    """Also a memory that another reducer left behind, as at a resume with another --compress: full
    of values everywhere.
    """
    inner = (EVERYWHERE | MORE)[name]
    n = 1000
    reducer = error_feedback(inner)

    def program(comm):
        state = reducer.init(np.zeros(n, np.float32))
        state.memory[:] = data(comm.rank, n, 7)
        done = reducer.reduce(data(comm.rank, n), comm, state)
        return done.mean.astype(np.float64), total_residual(done.state, comm)

    results = threads.run(size, program)
    true = np.mean([data(rank, n).astype(np.float64) + data(rank, n, 7) for rank in range(size)], 0)
    left = np.mean([memory.astype(np.float64) for _, memory in results], 0)
    np.testing.assert_allclose(
        results[0][0] + left, true, atol=10 * tolerance(name) * np.abs(true).max()
    )
    if name.startswith(("exact", "reproducible")):
        assert not left.any()


def test_feedback_without_keep_adds_the_residual_and_copies_the_new_one():
    """By hand: integers are said, and the residual is the memory, not more, not less; None is none."""

    def reduce(x, comm, state):
        sent = np.trunc(x)
        return Reduced(sent, x - sent if state < 2 else None, state + 1)

    reducer = error_feedback(Reducer("whole", lambda x: 0, reduce))
    state = reducer.init(np.zeros(3, np.float32))
    state.memory[:] = [0.5, -0.25, -0.75]
    for x, sent, left in (
        ([1.25, -0.5, 3.0], [1, 0, 2], [0.75, -0.75, 0.25]),
        ([0.5, -0.5, 0.5], [1, -1, 0], [0.25, -0.25, 0.75]),
        ([0.0, 0.0, 8.5], [0, 0, 9], [0, 0, 0]),
    ):
        done = reducer.reduce(np.float32(x), SilentRank(0, 1), state)
        state = done.state
        assert done.mean.tolist() == sent
        assert state.memory.tolist() == done.residual.tolist() == left
    assert state.inner == 3


def test_feedback_delivers_small_values_later():
    """A value that alone would never be among the largest arrives in the end."""
    reducer = error_feedback(by_gather(top_k(0.01)))

    def program(comm):
        state = reducer.init(np.zeros(100, np.float32))
        delivered = np.zeros(100)
        for _ in range(300):
            x = np.full(100, 0.1, np.float32)
            x[0] = 1
            done = reducer.reduce(x, comm, state)
            delivered = delivered + done.mean
            state = done.state
        return delivered

    delivered = threads.run(2, program)[0]
    assert delivered[0] == pytest.approx(300, rel=0.1)
    assert delivered[1:].min() > 15


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize(
    "codec",
    [quantize.int8(), cast.bf16(), pytest.param(dynamiq(), marks=pytest.mark.slow)],
    ids=lambda codec: codec.name,
)
def test_pieces_give_the_same_result_as_whole_chunks(size, codec, monkeypatch):
    """Over messages and in shared memory: the same bytes as in one exchange, for arrays of several
    pieces.
    """
    monkeypatch.setattr("hpcai.reduce.reducers.combine.PIECE", 1024)
    n = size * max(2048, codec.cut) + 5 * blocks.BLOCK + 7

    def program(comm, codec):
        reducer = error_feedback(by_scatter(codec))
        state = reducer.init(np.zeros(n, np.float32))
        for step in range(2):
            done = reducer.reduce(data(comm.rank, n, step), comm, state)
            state = done.state
        return done.mean.tobytes(), state.memory.tobytes(), state.inner.owed.tobytes()

    whole = threads.run(size, program, codec._replace(cut=0))
    assert threads.run(size, program, codec) == whole
    monkeypatch.setenv("HPCAI_NODE", "0")
    assert threads.run(size, program, codec) == whole


@pytest.mark.parametrize(
    "n, cut, rounds",
    [
        (0, 0, [[(0, 0), (0, 0)]]),
        (1, 1, [[(0, 0), (0, 1)]]),
        (1000, 0, [[(0, 512), (512, 1000)]]),
        (1000, 1, [[(0, 300), (512, 812)], [(300, 512), (812, 1000)]]),
        (700, 128, [[(0, 256), (256, 512)], [(256, 256), (512, 700)]]),
        (1000, 400, [[(0, 400), (512, 912)], [(400, 512), (912, 1000)]]),
    ],
)
def test_a_round_has_a_piece_of_each_owners_chunk(monkeypatch, n, cut, rounds):
    monkeypatch.setattr("hpcai.reduce.reducers.combine.PIECE", 300)
    assert scatter_rounds(n, 2, cut) == [[slice(*piece) for piece in pieces] for pieces in rounds]


def test_by_sum_refuses_codecs_whose_payloads_cannot_be_summed():
    with pytest.raises(ValueError, match="cannot be summed; use by_gather"):
        by_sum(quantize.int8())


def sent(reducer, x, size):
    """Bytes that a rank sends, as it is watched and as a mute communicator foresees it."""

    def program(comm):
        counting = Counting(comm)
        reducer.reduce(x.copy(), counting, reducer.init(x))
        return [call[:2] for call in counting.calls]

    mute = Counting(SilentRank(0, size))
    reducer.reduce(x.copy(), mute, reducer.init(x))
    assert [call[:2] for call in mute.calls] == threads.run(size, program)[0]
    return sum(sent_bytes(call, size) for call in mute.calls)


def test_sent_bytes_match_the_documented_cost():
    x = np.ones(1024, np.float32)
    assert sent(exact(), x, 4) == 2 * 3 / 4 * 4096
    assert sent(REDUCERS["by_gather int8"], x, 4) == 3 * (1024 + 16)
    # 4 bytes of scale and 4 to the next multiple of 8
    assert sent(REDUCERS["by_scatter int8"], x, 4) == 2 * 3 * (256 + 8)
    assert sent(integer_sum(), x, 4) == 2 * 3 / 4 * (1024 + 16)
    assert sent(REDUCERS["by_gather top_k"], x, 2) == 8 * 51
    assert sent(power_sgd(2, [(0, (20, 30))]), x, 2) == 4 * (2 * 50 + 424)
    assert sent(reproducible(), x, 2) == 8 + 8 * 1024
    small = policy(error_feedback(by_gather(quantize.int8())), smallest=1025)
    assert sent(small, x, 2) == 4096


@pytest.mark.parametrize("size", [1, 2, 5, 31, 32])
def test_sums_of_integers_are_those_of_the_levels_whoever_adds_them(size):
    """The mean is exact in the levels: the same in f64, and within half a level of the truth."""
    reducer = integer_sum()
    n = 1000

    def program(comm):
        done = reducer.reduce(data(comm.rank, n), comm, None)
        return done.mean, done.residual

    results = threads.run(size, program)
    sent = np.mean([data(rank, n) - results[rank][1].astype(np.float64) for rank in range(size)], 0)
    np.testing.assert_allclose(results[0][0], sent, atol=1e-6)
    top = np.maximum.reduceat(
        np.max([np.abs(data(rank, n)) for rank in range(size)], 0), np.arange(0, n, 256)
    )
    limit = 127 // size if size < 32 else 32767 // size
    true = np.mean([data(rank, n).astype(np.float64) for rank in range(size)], 0)
    assert (np.abs(results[0][0] - true) <= np.repeat(top, 256)[:n] / limit / 2 * 1.001).all()


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize(
    "reducer", [integer_sum(), reproducible()], ids=lambda reducer: reducer.name
)
def test_integer_sums_propagate_non_finite_values_from_any_rank(reducer, value):
    def program(comm):
        x = np.ones(1000, np.float32)
        x[300] = value if comm.rank == 1 else 1
        return reducer.reduce(x, comm, None).mean

    for mean in threads.run(3, program):
        assert np.isnan(mean[300])


def test_reproducible_sums_do_not_depend_on_who_adds_what_in_which_order():
    """The same six contributions on 6 ranks in two orders: plain sums of such values differ."""
    n = 5000
    contributions = [data(i, n) * np.float32(10.0 ** (i - 3)) for i in range(6)]

    def program(comm, order):
        return reproducible().reduce(contributions[order[comm.rank]].copy(), comm, None).mean

    first_order, other = (
        threads.run(6, program, order)[0] for order in (range(6), [5, 2, 0, 4, 1, 3])
    )
    assert first_order.tobytes() == other.tobytes()
    np.testing.assert_allclose(
        first_order, np.mean(contributions, 0, dtype=np.float64), rtol=1e-6, atol=1e-9
    )


def test_names_describe_the_composition():
    assert error_feedback(by_gather(top_k(0.01))).name == "topk:0.01, error feedback"


PLACES = [(0, (20, 30)), (600, (7,)), (620, (40, 8)), (940, (3, 3))]


@pytest.mark.parametrize("size", [1, 2, 3])
def test_power_sgd_loses_nothing_and_is_exact_for_matrices_of_its_rank(size):
    """The mean of matrices of rank 1 has at most rank `size`; vectors and small matrices travel as
    they are.
    """
    reducer = power_sgd(3, PLACES)
    n = 960

    def share(rank):
        rng = np.random.default_rng(rank)
        x = rng.normal(size=n).astype(np.float32)
        for start, shape in PLACES:
            if len(shape) == 2:
                x[start : start + shape[0] * shape[1]] = np.outer(
                    rng.normal(size=shape[0]), rng.normal(size=shape[1])
                ).ravel()
        return x

    def program(comm):
        done = reducer.reduce(share(comm.rank), comm, reducer.init(np.zeros(n)))
        return done.mean, done.residual

    results = threads.run(size, program)
    true = np.mean([share(rank) for rank in range(size)], 0)
    assert len({mean.tobytes() for mean, _ in results}) == 1
    np.testing.assert_allclose(results[0][0], true, atol=1e-5)
    sent = np.mean([share(rank) - results[rank][1] for rank in range(size)], 0)
    np.testing.assert_allclose(results[0][0], sent, atol=1e-5)


@pytest.mark.parametrize(
    ("shape", "matrix"),
    [
        ((16, 8, 3, 3), (16, 72)),
        ((3, 3, 8, 16), (72, 16)),
        ((32, 8, 1, 1), (32, 8)),
        ((1, 20, 30), (20, 30)),
    ],
)
def test_power_sgd_factors_more_axes_as_a_matrix(shape, matrix):
    def program(comm, shape):
        reducer = error_feedback(power_sgd(2, [(5, shape)]))
        state = reducer.init(data(0, 1200))
        for step in range(2):
            mean, residual, state = reducer.reduce(data(comm.rank, 1200, step), comm, state)
        assert residual.any()
        return mean.tobytes(), residual.tobytes()

    assert threads.run(2, program, shape) == threads.run(2, program, matrix)


def test_power_sgd_with_feedback_delivers_all_in_the_end_and_knows_zero_and_nan():
    reducer = error_feedback(power_sgd(1, [(0, (20, 30))]))

    def program(comm):
        state = reducer.init(np.zeros(600, np.float32))
        delivered = np.zeros(600)
        zero = reducer.reduce(np.zeros(600, np.float32), comm, state)
        assert not zero.mean.any()
        state = zero.state
        x = np.random.default_rng(comm.rank).normal(size=600).astype(np.float32)
        for _ in range(400):
            done = reducer.reduce(x.copy(), comm, state)
            delivered = delivered + done.mean
            state = done.state
        spoilt = x.copy()
        spoilt[3] = np.nan
        return delivered / 400, x, reducer.reduce(spoilt, comm, state).mean

    results = threads.run(2, program)
    true = (results[0][1] + results[1][1]) / 2
    assert np.abs(results[0][0] - true).max() < 0.15
    assert np.isnan(results[0][2]).any()


@pytest.mark.parametrize(
    "n, cut, stops",
    [
        (0, 0, [0]),
        (0, 4, [0]),
        (25, 0, [25]),
        (16, 4, [8, 16]),
        (17, 4, [8, 16, 17]),
        (13, 12, [12, 13]),
    ],
)
def test_a_gradient_is_gathered_in_parts_that_are_cut_where_codecs_cut(monkeypatch, n, cut, stops):
    monkeypatch.setattr("hpcai.reduce.reducers.combine.PART", 10)
    assert gather_parts(n, cut) == list(map(slice, [0, *stops], stops))


def test_a_bucket_numbers_the_factors_of_convolutions_after_those_of_all_matrices():
    reducer = power_sgd(2, [(0, (8, 4, 3, 3)), (300, (10, 20))])
    bucket = BucketReducer([BucketPart(slice(start, start + 500), reducer) for start in (0, 500)])
    bucket.init(np.zeros(1000, np.float32))
    assert [len(q) for q in bucket.shared_arrays()] == [20, 20, 9, 9]


@pytest.mark.parametrize("name", ["by_scatter dynamiq", "by_scatter top_k"])
def test_a_silent_rank_stands_in_for_owners_of_other_lengths(name):
    assert sent(REDUCERS[name], data(0, 1100), 3) > 0


@pytest.mark.parametrize("shape, elements", [((4, 4), [0, 20]), ((4, 5), [8, 10])])
def test_power_sgd_factors_only_matrices_that_are_larger_than_their_factors(shape, elements):
    reducer = power_sgd(2, [(0, shape)])
    counting = Counting(SilentRank(0, 2))
    reducer.reduce(data(0, 20), counting, reducer.init(data(0, 20)))
    assert [call.nbytes // 4 for call in counting.calls] == elements


@pytest.mark.parametrize("block", [1, 90])
def test_power_sgd_is_a_step_of_subspace_iteration_in_blocks_of_any_size(monkeypatch, block):
    monkeypatch.setattr("hpcai.reduce.reducers.power_sgd.BLOCK_ELEMENTS", block)
    matrix = data(0, 600).reshape(20, 30)
    q = data(1, 60).reshape(30, 2)
    p, _ = np.linalg.qr(matrix @ q)
    mean, _, (q,) = power_sgd(2, [(0, (20, 30))]).reduce(matrix.flatten(), threads.alone(), (q,))
    np.testing.assert_allclose(mean.reshape(20, 30), p @ p.T @ matrix, atol=1e-4)
    np.testing.assert_allclose(abs(q), abs(matrix.T @ p), atol=1e-4)


@writable_dlpack
def test_a_new_mean_is_written_into_another_librarys_array():
    x = np.float32([1025])
    foreign = WithDlpack(x)
    assert by_sum(cast.bf16()).reduce(foreign, threads.alone(), None).mean is foreign
    assert x == 1024


def test_by_default_a_policy_compresses_at_once():
    reducer = policy(by_sum(cast.bf16()))
    x = np.float32([1025])
    assert reducer.reduce(x, threads.alone(), reducer.init(x)) == (1024, 1, (1, None))

"""Predictions: time curves of collectives, coding with nothing sent, and the choice between codecs."""

from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

import hpcai
from hpcai import ops
from hpcai.comm import threads
from hpcai.compress import quantize
from hpcai.reduce import advice
from hpcai.reduce.advice import LinkModel, Prediction, TimeCurve
from hpcai.reduce.buckets.counting import Sent, SilentRank
from hpcai.reduce.engine.gradient_means import GradientGroup
from hpcai.reduce.reducers.codec_table import by_name
from hpcai.reduce.reducers.combine import by_gather, error_feedback, exact
from hpcai.reduce.reducers.reducer import Reduced, Reducer
from tests.support.nodes import on_nodes
from tests.support.reduce.counting import Clock
from tests.support.reduce.trials import watch_cores
from tests.support.teams import watched_team


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(advice, "perf_counter", clock)
    monkeypatch.setattr("hpcai.reduce.buckets.counting.perf_counter", clock)
    monkeypatch.setattr("hpcai.comm.base.timing.perf_counter", clock)
    return clock


@pytest.mark.parametrize("hosts, curves", [("aaa", 4), ("aba", 10)])
def test_each_collective_of_each_level_gets_a_curve(monkeypatch, hosts, curves):
    def seconds(comm, call):
        assert 0.5 < call.args[0].std() < 2  # zeros would be sent in no time
        assert call() is not None
        return (100 + call.args[0].nbytes) / 1e6

    monkeypatch.setattr(advice, "measure_seconds", seconds)
    for link in on_nodes(hosts, lambda comm: advice.measure_link(comm, 1190)):
        assert list(link.curves.values()) == [((192, 768, 1200), (292e-6, 868e-6, 13e-4))] * curves
        assert link[1:] == (292e-6, 13e-4 / 1200, 0)


@pytest.mark.parametrize(
    "milliseconds, expected",
    [([1, 35, 34, 33, 32, 31], 32), ([1, 900, 700, 800], 700), ([1, 50, 60, 70, 40], 50)],
)
def test_a_time_is_the_lower_quartile_of_5_calls_or_fewer_slow_ones(clock, milliseconds, expected):
    left = iter(milliseconds)
    comm = mock.Mock(wraps=threads.alone())
    seconds = advice.measure_seconds(comm, lambda: clock.passes(next(left) / 1000, None))
    assert seconds == pytest.approx(expected / 1000)
    assert comm.barrier.call_count == len(milliseconds)


def test_coding_takes_the_median_after_a_warm_up_without_the_collectives(clock):
    def reduce(x, comm, left):
        comm.calls.append(Sent("allreduce", 0, 100))
        return Reduced(clock.passes(100 + next(left), x), None, left)

    reducer = Reducer("scripted", lambda x: iter([50, 1, 2, 4, 8, 16]), reduce)
    link = LinkModel({"allreduce": TimeCurve((0,), (3.0,))})
    assert advice.predict([(1, reducer)], threads.alone(), link) == ("scripted", 4, 3, 0, 3, 0)


@pytest.mark.parametrize(
    "dtype, seconds, name",
    [("f4", [1, 0.97, 2], "none"), ("f4", [0.1, 0.09, 2], "bf16"), ("f2", [2, 1], "fp8")],
)
def test_the_fastest_format_among_those_that_save_bytes(monkeypatch, dtype, seconds, name):
    left = iter(seconds)
    monkeypatch.setattr(advice, "measure_seconds", lambda comm, call: call() or next(left))
    monkeypatch.setattr(advice, "TIMED_ELEMENTS", (100, 200))
    prepare = mock.Mock()
    assert advice.fastest_format(None, 1000, np, dtype, prepare, overlaps=False) == name
    assert [call.args[1] for call in prepare.call_args_list] == [200] * len(seconds)
    assert prepare.return_value.call_count == len(seconds)


def test_one_busy_rail_of_two_has_the_whole_link():
    """Top-k gathers 2 x 80 bytes on one rail. Ranks compare 16 bytes, and nodes sum 400."""
    kinds = ["allreduce", "node allreduce", "node broadcast", "rail allgather"]
    link = LinkModel(dict.fromkeys(kinds, TimeCurve((0, 1), (0, 1))))
    buckets = [(100, by_name("topk:0.1", 4))]
    for prediction in on_nodes("abab", lambda comm: advice.predict(buckets, comm, link)):
        assert (prediction.wire_s, prediction.sent) == (16 + 400 + 400 + 160 / 2, 16 + 80)


@pytest.mark.parametrize("size", [2, 4])
def test_a_prediction_adds_the_link_s_time_for_the_bytes_sent(size):
    """On a link of 1 us a byte coding does not matter."""
    link = LinkModel(dict.fromkeys(advice.KINDS, TimeCurve((0, 1000), (0.0, 1e-3))))
    n = 10_240
    other = 256

    def program(comm):
        plain = advice.predict([(n, exact()), (other, exact())], comm, link)
        int8 = error_feedback(by_gather(quantize.int8()))
        return plain, advice.predict([(n, int8), (other, int8)], comm, link)

    results = threads.run(size, program)
    assert all(result == results[0] for result in results)
    plain, int8 = results[0]
    assert plain.wire_s == pytest.approx(4 * (n + other) * 1e-6)
    # rows are padded
    assert int8.wire_s == pytest.approx(size * (n + other) * (1 + 4 / 256) * 1e-6, rel=1e-3)
    assert int8.coding_s > 0
    assert plain.sent == pytest.approx(2 * (size - 1) / size * 4 * (n + other))


def test_backward_hides_the_time_that_needs_no_core_but_not_the_last_bucket():
    slow = Prediction("none", 0.25, 1.0, 0.0, last_s=0.25)
    short = Prediction("int8", 0.5, 0.25, 0.0, last_s=0.125)
    long_backward = advice.with_overlap([slow, short], share=0.5, backward_s=10.0)
    assert [prediction.hidden_s for prediction in long_backward] == [0.375, 0.0625]
    assert [prediction.seconds for prediction in long_backward] == [0.875, 0.6875]
    assert advice.with_overlap([slow], share=1.0, backward_s=0.5)[0].seconds == 0.75
    assert advice.with_overlap([slow], share=0.5, backward_s=0.25)[0].hidden_s == 0.25
    assert (
        advice.best(advice.with_overlap([slow, short], share=1.0, backward_s=10.0)).name == "none"
    )


def test_the_last_bucket_s_communication_time_is_predicted():
    link = LinkModel(dict.fromkeys(advice.KINDS, TimeCurve((0, 1000), (0.0, 1e-3))))
    plain = threads.run(
        2, lambda comm: advice.predict([(1000, exact()), (50, exact())], comm, link)
    )[0]
    assert (plain.wire_s, plain.last_s) == pytest.approx((4200e-6, 200e-6))


@pytest.mark.parametrize("both_s, share", [(11, 0), (9, 0.25), (5, 1)])
def test_overlap_is_the_saved_fraction_of_the_shorter_time(monkeypatch, both_s, share):
    """An all-reduce takes 6 s, a matmul 2 s, and three matmuls 4 s."""
    left = iter([6, 2, 4, both_s])
    monkeypatch.setattr(advice, "measure_seconds", lambda comm, call: (call(), next(left))[1])
    matrix = mock.MagicMock()
    comm = mock.Mock(symmetric_empty=lambda n: np.zeros(n, np.float32))
    names = vars(np) | {"random": np.random, "zeros": lambda *_: matrix}
    monkeypatch.setattr(advice, "np", SimpleNamespace(**names))
    assert advice.measure_overlap(comm, 400) == share
    assert matrix.__matmul__.call_count == 1 + 3 + 3
    assert [np.count_nonzero(call.args[0]) for call in comm.allreduce.call_args_list] == [100, 100]


def test_reducers_get_finite_gradients_of_every_length():
    assert np.isfinite(
        threads.run(
            2, lambda comm: advice.predict([(0, exact())], comm, advice.measure_link(comm, 8))
        )[0].seconds
    )


@pytest.mark.parametrize(
    "largest, seconds, sizes",
    [(1, 0.1, (128, 512, 1024)), (2049, 0, (128, 512, 2048, 2056)), (2049, 0.11, (128,))],
)
def test_a_curve_ends_at_the_largest_size_or_a_slow_call(monkeypatch, largest, seconds, sizes):
    monkeypatch.setattr(advice, "measure_seconds", lambda comm, call: seconds)
    assert advice._measure_curve(SimpleNamespace(size=2), len, np.empty, largest).sizes == sizes


def test_a_curve_has_straight_lines_and_does_not_fall_beyond_its_end():
    curve = TimeCurve((100, 200, 400), (1.0, 3.0, 4.0))
    assert [curve.at(n) for n in (0, 100, 150, 200, 300, 400, 600, 1400)] == [
        1.0,
        1.0,
        2.0,
        3.0,
        3.5,
        4.0,
        5.0,
        9.0,
    ]
    assert TimeCurve((100, 200), (2.0, 1.0)).at(1000) == 1.0
    assert TimeCurve((100,), (2.0,)).at(1000) == 2.0


def test_each_call_takes_the_time_of_its_own_curve(monkeypatch):
    curves = {
        kind: TimeCurve((0, 1000), (0.0, s))
        for kind, s in zip(advice.KINDS, (1.0, 2.0, 4.0, 8.0), strict=True)
    }

    def coding(reducer, gradient, comm, counting):
        counting.calls += [Sent("gradient", 500), Sent("allreduce", 1000), Sent("alltoall", 250)]
        counting.calls += [Sent("allgather", 1000)] * 3
        return 6.0

    monkeypatch.setattr(advice, "_measure_coding", coding)
    prediction = advice.predict([(10, exact()), (20, exact())], SilentRank(0, 2), LinkModel(curves))
    assert prediction.coding_s == 2 * 6.0
    assert prediction.wire_s == pytest.approx(2 * (0.5 + 2.0 + 2.0 + 3 * 4.0))
    assert prediction.sent == pytest.approx(2 * (500 + 1000 + 125 + 1500))


@pytest.mark.parametrize("form", ["int8", "int8sr"])
def test_a_wire_format_is_timed_once_and_with_its_coding(monkeypatch, form):
    """A mean takes 1 us an element, and coding 2 ms a bucket."""

    def coding(reducer, gradient, comm, counting):
        counting.calls.append(Sent(form, gradient.size // 256 * 260))
        return 2e-3

    monkeypatch.setattr(advice, "_measure_coding", coding)
    monkeypatch.setattr(
        advice, "measure_seconds", lambda _, call: call() or call.args[0].size / 1e6
    )
    comm = SilentRank(0, 2)
    comm.symmetric_empty = np.empty
    comm.compressed_mean = mock.Mock()
    prediction = advice.predict([(2560, exact()), (256, exact())], comm, LinkModel({}))
    assert prediction[1:] == pytest.approx((4e-3, 560e-6, 11 * 260, 0, 0))
    means = [call.args for call in comm.compressed_mean.call_args_list]
    assert [x.size for _, (x,), _ in means] == [32, 128, 512, 2048, 2560]
    assert {residual is None for _, _, residual in means} == {form == "int8sr"}


@pytest.mark.parametrize(
    "seconds, name",
    [(1.0, "none"), (0.96, "none"), (0.953, "none"), (0.952, "int8"), (0.5, "int8")],
)
def test_another_choice_must_be_five_percent_faster(seconds, name):
    assert (
        advice.best([Prediction("none", 0.5, 0.5, 0.0), Prediction("int8", seconds, 0.0, 0.0)]).name
        == name
    )


def test_kernels_beside_backward_take_no_threads():
    x = np.ones(1 << 20, np.float32)
    workers = []
    with watched_team(2, workers.append):
        with advice.beside_backward_cores():
            ops.cast_into(np.empty(x.size, np.float16), x)
        assert not workers
        ops.cast_into(np.empty(x.size, np.float16), x)
        assert workers


@pytest.mark.parametrize("dtype", ["f2", "f4", "f8", "c8"])
@pytest.mark.parametrize("method", ["mean", "start"])
def test_a_reducer_times_its_own_path_on_the_cores_that_it_gets(monkeypatch, method, dtype):
    cores = watch_cores(monkeypatch)
    codecs = set()
    reduce = GradientGroup.reduce

    def record(group, *arguments):
        codecs.update(reducer.name for reducer in group.reducers)
        reduce(group, *arguments)

    def program(comm):
        reducer = hpcai.GradientReducer(comm, compress="auto", warmup_steps=9)
        grads = [np.full(shape, comm.rank, dtype) for shape in (0, 3, (70, 70))]
        getattr(reducer, method)(grads)
        reducer.wait()
        return all((x == 1).all() for x in grads)

    monkeypatch.setattr(GradientGroup, "reduce", record)
    assert all(on_nodes("aab", program))
    assert cores == {method == "start"}
    assert {name.split(",")[0] for name in codecs} == {"bf16", "fp8"}

"""Predictions: time curves of collectives, coding with nothing sent, and the choice between codecs."""

import itertools
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.compress import quantize
from hpcai.reduce import advice
from hpcai.reduce.advice import LinkModel, Prediction, TimeCurve
from hpcai.reduce.combine import by_gather, error_feedback, exact
from hpcai.reduce.counting import Sent, SilentRank
from hpcai.reduce.named import by_name


def test_curves_grow_and_are_the_same_on_all_ranks():
    links = threads.run(3, lambda comm: advice.measure_link(comm, 100_000))
    assert links[0] == links[1] == links[2]
    assert set(links[0].curves) == set(advice.KINDS)
    for curve in links[0].curves.values():
        assert curve.sizes == tuple(sorted(set(curve.sizes)))
        assert 100_000 <= curve.sizes[-1] < 100_012
        assert min(curve.seconds) > 0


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


def test_the_best_choice_must_beat_the_first_by_a_margin():
    stay = Prediction("none", 0.0, 1.0, 0.0)
    assert advice.best([stay, Prediction("int8", 0.5, 0.48, 0.0)]).name == "none"
    assert (
        advice.best(
            [stay, Prediction("int8", 0.5, 0.4, 0.0), Prediction("int4", 0.5, 0.3, 0.0)]
        ).name
        == "int4"
    )


def test_backward_hides_a_fraction_of_the_shorter_time_but_not_the_last_bucket():
    slow = Prediction("none", 0.25, 1.0, 0.0, last_s=0.25)
    short = Prediction("int8", 0.5, 0.25, 0.0, last_s=0.125)
    long_backward = advice.with_overlap([slow, short], share=0.5, backward_s=10.0)
    assert [prediction.hidden_s for prediction in long_backward] == [0.375, 0.0625]
    assert [prediction.seconds for prediction in long_backward] == [0.875, 0.6875]
    assert advice.with_overlap([slow], share=1.0, backward_s=0.5)[0].seconds == 0.75
    assert (
        advice.best(advice.with_overlap([slow, short], share=1.0, backward_s=10.0)).name == "none"
    )


def test_the_last_bucket_s_communication_time_is_predicted():
    link = LinkModel(dict.fromkeys(advice.KINDS, TimeCurve((0, 1000), (0.0, 1e-3))))
    plain = threads.run(
        2, lambda comm: advice.predict([(1000, exact()), (50, exact())], comm, link)
    )[0]
    assert (plain.wire_s, plain.last_s) == pytest.approx((4200e-6, 200e-6))


def test_measured_overlap_is_a_fraction_that_all_ranks_agree_on():
    shares = threads.run(2, lambda comm: advice.measure_overlap(comm, 1 << 16))
    assert shares[0] == shares[1]
    assert 0 <= shares[0] <= 1


def test_reducers_get_finite_gradients_of_every_length():
    assert np.isfinite(
        threads.run(
            2, lambda comm: advice.predict([(0, exact())], comm, advice.measure_link(comm, 8))
        )[0].seconds
    )


@pytest.mark.parametrize(
    "largest, last", [(1, 1024), (5000, 5000), (100_000, 100_000), (1 << 20, 1 << 20)]
)
def test_a_curve_is_measured_at_few_sizes_up_to_the_largest(monkeypatch, largest, last):
    monkeypatch.setattr(advice, "measure_seconds", lambda comm, call: 0.0)
    sizes = advice._measure_curve(SimpleNamespace(size=2), len, np.empty, largest).sizes
    assert sizes[0] == 2 * 16 * 4
    assert all(a < b <= 4 * a for a, b in itertools.pairwise(sizes))
    assert last <= sizes[-1] < last + 2 * 4
    assert len(sizes) <= 3 + np.log(last / 128) / np.log(4)


def test_a_curve_ends_where_calls_take_long(monkeypatch):
    monkeypatch.setattr(advice, "measure_seconds", lambda comm, call: 2 * advice.MAX_MEASUREMENT_S)
    assert advice._measure_curve(SimpleNamespace(size=2), len, np.empty, 1 << 30).sizes == (128,)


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


def test_a_wire_format_is_timed_as_a_whole_so_that_coding_counts_once(monkeypatch):
    def second_per_element(comm, call):
        call()
        return float(call.args[0].size)

    monkeypatch.setattr(advice, "measure_seconds", second_per_element)
    monkeypatch.setattr(advice, "MAX_MEASUREMENT_S", 500)
    buckets = [(10_240, by_name("int8", 2))]
    for prediction in threads.run(2, lambda comm: advice.predict(buckets, comm, LinkModel({}))):
        assert prediction.coding_s > 0
        assert prediction.seconds == pytest.approx(10_240, abs=1e-7, rel=0)
        assert prediction.sent == 40 * 260


@pytest.mark.parametrize(
    "seconds, name",
    [(1.0, "none"), (0.96, "none"), (0.953, "none"), (0.952, "int8"), (0.5, "int8")],
)
def test_another_choice_must_be_five_percent_faster(seconds, name):
    assert (
        advice.best([Prediction("none", 0.5, 0.5, 0.0), Prediction("int8", seconds, 0.0, 0.0)]).name
        == name
    )

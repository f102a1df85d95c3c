"""`BucketReducer` computes what the public reducers compute, and its counters keep the format of
stored checkpoints.
"""

from typing import Any, NamedTuple

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.base.layout import NodeLayout
from hpcai.compress import cast
from hpcai.reduce.buckets import bucket
from hpcai.reduce.buckets.bucket import BucketPart, BucketReducer
from hpcai.reduce.buckets.counting import SilentRank
from hpcai.reduce.reducers.codec_table import by_name
from hpcai.reduce.reducers.combine import ScatterState, by_gather, exact
from hpcai.reduce.reducers.policy import by_parts, policy
from tests.support import device
from tests.support.nodes import on_nodes

CHOICES = [
    (slice(0, 600), "int8"),
    (slice(600, 610), "int4"),
    (slice(610, 1210), "powersgd:2"),
    (slice(1210, 1500), "randomk:0.1"),
]
MATRIX = [(0, (20, 30))]


def new_reducer(choices, ranks, feedback=True):
    parts = [
        BucketPart(where, by_name(name, ranks, MATRIX, feedback=False), feedback)
        for where, name in choices
    ]
    reducer = BucketReducer(parts, smallest=100, warmup=2)
    reducer.init(np.zeros(choices[-1][0].stop, np.float32))
    return reducer


@pytest.mark.parametrize("feedback", [True, False])
@pytest.mark.parametrize("ranks", [3, 2, 1])
def test_the_bits_and_counters_are_those_of_the_composed_public_reducers(ranks, feedback):
    def program(comm):
        reducer = new_reducer(CHOICES, ranks, feedback)
        rng = np.random.default_rng(comm.rank)
        composed = by_parts(
            [
                (where, policy(by_name(name, ranks, MATRIX, feedback=feedback), 100, 2))
                for where, name in CHOICES
            ]
        )
        state = composed.init(np.zeros(1500, np.float32))
        assert reducer.name == composed.name
        for _ in range(5):
            x = rng.standard_normal(1500, np.float32)
            mean, _, state = composed.reduce(x.copy(), comm, state)
            reducer.reduce_and_record(x, comm, "auto")
            assert x.tobytes() == mean.tobytes()
            assert reducer.counters() == bucket.counters(state.states)
        assert reducer.cost.count == 5
        assert (reducer.residual_norm(comm) is not None) == feedback

    threads.run(ranks, program)


@pytest.mark.parametrize(
    "choices, ranks, feedback, stored",
    [
        ([(slice(0, 200), "randomk:0.1")], 2, True, [7, [None, 5]]),
        ([(slice(0, 200), "randomk:0.1")], 2, False, [7, 5]),
        ([(slice(0, 200), "dynamiq:4")], 3, True, [7, [None, [None, None, None]]]),
        (
            [(slice(0, 200), "randomk:0.1"), (slice(200, 210), "bf16")],
            2,
            True,
            [[7, [None, 5]], [7, None]],
        ),
    ],
)
def test_counters_have_the_format_of_released_checkpoints(choices, ranks, feedback, stored):
    reducer = new_reducer(choices, ranks, feedback)
    reducer.load_counters(stored)
    assert reducer.steps == 7
    assert reducer.counters() == stored


def test_counters_of_another_shape_are_ignored():
    reducer = new_reducer(CHOICES[:2], 3)
    before = reducer.counters()
    for saved in (None, 5, [], [1, 2, 3], [[1]], "x", [["a", "b"], ["c", 2]]):
        reducer.load_counters(saved)
        assert reducer.counters() == before


class CustomState(NamedTuple):
    """The state of a user's codec."""

    count: int
    basis: Any


def test_a_named_tuple_keeps_its_class_and_only_its_arrays_are_shared():
    basis = np.ones(2)
    state = ScatterState(CustomState(0, basis), (1,), np.zeros(3))
    reducer = BucketReducer([BucketPart(slice(0, 3), exact(), True, np.zeros(3), state)])
    reducer.load_counters([12, [None, [[10, None], [11], None]]])
    first, second, owner_residual = reducer.parts[0].state
    assert (type(first), first.count, second) == (CustomState, 10, (11,))
    assert [array is basis for array in reducer.shared_arrays()] == [True]
    assert reducer.parts[0].owner_residual is owner_residual is state.owed


def test_the_norm_of_a_nodes_residual_is_divided_by_the_average_ranks_of_a_node():
    def program(comm):
        reducer = new_reducer([(slice(0, 200), "int8"), (slice(200, 400), "int8")], comm.size)
        reducer.parts[0].residual[0] = 3
        reducer.parts[1].residual[0] = 4
        return reducer.residual_norm(comm)

    for hosts, divisor in {"aa": 1, "ab": 1, "aab": 1.5, "aabb": 2, "aabbcc": 2}.items():
        assert on_nodes(hosts, program)[0] == pytest.approx(5 / divisor), hosts


@pytest.mark.parametrize("name, codec_state", [("bf16", None), ("int8", 0)])
def test_a_wire_format_takes_the_step_of_released_counters(name, codec_state):
    reducer = new_reducer([(slice(0, 200), name)], 3, True)
    reducer.load_counters([7, [None, [codec_state, codec_state, None]]])
    assert reducer.counters() == [7, [None, codec_state]]


@pytest.mark.parametrize("is_wire, valid, invalid", [(True, 9e29, 1e30), (False, 3e38, np.inf)])
@pytest.mark.parametrize("library", ["numpy", pytest.param("cupy", marks=pytest.mark.slow)])
def test_only_a_wire_format_refuses_huge_values(library, is_wire, valid, invalid):
    xp = device.library(library)
    runs = [xp.full(1, -value, np.float32) for value in (valid, invalid)]
    assert bucket.can_compress(runs[:1], xp, is_wire)
    assert not bucket.can_compress(runs, xp, is_wire)


@pytest.mark.parametrize(
    "name, hosts, rank, expected",
    [
        ("dynamiq", "aaa", 2, [("memory", 1010, 1522, 3), ("owed", 1266, 1522, 1)]),
        ("dynamiq", "aaa", 0, [("memory", 1010, 1522, 3)]),
        ("dynamiq", "abab", 2, [("residual", 1266, 1522, 4)]),
        ("topk:0.1", "aba", 2, [("residual", 1010, 1010, 3)]),
        ("int8", "aba", 2, [("residual", 1010, 1010, 3)]),
        ("int8sum", "abab", 2, [("memory", 1010, 1522, 4)]),
    ],
)
def test_the_residuals_of_a_part_at_1010_of_the_gradient(monkeypatch, name, hosts, rank, expected):
    monkeypatch.setattr("hpcai.reduce.reducers.by_node.MIN_ELEMENTS_PER_NODE", 1)
    reducer = new_reducer([(slice(0, 10), name), (slice(10, 522), name)], len(hosts))
    comm = SilentRank(rank, len(hosts), NodeLayout(hosts))
    spans = reducer.residuals(1000, comm.layout, rank)
    assert [(kind, x.start, x.where.stop, x.divisor) for kind, x in spans] == expected
    _, start, stop, _ = expected[0]
    assert reducer.encoded_norm(np.ones(522), comm) ** 2 == pytest.approx(10 + stop - start)
    assert reducer.residual_norm(comm) == 0


def test_parts_from_the_smallest_length_on_are_compressed_after_the_warm_up():
    reducer = new_reducer([(slice(0, 99), "topk:0.01"), (slice(99, 199), "topk:0.01")], 1)
    for nbytes in (0, 4 * 199, 4 * 199, 4 * 99 + 8):
        assert reducer.bytes_between_nodes(NodeLayout("ab")) == nbytes
        x = np.ones(199, np.float32)
        reducer.reduce_and_record(x, threads.alone(), "auto")
    assert x.sum() == 99 + 2  # the one element that is sent has a residual of 1


def test_each_rank_and_repetition_of_a_step_has_its_own_random_key():
    keys = set()
    for rank, repeat in np.ndindex(3, 3):
        comm = SilentRank(rank, 3)
        comm.compressed_mean = lambda call, runs, residual, key: keys.add(key)
        reducer = BucketReducer([BucketPart(slice(0, 1), by_name("int8sr", 3))])
        reducer.repeat = repeat
        reducer.reduce(np.ones(1, np.float32), comm)
    assert len(keys) == 9
    assert (reducer.name, reducer.scatters) == ("int8sr", False)


@pytest.mark.parametrize("rank, is_finite, count", [(0, True, 1), (1, True, 0), (0, None, 0)])
def test_rank_0_warns_once_if_finite_gradients_overflow(capsys, rank, is_finite, count):
    reducer = BucketReducer([BucketPart(slice(0, 1), by_gather(cast.fp16()))])
    for _ in range(2):
        reducer.reduce(np.float32([3e38]), SilentRank(rank, 2), is_finite=is_finite)
    assert capsys.readouterr().err.count("overflowed in fp16") == count

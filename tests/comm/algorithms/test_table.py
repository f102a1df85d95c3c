"""The shape of each algorithm, which no result shows: rails, blocks, segments and their order."""

import pytest

from hpcai.comm.algorithms import opening, table
from hpcai.comm.algorithms.hierarchical import Place
from hpcai.comm.algorithms.schedule import (
    ARRAY,
    FABRIC,
    NO_PIECES,
    Builder,
    Call,
    Check,
    Copy,
    Fold,
    OnNode,
    Pacing,
    Send,
    Span,
)
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.gpu.schedules import DEVICE_PACING, STAGED_PACING
from tests.comm.algorithms.steps import KIB, MIB, initials, lengths_of, steps_of

HALVING = "halving_doubling"
FINE = Pacing(segment_bytes=10, depth=2, copy_bytes=20)


@pytest.mark.parametrize("algorithm, rail_bytes", [("hierarchical", 48 * KIB), (HALVING, 64 * KIB)])
def test_each_rail_needs_its_bytes_and_a_rank_on_each_node(algorithm, rail_bytes):
    layout = NodeLayout.of_sizes([4, 3, 5])
    two = 2 * rail_bytes // 4
    calls = [Call("allreduce", n, 2, widens=True) for n in (1, two - 1, two, 9 * two)]
    assert [table.rails(layout, call, algorithm) for call in calls] == [1, 1, 2, 3]


@pytest.mark.parametrize("sizes, evened", [([3, 3], [3, 3]), ([2, 7, 3, 3], [5, 4, 4, 2])])
def test_the_layout_of_a_shape_keeps_the_smallest_node(sizes, evened):
    shape = table.WorldShape.of(NodeLayout.of_sizes(sizes))
    assert list(map(len, shape.layout().nodes)) == evened
    assert shape.per_node == (3 if sizes == evened else 0)


@pytest.mark.parametrize(
    "hosts, rank, call, algorithm, order",
    [
        ("ab", 0, Call("reduce_scatter", 60), "ring", "RS RS F RS F F"),
        ("ab", 0, Call("reduce_scatter", 60), HALVING, "RS RS F RS F F"),
        ("abc", 0, Call("allreduce", 30), "ring", "RS F RS F RS RS"),
        ("ab", 0, Call("allgather", 40), "ring", "SR"),
        ("abc", 0, Call("allgather", 60), "ring", "RS RS RS RS"),
        ("ab", 0, Call("broadcast", 20), "ring", "S"),
        ("abc", 1, Call("broadcast", 30), "ring", "R RS RS S"),
        ("abcd", 0, Call("broadcast", 4), HALVING, "SS SS"),
        ("ab", 0, Call("alltoall", 60), "ring", "RS RS C RS C C"),
        ("abcd", 0, Call("alltoall", 20), "ring", "RS RS RS CCC"),
        (range(34), 0, Call("alltoall", 34), "ring", "RS" * 20 + "CRS" * 13 + "C" * 20),
        ("abcd", 0, Call("alltoall", 4), HALVING, "PPPP PPPP PRSP PRSP PPPP"),
        ("aabb", 0, Call("alltoall", 4), "hierarchical", "PP O PP RS PP"),
        ("aabb", 0, Call("broadcast", 4), "hierarchical", "O S"),
        ("aabb", 2, Call("broadcast", 4), table.SHORT, "R C O C"),
    ],
)
def test_messages_run_ahead_of_folds_and_nothing_is_done_twice(hosts, rank, call, algorithm, order):
    assert initials(steps_of(hosts, rank, call, algorithm, FINE)) == order.replace(" ", "")


@pytest.mark.parametrize(
    "hosts, call, ending",
    [
        ("ab", Call("allreduce", 4, 4), [Check, Fold]),
        ("abc", Call("allreduce", 4, 4), [Check, Copy]),
        ("abcd", Call("allreduce", 4, 4), [Check, Fold]),
        ("abcd", Call("allreduce", 4, 2, widens=True), [Check, Copy]),
        ("abcd", Call("reduce_scatter", 4, 4), [Check, Copy]),
        ("aabb", Call("allreduce", 4, 4), [Check, Copy]),
    ],
)
def test_a_short_sum_is_folded_into_the_array_where_no_copy_is_needed(hosts, call, ending):
    steps = table.build(NodeLayout(hosts), 0, call, table.SHORT).steps
    assert list(map(type, steps[-2:])) == ending
    assert steps[-1].out.buffer == ARRAY


def test_a_round_of_doubling_begins_when_the_shorter_one_has_ended():
    steps = steps_of("abcd", 0, Call("allgather", 4), HALVING)
    assert initials(steps, without=()) == "RSAA" * 2


@pytest.mark.parametrize(
    "kind, pacing, longest",
    [
        ("reduce_scatter", FABRIC, 512 * KIB),
        ("allgather", FABRIC, 32 * MIB),
        ("reduce_scatter", DEVICE_PACING, 8 * MIB),
        ("allgather", DEVICE_PACING, 64 * MIB),
        ("allgather", STAGED_PACING, 2 * MIB),
    ],
)
def test_a_message_is_cut_in_two_above_its_limit(kind, pacing, longest):
    for chunk, expected in ((longest, [longest]), (longest + 2, [longest // 2 + 1] * 2)):
        assert lengths_of(steps_of("ab", 0, Call(kind, 2 * chunk), "ring", pacing)) == expected


@pytest.mark.parametrize(
    "hosts, call, pacing",
    [
        ("aab", Call("allreduce", MIB // 2), FABRIC),
        ("aabbcc", Call("allreduce", 6 * MIB), FABRIC),
        ("abc" * 12, Call("allreduce", 8 * MIB, 2, widens=True), FABRIC),
        ("aab", Call("allreduce", 128 * MIB), DEVICE_PACING),
        ("aabb", Call("broadcast", 4 * MIB), FABRIC),
        ("aabb", Call("broadcast", 128 * MIB), STAGED_PACING),
        ("aabb", Call("allgather", 8 * MIB, 4), FABRIC),
        ("aabb", Call("reduce_scatter", 128 * MIB), DEVICE_PACING),
        ("aabb", Call("alltoall", 8 * MIB), FABRIC),
        ("aabb", Call("alltoall", 32 * MIB), DEVICE_PACING),
    ],
)
def test_the_longest_array_of_one_block(hosts, call, pacing):
    per_block = 2 if call.kind == "allreduce" else 1
    for more, blocks in ((0, 1), (4, 2)):
        steps = steps_of(hosts, 0, call._replace(length=call.length + more), pacing=pacing)
        assert len(lengths_of(steps, OnNode)) == blocks * per_block


def test_a_gpu_reduces_several_blocks_of_a_cpu_as_one_and_copies_nothing():
    steps = steps_of("aab", 0, Call("allreduce", 8 * MIB), pacing=DEVICE_PACING)
    assert initials(steps) == "ORSFRSO"


@pytest.mark.parametrize("parts, limit", [((), 32 * KIB), ((3,), 96 * KIB), ((999,), 8 * MIB)])
def test_only_short_offers_pass_through_segments(parts, limit):
    builder = Builder(FABRIC)
    for longest in (limit, limit + 1):
        Place(NodeLayout("aa"), 0).fetch(builder, Span(0, 0, 1), NO_PIECES, longest, *parts)
    assert [step.is_short for step in builder.take_steps()] == [True, False]


@pytest.mark.parametrize("kind, nbytes", [("alltoall", 60), ("allgather", 24), ("broadcast", 20)])
def test_the_payload_of_an_opening(kind, nbytes):
    assert opening.payload_bytes(Call(kind, 10, 2), ranks=3) == nbytes


def test_short_sends_16_bit_floats_as_f32():
    steps = table.build(NodeLayout("ab"), 0, Call("allreduce", 100, 2, widens=True), "short").steps
    empty = table.build(NodeLayout("ab"), 0, Call("allreduce", 0, 2, widens=True), "short").steps
    assert sum(lengths_of(steps)) - sum(lengths_of(empty)) == 400


@pytest.mark.parametrize("rank", range(12))
def test_a_ring_joins_the_ranks_of_the_same_local_rank(rank):
    steps = steps_of("aaaabbbbcccc", rank, Call("allreduce", 8 * MIB))
    assert {step.peer for step in steps if isinstance(step, Send)} == {(rank + 4) % 12}


@pytest.mark.parametrize("nbytes, order", [(1 << 10, "RS"), (8 << 20, "SR")])
def test_a_long_send_starts_before_the_receive_from_its_peer(nbytes, order):
    call = Call("allgather", nbytes, 1)
    steps = table.build(NodeLayout("ab"), 0, call, "ring", FABRIC, opens=False).steps
    assert "".join(type(step).__name__[0] for step in steps)[:2] == order


def test_joined_means_compare_their_calls_once():
    joined = table.build_joined(NodeLayout("ab"), 0, [6, 10], lambda length: "ring", FABRIC)
    assert lengths_of(joined.steps) == [8, 12, 12, 20, 20]
    assert not joined.widens


def test_groups_of_nodes_merge_with_their_neighbors_in_the_opening():
    assert opening.rounds(5, 4) == [(3, range(4, 5), range(3, 4)), (2, range(3, 5), range(3))]

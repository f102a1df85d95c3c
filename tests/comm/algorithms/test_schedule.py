"""Every schedule gives its collective's result, without deadlock and without using a buffer too
early (see symbolic.py).
"""

import itertools
import math
import random

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpcai.comm.algorithms import hierarchical, node_messages, opening, pairwise, table
from hpcai.comm.algorithms.schedule import (
    DIGEST,
    FABRIC,
    Await,
    Builder,
    Call,
    Check,
    ChunkPieces,
    Code,
    Fold,
    Pacing,
    Rail,
    Send,
    Slots,
    Span,
    pieces,
    split,
)
from hpcai.comm.base import domains
from hpcai.comm.base.layout import NodeLayout
from tests.comm.algorithms import symbolic

KINDS = ("allreduce", "reduce_scatter", "allgather", "broadcast", "alltoall")
ALGORITHMS = (table.SHORT, "halving_doubling", "hierarchical", "ring")

LARGER = {
    "65 x 1": NodeLayout(range(65)),
    "127 x 1": NodeLayout(range(127)),
    "12 x 8": NodeLayout.of_sizes([8] * 12),
    "12 x 8, cyclic": NodeLayout(rank % 12 for rank in range(96)),
    "2 x 128": NodeLayout.of_sizes([128] * 2),
    "33 x 4": NodeLayout.of_sizes([4] * 33),
    "128 and 1": NodeLayout.of_sizes([128, 1]),
    "16 x 8 less one": NodeLayout.of_sizes([8] * 7 + [7] + [8] * 8),
    "100 over 7, cyclic": NodeLayout(rank % 7 for rank in range(100)),
    "1 to 14": NodeLayout.of_sizes(range(1, 15)),
}


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    """Arrays of some hundred bytes then have several blocks and rails."""
    monkeypatch.setattr(table, "RING_MESSAGE_BYTES", 8)
    monkeypatch.setattr(table, "HALVING_RAIL_BYTES", 64)
    monkeypatch.setattr(hierarchical, "BYTES_PER_PEER", 24)
    monkeypatch.setattr(opening, "SHORT_BYTES", 0)


def draw_call(draw, kind, size):
    reduces = kind in ("allreduce", "reduce_scatter")
    itemsize = draw.choice([2, 4]) if reduces else draw.choice([1, 3, 4])
    length = (
        size * draw.randint(1, 3)
        if kind == "alltoall"
        else draw.choice([1, size + 1, draw.randint(1, 9 * size)])
    )
    root = draw.randrange(size) if kind == "broadcast" else 0
    return Call(
        kind, length, itemsize, reduces and itemsize == 2 and size > 2, size if reduces else 1, root
    )


def schedules_of(layout, call, algorithm, pacing):
    return [table.build(layout, rank, call, algorithm, pacing) for rank in range(layout.size)]


def check_all(monkeypatch, layout, draw):
    for kind, algorithm in itertools.product(KINDS, ALGORITHMS):
        call = draw_call(draw, kind, layout.size)
        if algorithm == table.SHORT and (
            len(layout.nodes) == 1 or opening.payload_bytes(call, layout.size) > 1 << 14
        ):
            continue
        monkeypatch.setattr(
            opening,
            "SHORT_BYTES",
            opening.payload_bytes(call, layout.size) if algorithm == table.SHORT else 0,
        )
        for module in (hierarchical, pairwise):
            monkeypatch.setattr(module, "BLOCK_BYTES", draw.choice([16, 1000]) * layout.size)
        pacing = Pacing(draw.choice([8, 20, 1 << 20]), draw.randint(1, 4), draw.choice([0, 50]))
        symbolic.check(layout, call, schedules_of(layout, call, algorithm, pacing))


@pytest.mark.parametrize(
    "size",
    [size if size < 9 else pytest.param(size, marks=pytest.mark.slow) for size in range(2, 65)],
)
def test_every_schedule_gives_its_result(monkeypatch, size):
    draw = random.Random(size)
    per_node = draw.randint(2, max(2, size // 2))
    nodes = draw.randint(2, size)
    blocks = NodeLayout(rank // per_node for rank in range(size))
    scattered = NodeLayout(draw.randrange(nodes) for _ in range(size))
    for layout in (NodeLayout(range(size)), blocks, scattered):
        layout.domains = domains.named([draw.randrange(3) for _ in layout.nodes[0]])
        check_all(monkeypatch, layout, draw)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["abc", "abab", "abbab", "abcabcc", "aaaaaabbbbbb"])
@pytest.mark.parametrize("kind", KINDS)
def test_schedules_for_gpus_without_peer_access_give_their_results(monkeypatch, hosts, kind):
    monkeypatch.setattr(opening, "SHORT_BYTES", 1 << 14)
    layout = NodeLayout(hosts)
    layout.domains = domains.in_blocks(len(layout.nodes[0]), 1 + len(hosts) // 12)
    draw = random.Random(hosts + kind)
    pacing = Pacing(segment_bytes=30, depth=2, block_bytes=300)

    def schedule_of(rank, call, algorithm):
        node, local_rank = layout.locate(rank)
        ranks = Rail(layout.nodes[node], local_rank)
        built = table.build(layout, rank, call, algorithm, pacing, opens=False)
        built = node_messages.replace_steps(built, ranks, Builder(pacing))
        return built._replace(steps=[Check(), *built.steps])

    for algorithm in ALGORITHMS:
        call = draw_call(draw, kind, layout.size)
        call = call._replace(length=call.length + 20 * layout.size)
        schedules = [schedule_of(rank, call, algorithm) for rank in range(layout.size)]
        symbolic.check(layout, call, schedules)


@pytest.mark.slow
@pytest.mark.parametrize("name", LARGER)
def test_larger_layouts(monkeypatch, name):
    check_all(monkeypatch, LARGER[name], random.Random(name))


@pytest.mark.parametrize("hosts", ["ab", "abc", "aabb", "aab", "abcabca", "abcde"])
def test_any_two_different_calls_end_in_a_mismatch_on_all_ranks(monkeypatch, hosts):
    """Also if only one rank of a node differs.

    The simulation asserts that no array changes, and that no message is too long.
    """
    monkeypatch.setattr(opening, "SHORT_BYTES", 1 << 11)
    layout = NodeLayout(hosts)
    draw = random.Random(hosts)
    calls = [
        (draw_call(draw, kind, layout.size), algorithm)
        for kind in KINDS
        for algorithm in ALGORITHMS[:2]
    ]
    calls.append((Call("agree"), ""))
    built = [schedules_of(layout, call, algorithm, FABRIC) for call, algorithm in calls]
    for usual, odd in itertools.permutations(range(len(calls)), 2):
        odd_rank = draw.randrange(layout.size)
        chosen = [odd if rank == odd_rank else usual for rank in range(layout.size)]
        arrays = [np.ones(calls[number][0].array.nbytes, np.uint64) for number in chosen]
        schedules = [built[number][rank] for rank, number in enumerate(chosen)]
        simulation = symbolic.Simulation(
            layout, schedules, arrays, [1 + number for number in chosen]
        )
        simulation.run()
        assert simulation.mismatched == set(range(layout.size))


def without_last(steps, kind):
    index = max(i for i, step in enumerate(steps) if isinstance(step, kind))
    return [*steps[:index], *steps[index + 1 :]]


def folding_twice(steps):
    index = max(i for i, step in enumerate(steps) if isinstance(step, Fold))
    return [*steps[: index + 1], *steps[index:]]


def waiting_for_each_send(steps):
    """Start each send before its receive, and wait for it at once: every rank then waits for its
    neighbor.
    """
    send = next(step for step in steps if isinstance(step, Send) and step.span.buffer == 0)
    index = steps.index(send) - 1
    return [*steps[:index], send, Await(send.slot), *steps[index:]]


def folding_early(steps):
    index = max(i for i, step in enumerate(steps) if isinstance(step, Fold))
    return [*steps[: index - 1], steps[index], steps[index - 1], *steps[index + 1 :]]


@pytest.mark.parametrize(
    ("plant", "complaint"),
    [
        (lambda steps: without_last(steps, Fold), "rank 0 of"),
        (folding_twice, "rank 0 of"),
        (waiting_for_each_send, "deadlock"),
        (folding_early, "too early"),
    ],
)
def test_the_simulation_finds_planted_faults(plant, complaint):
    layout = NodeLayout(range(3))
    call = Call("allreduce", 12, 4)
    schedules = [
        schedule._replace(steps=plant(schedule.steps))
        for schedule in schedules_of(layout, call, "ring", FABRIC)
    ]
    with pytest.raises(AssertionError, match=complaint):
        symbolic.check(layout, call, schedules)


@given(st.integers(0, 10**12), st.integers(1, 70))
def test_parts_cover_the_array_and_are_even(n, parts):
    cuts = [split(n, parts, part) for part in range(parts)]
    lengths = [cut.stop - cut.start for cut in cuts]
    assert [cut.start for cut in cuts] == [0, *(cut.stop for cut in cuts[:-1])]
    assert cuts[-1].stop == n
    assert max(lengths) - min(lengths) <= 1


@given(st.integers(0, 300), st.integers(1, 9), st.integers(1, 50))
def test_pieces_cover_each_part_in_order(n, parts, max_elements):
    found = list(pieces(n, parts, max_elements))
    assert len(found) == math.ceil(math.ceil(n / parts) / max(1, max_elements // parts))
    for part in range(parts):
        assert [i for piece in found for i in range(n)[piece[part]]] == list(
            range(n)[split(n, parts, part)]
        )
    assert all(
        sum(part.stop - part.start for part in piece) <= max(parts, max_elements) for piece in found
    )


FIRST, SECOND, THIRD = Span(0, 0, 24).cut(3, 1)
PACKED = ChunkPieces(FIRST, 1, 1, range(1), 0, 8), Slots(SECOND, 1, 8, 8)
EVERYTHING = [FIRST, SECOND, THIRD, DIGEST]


@pytest.mark.parametrize(
    "method, arguments, reads, writes",
    [
        ("send", (1, SECOND), [SECOND], []),
        ("receive", (1, SECOND), [], [SECOND]),
        ("fold", (FIRST, SECOND, THIRD), [SECOND, THIRD], [FIRST]),
        ("copy", (FIRST, SECOND), [SECOND], [FIRST]),
        ("copy", (FIRST, FIRST), [], []),
        ("code", [Code(FIRST, None, [SECOND], THIRD, 1)], [SECOND], [THIRD]),
        ("pack", PACKED, [FIRST], [SECOND]),
        ("pack", (*PACKED, True), [SECOND], [FIRST]),
        ("pack", (PACKED[0]._replace(length=0), PACKED[1]), [], []),
        ("compare", [FIRST], [FIRST], [DIGEST]),
        ("on_node", ("allreduce", SECOND, 1, range(2), 0), [], [SECOND]),
        ("on_node", ("reduce_scatter", SECOND, 1, range(2), 0, FIRST), [], EVERYTHING),
    ],
)
def test_a_step_waits_only_for_the_messages_in_its_way(method, arguments, reads, writes):
    for start, in_the_way in ((Builder.send, writes), (Builder.receive, reads + writes)):
        builder = Builder(Pacing(8, 1, overlaps=True))
        for span in EVERYTHING:
            start(builder, 1, span)
        getattr(builder, method)(*arguments)
        later = builder.take_steps()[len(EVERYTHING) :]
        waits = list(itertools.takewhile(lambda step: isinstance(step, Await), later))
        if reads or writes:
            assert {EVERYTHING[wait.slot] for wait in waits} == set(in_the_way)
        assert (waits == later) == (not reads + writes)  # a step without work is dropped


def test_the_65th_message_waits_for_the_oldest():
    builder = Builder(FABRIC)
    for _ in range(65):
        builder.send(1, FIRST)
    assert builder.take_steps()[63:66] == [Send(63, 1, FIRST), Await(0), Send(0, 1, FIRST)]


def test_scratch_memory_of_one_name_is_shared_while_it_fits():
    builder = Builder(FABRIC)
    requests = [("a", 65), ("b", 1), ("a", 65), ("a", 3), ("a", 66)]
    assert [builder.scratch(*request).start for request in requests] == [64, 192, 64, 64, 256]
    assert builder.finish(widens=False).scratch_bytes == 384

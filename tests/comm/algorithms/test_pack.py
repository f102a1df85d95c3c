"""The step that copies many chunks by rule: the kernels do as Python does, and schedules grow with
the nodes alone.
"""

import random

import numpy as np
import pytest

from hpcai.comm.algorithms import table
from hpcai.comm.algorithms.schedule import ARRAY, Call, ChunkPieces, Pack, Schedule, Slots, Span
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.executors import native as native_executor
from hpcai.comm.executors.python import Routine
from hpcai.common.integers import ceil_div
from hpcai.ops import native

ROOM = Span(ARRAY, 4096, 16384)


def random_pack(draw):
    """Return a step whose slots lie in the array too, so that the test sees them."""
    parts = draw.randint(1, 9)
    count = draw.randint(1, 60)
    chunks = range(draw.randrange(parts), parts, draw.randint(1, 3))
    pieces = ChunkPieces(
        Span(ARRAY, 8, 8 + 2 * count),
        2,
        parts,
        chunks,
        draw.randrange(ceil_div(count, parts)),
        draw.randint(1, 9),
    )
    cell_length = draw.randint(1, 12)
    slots = Slots(
        ROOM, draw.choice([2, 4]), cell_length, cell_length + draw.randint(0, 3), draw.randint(0, 2)
    )
    return Pack(pieces, slots, unpacks=draw.random() < 0.5)


@pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")
def test_the_kernels_make_the_copies_that_the_step_lists():
    executor = native.kernels().Executor([0] * 5, 4, 0, 1, [], None, False, True)
    draw = random.Random(0)
    for _ in range(300):
        step = random_pack(draw)
        slot_dtype = f"f{step.slots.itemsize}"
        memory = np.zeros(ROOM.stop, np.uint8)
        memory[: ROOM.start].view("f2")[:] = np.arange(ROOM.start // 2)
        memory[ROOM.start :].view(slot_dtype)[:] = -np.arange(ROOM.nbytes // step.slots.itemsize)
        expected = memory.copy()
        out_dtype, source_dtype = ("f2", slot_dtype) if step.unpacks else (slot_dtype, "f2")
        for out, source in step.copies():
            expected[out.start : out.stop].view(out_dtype)[:] = memory[
                source.start : source.stop
            ].view(source_dtype)
        routine = Routine(Schedule([step], 64, widens=True), np.dtype(np.float16))
        assert executor.run(native_executor.NativeExecutor.compile(routine), 1, (memory,), 0) == 0
        assert np.array_equal(memory, expected), step


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["reduce_scatter", "allgather", "alltoall"])
@pytest.mark.parametrize("algorithm", ["hierarchical", "halving_doubling"])
@pytest.mark.parametrize(
    "nodes",
    [
        [range(start, start + 128) for start in range(0, 16384, 128)],
        [range(node, 16384, 128) for node in range(128)],
        [range(start, start + 4) for start in range(0, 4000, 4)],
    ],
    ids=["128 x 128", "128 x 128, cyclic", "1000 x 4"],
)
def test_a_block_has_few_steps_for_each_node(kind, algorithm, nodes):
    layout = NodeLayout.of_nodes(nodes)
    call = Call(kind, 64 * layout.size + (0 if kind == "alltoall" else 77), 4)
    assert len(table.build(layout, 0, call, algorithm).steps) < 9 * len(nodes)

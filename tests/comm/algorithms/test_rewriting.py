"""Calls with `out` give the bits of calls in place, also if only some ranks pass it."""

import itertools

import numpy as np
import pytest

from hpcai.comm.algorithms import out_of_place, table
from hpcai.comm.algorithms.hierarchical import Place
from hpcai.comm.algorithms.schedule import FABRIC, SOURCE, Call, Copy, Pacing
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.calls import arrays
from hpcai.comm.executors.python import Routine
from hpcai.comm.executors.runner import call_of
from hpcai.errors import RankMismatch
from hpcai.ops import native
from tests.support.nodes import on_nodes

OPS = {
    "allreduce": "mean",
    "reduce_scatter": "sum",
    "allgather": "",
    "broadcast": "",
    "alltoall": "",
}


def operands(comm, kind, length, dtype):
    """Return the array of a call in place, its part with the result, and the input and `out`."""
    shape = {"alltoall": (comm.size, length), "allgather": comm.size * length}.get(kind, length)
    whole = np.random.default_rng(comm.rank).normal(size=shape).astype(dtype)
    chunk = comm.chunk(whole.size)
    x = (whole[chunk] if kind == "allgather" else whole).copy()
    x.flags.writeable = False
    result = whole[chunk] if kind == "reduce_scatter" else whole
    return whole, result, x, np.full_like(result, np.nan)


def rewritten(layout, rank, call, algorithm, pacing):
    built = table.build(layout, rank, call._replace(has_source=True), algorithm, pacing)
    return out_of_place.rewrite(built, call, Place(layout, rank))


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["ab", "abc", "abcde", "aabb", "abaac"])
@pytest.mark.parametrize("kind", OPS)
def test_schedules(hosts, kind):
    pacing = Pacing(segment_bytes=64, depth=2)
    algorithms = [table.SHORT, "hierarchical", "halving_doubling"]

    def program(comm):
        executor = comm.runner.executor
        for algorithm, length, dtype in itertools.product(algorithms, (1, 101), ("f2", "f4")):
            whole, result, x, out = operands(comm, kind, length, dtype)
            call = call_of(kind, whole, OPS[kind], 1, comm.size)
            in_place = table.build(comm.layout, comm.rank, call, algorithm, pacing)
            with_out, _ = rewritten(comm.layout, comm.rank, call, algorithm, pacing)
            turns = [(in_place, (whole.ravel(),)), (with_out, (out.ravel(), x.ravel()))]
            for built, buffers in turns[:: 1 if comm.rank % 2 else -1]:
                routine = executor.compile(Routine(built, x.dtype, "sum"))
                assert executor.run(routine, 7, buffers, kind) == 0
            assert out.tobytes() == result.tobytes(), (algorithm, length, dtype)

    on_nodes(hosts, program)


def copied_from_source(schedule):
    copies = (step for step in schedule.steps if isinstance(step, Copy))
    return sum(step.nbytes for step in copies if step.source.buffer == SOURCE)


@pytest.mark.parametrize("per_node", [1, 8])
@pytest.mark.parametrize("algorithm", ["hierarchical", "halving_doubling"])
@pytest.mark.parametrize("kind", OPS)
def test_only_what_stays_on_its_rank_is_copied(kind, algorithm, per_node):
    layout = NodeLayout.of_sizes([per_node] * 16)
    call = Call(kind, 1 << 24, 4)  # a reduce-scatter or all-to-all takes several blocks
    own_bytes = call.array.nbytes // layout.size
    # An all-gather through a table copies its chunk there too.
    most = {"allgather": 2 * own_bytes, "alltoall": own_bytes}.get(kind, 0)
    built, _ = rewritten(layout, 3, call, algorithm, FABRIC._replace(overlaps=True))
    assert copied_from_source(built) <= most


def test_long_partial_sums_are_not_kept(monkeypatch):
    monkeypatch.setattr(out_of_place, "BLOCK_BYTES", 100_000)

    def program(comm):
        whole, result, x, out = operands(comm, "reduce_scatter", 1_000_000, "f4")
        comm.reduce_scatter(whole)
        scratch_bytes = comm.runner.executor._scratch.size
        comm.reduce_scatter(x, out=out)
        assert comm.runner.executor._scratch.size == scratch_bytes
        assert out.tobytes() == result.tobytes()

    on_nodes("abcd", program)


@pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")
@pytest.mark.parametrize("hosts", ["aaa", "abc", "aabb"])
def test_a_first_call_works_on_no_copy(hosts, monkeypatch):
    monkeypatch.delattr(arrays, "_on_copy")

    def program(comm):
        for (kind, op), algorithm in itertools.product(OPS.items(), ("auto", "ring")):
            whole, result, x, out = operands(comm, kind, 30_001, "f4")
            comm.collective(kind, x, op, 0, algorithm, out)
            comm.collective(kind, whole, op, 0, algorithm)
            assert out.tobytes() == result.tobytes(), (kind, algorithm)

    on_nodes(hosts, program)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("per_node", ["1", "2", "64"])
def test_the_fast_path(comm, monkeypatch, per_node):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    group = comm.split(0)
    for (kind, op), length in itertools.product(OPS.items(), (1, 7, 3001, 100_003)):
        root = int(kind == "broadcast")
        whole, result, x, out = operands(group, kind, length, "f4")
        group.collective(kind, x, op, root, "auto", out.copy())
        with monkeypatch.context() as patch:
            if group.dispatch.native is not None and length < 10_000:
                patch.delattr(arrays, "to_out")
            for given, target in [(whole, None), (x, out)][:: 1 if group.rank % 2 else -1]:
                group.collective(kind, given, op, root, "auto", target)
        assert out.tobytes() == result.tobytes(), (kind, length)
    x = np.ones(7 if group.rank else 1, "f4")
    with pytest.raises(RankMismatch, match=r"allreduce of float32\[7\] op mean"):
        group.allreduce(x, "mean", out=x.copy())
    shifted = np.arange(8, dtype="f4")
    assert group.allreduce(shifted[:7], "mean", out=shifted[1:]).tolist() == [*range(7)]

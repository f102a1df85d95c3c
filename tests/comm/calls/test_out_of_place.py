"""reduce, gather, scatter, allgatherv, alltoallv, out= and bit operations: against numpy on
threads, and against mpi4py.
"""

import functools
import math
import os
import signal

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.algorithms import rooted, uneven
from hpcai.comm.algorithms.schedule import Pacing
from hpcai.comm.calls import out_of_place
from hpcai.comm.transport.shared_memory.barriers import BarrierPlan
from hpcai.common.xp import bfloat16
from hpcai.errors import RankMismatch, UsageError
from hpcai.ops import native
from tests.support import device
from tests.support.collectives import in_place
from tests.support.command import wait_for
from tests.support.nodes import on_nodes

UFUNCS = {
    "sum": np.add,
    "prod": np.multiply,
    "max": np.maximum,
    "min": np.minimum,
    "band": np.bitwise_and,
    "bor": np.bitwise_or,
    "bxor": np.bitwise_xor,
    "land": np.logical_and,
    "lor": np.logical_or,
    "lxor": np.logical_xor,
}


class Case:
    """Random arguments of all ranks, the same on each.

    The values are small integers, so that sums are exact in any order.
    """

    def __init__(self, seed, size, lengths):
        rng = self._rng = np.random.default_rng(seed)
        self.dtype = np.dtype(rng.choice(["i1", "u2", "i4", "i8", "f4", "f8"]))
        self.op = str(rng.choice(list(UFUNCS)[: 4 if self.dtype.kind == "f" else None]))
        self.root = int(rng.integers(size))
        self.row = tuple(rng.choice([0, 1, 2, 3], rng.integers(3), p=[0.1, 0.3, 0.3, 0.3]).tolist())
        longest = int(rng.choice(lengths))
        self.equal = self._values(size, int(rng.integers(longest)))
        self.counts = rng.integers(longest, size=(size, size)) * (
            rng.random((size, size)) < rng.choice([0.2, 0.7, 1])
        )
        self.uneven = [self._values(total) for total in self.counts.sum(1)]

    def _values(self, *lengths):
        values = self._rng.integers(3, size=(*lengths, *self.row), dtype=np.int8).astype(self.dtype)
        values.flags.writeable = False
        return values


def assert_same(got, expected):
    assert (got is None) == (expected is None)
    if expected is not None:
        assert (got.dtype, got.shape) == (expected.dtype, expected.shape)
        assert got.tobytes() == expected.tobytes()


def by_hpcai(comm, case):
    rank = comm.rank
    x = case.equal[rank]
    return [
        comm.reduce(x, case.op, case.root),
        comm.allreduce(x, case.op, out=np.empty_like(x)),
        comm.gather(x, case.root),
        comm.allgather(x, out=np.empty_like(case.equal)),
        comm.scatter(case.equal if rank == case.root else None, case.root),
        *comm.allgatherv(case.uneven[rank], return_counts=True),
        *comm.alltoallv(case.uneven[rank], case.counts[rank], return_counts=True),
    ]


def by_numpy(rank, case):
    total = functools.reduce(UFUNCS[case.op], case.equal)
    total = (total != 0 if case.op.startswith("l") else total).astype(case.dtype)
    parts = [
        np.split(x, counts.cumsum())[rank]
        for x, counts in zip(case.uneven, case.counts, strict=True)
    ]
    return [
        total if rank == case.root else None,
        total,
        case.equal if rank == case.root else None,
        case.equal,
        case.equal[rank],
        np.concatenate(case.uneven),
        case.counts.sum(1),
        np.concatenate(parts),
        case.counts[:, rank],
    ]


def by_mpi4py(world, case):
    from mpi4py import MPI

    x = case.equal[world.rank]
    rows = case.uneven[world.rank]
    op = getattr(MPI, case.op.upper())
    is_root = world.rank == case.root
    reduced = np.empty_like(x) if is_root else None
    world.Reduce(x, reduced, op, case.root)
    world.Allreduce(x, total := np.empty_like(x), op)
    gathered = np.empty_like(case.equal) if is_root else None
    world.Gather(x, gathered, case.root)
    world.Allgather(x, stacked := np.empty_like(case.equal))
    world.Scatter(case.equal if is_root else None, part := np.empty_like(x), case.root)
    row_size = math.prod(case.row)
    lengths = np.array(world.allgather(len(rows)))
    joined = np.empty((lengths.sum(), *case.row), case.dtype)
    world.Allgatherv(rows, [joined, lengths * row_size])
    sent = case.counts[world.rank]
    received = np.array(world.alltoall(sent.tolist()))
    mixed = np.empty((received.sum(), *case.row), case.dtype)
    world.Alltoallv([rows, sent * row_size], [mixed, received * row_size])
    return [reduced, total, gathered, stacked, part, joined, lengths, mixed, received]


def check_cases(comm, seeds, lengths, oracle):
    for seed in seeds:
        case = Case(seed, comm.size, lengths)
        expected = oracle(case)
        for _ in range(2):  # new plans, and kept plans
            for got, wanted in zip(by_hpcai(comm, case), expected, strict=True):
                assert_same(got, wanted)


LAYOUTS = {
    "one rank": (1, {}),
    "two ranks": (2, {}),
    "a node": (3, {}),
    "no attach": (3, {"HPCAI_REACH": "0"}),
    "two without attach": (2, {"HPCAI_REACH": "0"}),
    "two nodes": (2, {"HPCAI_RANKS_PER_NODE": "1"}),
    "single ranks": (4, {"HPCAI_RANKS_PER_NODE": "1"}),
    "uneven nodes": (5, {"HPCAI_RANKS_PER_NODE": "2"}),
    "cyclic": (4, {"HPCAI_RANKS_PER_NODE": "2"}),
    "no kernels": (4, {"HPCAI_RANKS_PER_NODE": "2"}),
    "no shared memory": (3, {"HPCAI_NODE": "0"}),
}


@pytest.mark.parametrize("name", LAYOUTS)
@pytest.mark.parametrize("seeds", [range(5), pytest.param(range(5, 14), marks=pytest.mark.slow)])
def test_threads_equal_numpy(monkeypatch, name, seeds):
    ranks, variables = LAYOUTS[name]
    for variable, value in variables.items():
        monkeypatch.setenv(variable, value)
    if name == "no kernels":
        monkeypatch.setattr(native, "_native", None)
    monkeypatch.setattr(rooted, "GROUP_BYTES", 2000)
    monkeypatch.setattr(rooted, "WINDOW_BYTES", 100_000)
    monkeypatch.setattr(rooted, "BYTES_PER_PEER", 50_000)
    monkeypatch.setattr(uneven, "RING_NODE_BYTES", 2000)

    def program(comm):
        if name == "cyclic":
            comm = comm.split(0, comm.rank % 2)
            assert not comm.layout.is_in_blocks
        check_cases(comm, seeds, [2, 30, 30_000], functools.partial(by_numpy, comm.rank))

    threads.run(ranks, program)


@pytest.mark.mpi
@pytest.mark.parametrize(
    "per_node, executor", [("", "auto"), ("1", "auto"), ("2", "auto"), ("2", "python")]
)
def test_processes_equal_mpi4py(comm, monkeypatch, per_node, executor):
    if comm.size == 1:
        pytest.skip("MPI leaves the operands of a logical operation on one rank as they are")
    if per_node:
        monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    monkeypatch.setenv("HPCAI_EXECUTOR", executor)
    for key in (0, comm.rank % 2)[: 1 + (per_node == "2")]:
        group = comm.split(0, key)
        check_cases(
            group, range(100, 125), [2, 30, 3000, 100_000], functools.partial(by_mpi4py, group.mpi)
        )
        group.mpi.Free()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("per_node, executor", [("", "auto"), ("", "python"), ("2", "auto")])
def test_ranks_deliver_long_parts_to_each_root_in_turn(comm, monkeypatch, per_node, executor):
    if per_node:
        monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    monkeypatch.setenv("HPCAI_EXECUTOR", executor)
    monkeypatch.setenv("HPCAI_STAGED_BYTES", "0")
    group = comm.split(0, comm.rank % 2)
    parts = np.arange(group.size * 50_001).reshape(group.size, -1)
    for root in [*range(group.size)] * 2:
        guarded = np.full(parts.size + 2, -1)
        group.gather(parts[group.rank], root, out=guarded[1:-1].reshape(parts.shape))
        expected = parts.ravel() if group.rank == root else np.full(parts.size, -1)
        assert_same(guarded, np.r_[-1, expected, -1])
    out = np.zeros_like(parts)
    with pytest.raises(RankMismatch):
        group.gather(parts[group.rank], root=group.rank, out=out)
    assert not out.any()


@pytest.mark.mpi
def test_mpi4pys_operations_on_arrays_and_numbers(comm):
    from mpi4py import MPI

    x = np.array([0, 5, 6 + comm.rank, comm.rank], np.int16)
    for name in UFUNCS:
        op = getattr(MPI, name.upper())
        assert_same(
            in_place(comm.allreduce, x.copy(), op),
            in_place(comm.allreduce, x.copy(), name, algorithm="mpi"),
        )
        assert_same(comm.reduce(x, op), comm.reduce(x, name))
        number = comm.rank > 0 if name.startswith("l") else 2**70 + 5 + comm.rank
        assert comm.allreduce(number, op) == comm.mpi.allreduce(number, op)
        assert comm.reduce(number, op) == comm.mpi.reduce(number, op)
    assert comm.gather(comm.rank / 2) == comm.mpi.gather(comm.rank / 2)


@pytest.mark.parametrize("per_node", ["3", "2", "1"])
def test_reduce_takes_the_types_of_allreduce(monkeypatch, per_node):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    cases = [
        (bfloat16, "sum"),
        ("f2", "mean"),
        ("f4", "mean"),
        ("c8", "mean"),
        ("i1", "mean"),
        ("?", "lxor"),
        ("?", "band"),
    ]

    def program(comm):
        for dtype, op in cases:
            x = (np.arange(50) * (comm.rank + 1) % 127).astype(dtype)
            total = in_place(comm.allreduce, x.copy(), op)
            assert_same(comm.reduce(x, op, 2), total if comm.rank == 2 else None)

    threads.run(3, program)


def test_any_strides_and_dtypes_and_an_out_that_overlaps():
    def program(comm):
        rank = comm.rank
        grid = np.arange(24.0).reshape(4, 6)
        assert_same(comm.allgatherv(grid.T[rank::2]), np.concatenate([grid.T[::2], grid.T[1::2]]))
        x = grid.copy()
        assert comm.reduce(x, out=x) is (None if rank else x)
        assert_same(x, grid if rank else 2 * grid)
        x = np.full((2, 3), rank)
        comm.gather(x[0], 1, out=x)
        assert x[:, 0].tolist() == [0, rank]
        records = np.array([(1, "ab"), (2, "cd")], [("n", ">i2"), ("text", "U2")])
        assert_same(comm.scatter(records if rank else None, 1), records[rank, ...])
        strided = np.zeros((6, 2))
        assert comm.scatter(grid[:2], out=strided[:, 0]).base is strided
        assert strided[:, 0].tolist() == grid[rank].tolist()
        assert (
            comm.reduce_scatter(grid.T, out=np.empty((3, 4))).tolist()
            == (2 * grid.T[3 * rank : 3 * rank + 3]).tolist()
        )
        assert comm.alltoall(grid[:2], np.empty((2, 6))).tolist() == [grid[rank].tolist()] * 2
        assert comm.broadcast(grid + rank, 1, out=np.empty((4, 6)))[0, 0] == 1
        assert grid.sum() == 276
        for length in (5, 20_001):
            fixed = np.frombuffer(np.arange(float(length)).tobytes())
            own = fixed[comm.chunk(length)]
            assert_same(comm.reduce_scatter(fixed, out=np.empty_like(own)), 2 * own)

    threads.run(2, program)


def test_plans_and_descriptions_are_bounded(monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")
    monkeypatch.setattr("hpcai.comm.executors.plan_cache.MAX_PLANS", 4)
    monkeypatch.setattr("hpcai.comm.calls.rooted_calls.MAX_DESCRIPTIONS", 3)

    def program(comm):
        for length in [*range(9), *range(9)]:
            assert len(comm.allgatherv(np.ones(length))) == 2 * length
            assert len(comm.scatter(np.ones((2, length)))) == length
        assert len(comm.dispatch.plans) == 4
        assert len(comm.dispatch.plans.descriptions) <= 3

    threads.run(2, program)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("per_node", ["1", "2", "3", "8"])
@pytest.mark.parametrize("is_mixed", [False, True])
def test_the_kernels_take_any_counts_and_send_what_exact_plans_send(
    comm, monkeypatch, per_node, is_mixed
):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    monkeypatch.setenv("HPCAI_EXECUTOR", "python" if is_mixed and comm.rank % 3 == 1 else "auto")
    if is_mixed:  # some calls are too long for the kernels' plan, on some ranks
        monkeypatch.setattr(uneven, "RING_NODE_BYTES", 2000)
        monkeypatch.setattr("hpcai.comm.executors.links.FABRIC", Pacing(20_000, 3))
    rng = np.random.default_rng(0)
    for key in (0, comm.rank % 2):
        group = comm.split(0, key)
        rank = group.rank
        for longest in [1, 2, 2, 5, 60, 60, 600, 1200, 2500]:
            counts = rng.integers(longest, size=(comm.size, comm.size))
            parts = [[rng.random((count, 2)) for count in row] for row in counts]
            sources = [np.concatenate(row) for row in parts]
            joined = np.concatenate(sources)
            mixed = np.concatenate([row[rank] for row in parts])
            for out in (None, np.empty_like(joined)):
                assert_same(group.allgatherv(sources[rank], out=out), joined)
            for sent in (counts[rank], counts[rank].tolist(), counts[rank].astype("u2")):
                assert_same(group.alltoallv(sources[rank], sent, out=np.empty_like(mixed)), mixed)
        if not is_mixed and group.runner.executor.native is not None and comm.size <= 4:
            assert len(group.dispatch.plans) == 2


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("per_node", ["1", "2", "8"])
def test_repeated_calls_with_a_root_skip_python_but_no_check(comm, monkeypatch, per_node):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    group = comm.split(0)
    table = np.arange(group.size * 50_000.0).reshape(group.size, 2, -1)
    for turn in range(2):
        checked = group.dispatch.checked_calls
        table += 1
        x = table[group.rank]
        for root in (0, group.size - 1):
            for op in ("sum", "max"):
                total = group.reduce(x, op, root, out=np.empty_like(x))
                assert_same(total, getattr(table, op)(0) if group.rank == root else None)
            stacked = group.gather(x, root, out=np.empty_like(table))
            assert_same(stacked, table if group.rank == root else None)
        if turn and group.runner.executor.native is not None:
            assert group.dispatch.checked_calls == checked
    assert group.calls == 12
    with pytest.raises(RankMismatch, match="op max"):
        group.reduce(x, "max" if group.rank else "sum", out=np.empty_like(x))
    with pytest.raises(RankMismatch if group.rank else ValueError):
        group.gather(x, out=np.empty_like(x))
    total = table.sum(0)
    assert_same(group.reduce(x, out=x), None if group.rank else total)


@pytest.mark.parametrize("hosts", ["aaa", "aba"])
@pytest.mark.parametrize("extra", [0, 1])
def test_a_scatter_on_both_sides_of_the_staged_size(hosts, extra):
    x = np.random.default_rng(0).integers(9, size=(3, rooted.STAGED_PART_BYTES + extra), dtype="u1")

    def program(comm):
        for root in range(3):
            assert_same(comm.scatter(x, root), x[comm.rank])

    on_nodes(hosts, program)


def test_ranks_that_a_leader_releases():
    """Above 32 ranks on a node, only a leader compares the calls."""

    def program(comm):
        if comm.shares_memory:
            comm.dispatch.memory.follow(BarrierPlan("one", 0))
        check_cases(comm, range(4), [30, 30_000], functools.partial(by_numpy, comm.rank))
        with pytest.raises(RankMismatch):
            comm.gather(ONES) if comm.rank == 1 else in_place(comm.allreduce, np.ones(3))

    threads.run(3, program)


ONES = np.ones((2, 3))
DIFFERENT = {
    "roots": lambda comm: comm.gather(ONES, comm.rank),
    "roots of a scatter": lambda comm: comm.scatter(ONES, comm.rank),
    "roots of a number": lambda comm: comm.reduce(1.0, root=comm.rank),
    "operations": lambda comm: comm.reduce(ONES, ["sum", "max"][comm.rank]),
    "lengths": lambda comm: comm.gather(ONES[comm.rank :]),
    "dtypes": lambda comm: comm.allgatherv(ONES.astype(["f8", "i8"][comm.rank])),
    "rows": lambda comm: comm.alltoallv(ONES[:, comm.rank :], [1, 1]),
    "new calls": lambda comm: comm.gather(ONES) if comm.rank else comm.reduce(ONES),
    "old and new calls": lambda comm: (
        comm.allgatherv(ONES) if comm.rank else in_place(comm.allgather, np.zeros(2, np.int64))
    ),
    "a barrier": lambda comm: comm.gather(np.ones(100_000)) if comm.rank else comm.barrier(),
}
INVALID = {
    "counts that sum to len": lambda comm, is_wrong: comm.alltoallv(ONES, [1, 1 + is_wrong]),
    "non-negative integers, got -1": lambda comm, is_wrong: comm.alltoallv(
        ONES, [3, -1] if is_wrong else [1, 1]
    ),
    "a count for each of 2 ranks": lambda comm, is_wrong: comm.alltoallv(
        ONES, [2] if is_wrong else [1, 1]
    ),
    "sequence of integers": lambda comm, is_wrong: comm.alltoallv(
        ONES, None if is_wrong else [1, 1]
    ),
    "a row for each of 2 ranks": lambda comm, is_wrong: comm.scatter(ONES.T, 1),
    r"out= to be float64\[3\], got": lambda comm, is_wrong: comm.scatter(
        ONES, out=np.empty(3 + is_wrong)
    ),
    r"out= to be float64\[4, 3\], got": lambda comm, is_wrong: comm.allgatherv(
        ONES, out=np.empty((4 + is_wrong, 3))
    ),
    r"out= to be float64\[2, 3\], got": lambda comm, is_wrong: comm.allreduce(
        ONES, out=np.empty((2, 3), "f4" if is_wrong else "f8")
    ),
    "a first axis": lambda comm, is_wrong: comm.alltoallv(np.ones(() if is_wrong else 1), [1, 0]),
    "Python objects": lambda comm, is_wrong: comm.gather(
        ONES.astype(object if is_wrong else float)
    ),
    "root True": lambda comm, is_wrong: comm.gather(ONES, True if is_wrong else 1),
    "unknown op 'add'": lambda comm, is_wrong: comm.reduce(ONES, "add" if is_wrong else "sum"),
    "integers or bools": lambda comm, is_wrong: comm.reduce(
        ONES.astype(float if is_wrong else int), "bor"
    ),
    r"gather\(send, out=recv\)": lambda comm, is_wrong: comm.gather(
        ONES, np.empty((2, 2, 3)) if is_wrong else 0
    ),
}


def check_wrong_use(comm):
    for call in DIFFERENT.values():
        with pytest.raises(RankMismatch):
            call(comm)
    for words, call in INVALID.items():
        with pytest.raises((TypeError, ValueError) if comm.rank else RankMismatch, match=words):
            call(comm, comm.rank == 1)
    assert comm.alltoallv(ONES, [1, 1]).tolist() == ONES.tolist()


@pytest.mark.parametrize("per_node", ["2", "1"])
def test_wrong_use_is_an_error_on_all_threads(monkeypatch, per_node):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    threads.run(2, check_wrong_use)


@pytest.mark.mpi
@pytest.mark.parametrize("per_node", ["2", "1"])
def test_wrong_use_is_an_error_on_all_processes(comm, monkeypatch, per_node):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    pair = comm.split(comm.rank // 2)
    if pair.size == 2:
        check_wrong_use(pair)


def check_library(make, to_list, is_writable=True):
    def program(comm):
        rank = comm.rank
        x = make([[1, 2], [3, 4]])
        results = {
            "allgatherv": (comm.allgatherv(x[rank:]), [[1, 2], [3, 4], [3, 4]]),
            "alltoallv": (comm.alltoallv(x, [1, 1]), [to_list(x)[rank]] * 2),
            "scatter": (comm.scatter(None if rank else x), to_list(x)[rank]),
            "gather": (
                comm.gather(x[rank]) if rank == 0 else comm.gather(x[rank]) or x,
                [[1, 2], [3, 4]],
            ),
            "reduce": (
                comm.reduce(x, "max") if rank == 0 else comm.reduce(x, "max") or x,
                [[1, 2], [3, 4]],
            ),
            "allreduce": (in_place(comm.allreduce, make([1, rank])), [2, 1]),
            "broadcast": (comm.broadcast(make([1, rank]), 1), [1, 1]),
        }
        if is_writable:
            outs = [make([[0, 0], [0, 0]]) for _ in range(4)]
            assert comm.allreduce(x, out=outs[0]) is outs[0]
            assert comm.allgather(x[rank], outs[1]) is outs[1]
            assert comm.allgatherv(x[rank : rank + 1], out=outs[2]) is outs[2]
            assert comm.reduce_scatter(make([to_list(x)] * 2), out=outs[3]) is outs[3]
            doubled = [[2, 4], [6, 8]]
            assert list(map(to_list, outs)) == [doubled, to_list(x), to_list(x), doubled]
        for name, (result, expected) in results.items():
            assert (type(result), result.dtype, to_list(result)) == (type(x), x.dtype, expected), (
                name
            )
        assert to_list(x) == [[1, 2], [3, 4]]

    threads.run(2, program)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_tensors_of_pytorch(dtype):
    torch = pytest.importorskip("torch")
    check_library(
        lambda values: torch.tensor(values, dtype=getattr(torch, dtype)), torch.Tensor.tolist
    )

    def program(comm):
        weight = torch.nn.Parameter(torch.full((2,), float(comm.rank)))
        with torch.no_grad():
            comm.broadcast(weight, 1)
            return comm.allgatherv(weight).tolist()

    assert threads.run(2, program) == [[1] * 4] * 2


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_arrays_of_jax(dtype):
    jax = pytest.importorskip("jax")
    check_library(
        lambda values: jax.numpy.array(values, dtype), lambda x: x.tolist(), is_writable=False
    )


@pytest.mark.slow
def test_arrays_of_cupy():
    cupy = device.library("cupy")
    check_library(
        lambda values: cupy.asarray(np.array(values, np.float32)), lambda x: x.get().tolist()
    )

    def program(comm):
        return (
            in_place(comm.allreduce, cupy.asarray(np.array([5 + comm.rank], np.int32)), "bxor")
            .get()
            .tolist()
        )

    assert threads.run(2, program) == [[3]] * 2


def test_out_is_written_directly_only_if_it_is_contiguous_and_apart_from_the_input():
    grid = np.zeros((3, 3))
    x = np.zeros(3)
    for out, source, is_direct in [
        (x.copy(), x, True),
        (grid[0], grid[1], True),
        (x, x, False),
        (x[:], x, False),
        (x, x[:], False),
        (grid[:, 0], x, False),
    ]:
        assert (out_of_place.result_for(None, "reduce", (3,), source, out) is out) == is_direct


@pytest.mark.parametrize(
    "kind", ["allreduce", "reduce_scatter", "allgather", "reduce", "gather", "allgatherv"]
)
def test_an_unfit_out_on_one_rank_is_an_error_on_all(kind):
    shape = {"allreduce": 4, "reduce": 4, "reduce_scatter": 2, "allgatherv": 8}.get(kind, (2, 4))
    fit = np.zeros(shape)
    unfit = {
        r"got float32\[": fit.astype(np.float32),
        r"got float64\[3, 4\]": np.zeros((3, 4)),
        "a writable array as out=": np.broadcast_to(fit, shape),
        f"out of {kind} expected a numpy array": fit.tolist(),
    }

    def program(comm):
        for words, out in unfit.items():
            with pytest.raises(RankMismatch if comm.rank else (TypeError, ValueError), match=words):
                getattr(comm, kind)(np.ones(4), out=fit if comm.rank else out)

    threads.run(2, program)


@pytest.mark.parametrize("hosts", ["aaa", "aba"])
@pytest.mark.parametrize("length", [7, 2**14])
def test_reduce_scatter_with_out_only_reads_its_input(hosts, length):
    def program(comm):
        for dtype, op in [("f4", "mean"), ("i4", "mean"), ("f8", "max"), ("i4", "lor")]:
            x = (2**30 + 1024 * np.arange(length)).astype(dtype)
            x.flags.writeable = False
            own = x[comm.chunk(length)]
            out = np.zeros_like(own)
            assert comm.reduce_scatter(x, op, out=out) is out
            assert (out == (1 if op == "lor" else own)).all()

    on_nodes(hosts, program)


@pytest.mark.parametrize("kind", ["reduce", "gather", "scatter"])
def test_roots_and_inputs_are_checked_on_all_ranks(kind):
    def program(comm):
        call = getattr(comm, kind)
        assert_same(call(ONES, root=np.int8(1)), call(ONES, root=1))
        for x, root in [(ONES, 2), (ONES, 1.0), (1.0, 2), (ONES.astype(object), 1), ("text", 1)]:
            with pytest.raises((TypeError, ValueError) if comm.rank else RankMismatch, match=kind):
                call(x, root=root) if comm.rank else call(ONES, root=1)

    threads.run(2, program)


def test_a_list_of_counts_may_be_changed_after_its_call():
    def program(comm):
        x = np.array([1, 2]) + 10 * comm.rank
        counts = [2, 0]
        comm.alltoallv(x, counts)
        counts.reverse()
        return comm.alltoallv(x, [1, 1] if comm.rank else [2, 0]).tolist()

    assert on_nodes("ab", program) == [[1, 2, 11], [12]]


@pytest.mark.mpi(min_size=2)
def test_a_refused_call_of_a_signal_handler_leaves_the_communicator_usable(comm):
    pair = comm.split(comm.rank // 2)
    if not pair.shares_memory:
        return
    pids = pair.allgatherv(np.array([os.getpid()]))
    refused = pair.parts(pair.adopt(np.zeros(1)))[0]

    def handler(*_):
        if pair.dispatch.native.in_call:
            with pytest.raises(UsageError, match="under way"):
                pair.allgatherv(pids)
            refused[0] = 1

    previous = signal.signal(signal.SIGURG, handler)
    pair.barrier()
    if pair.rank:
        wait_for(lambda: refused[0] or os.kill(pids[0], signal.SIGURG), limit=20)
    pair.allreduce(np.ones(1))
    signal.signal(signal.SIGURG, previous)
    assert len(pair.allgatherv(pids)) == 4

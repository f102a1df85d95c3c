"""Arrays as simulations have them: complex and unsigned elements, products, Fortran order, and
mpi4py's operations.
"""

import itertools

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.checking import checks
from hpcai.common.xp import CPU_DTYPES, DTYPES
from hpcai.errors import RankMismatch
from hpcai.ops import native
from tests.support.collectives import in_place
from tests.support.comm.pacing import cut_finely

UFUNCS = {"sum": np.add, "mean": np.add, "prod": np.multiply, "max": np.maximum, "min": np.minimum}
SIZES = (0, 1, 2, 3, 17, 1001, 9001)


def operations(name):
    """Return the operations for this dtype that tests/comm/calls/test_collectives.py leaves out."""
    return (
        ["prod"]
        if name in DTYPES
        else ["sum", "mean", "prod"]
        if name.startswith("c")
        else list(UFUNCS)
    )


def drawn(ranks, n, name):
    """Return a row for each rank.

    Integers cover their whole range, so that sums wrap and the top bit is set.
    """
    dtype = (DTYPES | CPU_DTYPES)[name]
    rng = np.random.default_rng([ranks, n])
    if dtype.kind in "iu":
        return rng.integers(
            np.iinfo(dtype).min, np.iinfo(dtype).max, (ranks, n), dtype, endpoint=True
        )
    real, imaginary = rng.uniform(0.5, 2, (2, ranks, n)) * rng.choice([-1, 1], (2, ranks, n))
    return (real + 1j * imaginary if dtype.kind == "c" else real).astype(dtype)


def assert_reduced(x, rows, op):
    assert x.dtype == rows.dtype
    if rows.dtype.kind not in "iu":
        exact = UFUNCS[op].reduce(rows.astype(np.complex128)) / (len(rows) if op == "mean" else 1)
        error = len(rows) * (2**-8 if x.itemsize == 2 else 2 * np.finfo(x.dtype).eps)
        np.testing.assert_allclose(
            x.astype(np.complex128), exact, rtol=error, atol=0 if op == "prod" else 3 * error
        )
    elif op == "mean":
        totals = rows.astype(object).sum(0)
        assert x.tolist() == [
            abs(total) // len(rows) * (1 if total > 0 else -1) for total in totals
        ]
    else:
        assert x.tolist() == UFUNCS[op].reduce(rows, dtype=rows.dtype).tolist()


def check_reductions(comm, name, algorithm, sizes=SIZES, make=np.copy):
    for n, op in itertools.product(sizes, operations(name)):
        rows = drawn(comm.size, n, name)
        x = in_place(comm.allreduce, make(rows[comm.rank]), op, algorithm=algorithm)
        assert_reduced(x, rows, op)
        assert len(set(comm.allgather_object(x.tobytes()))) == 1
        if algorithm in ("auto", "ring"):
            assert_reduced(
                comm.reduce_scatter(make(rows[comm.rank]), op, algorithm=algorithm),
                rows[:, comm.chunk(n)],
                op,
            )


@pytest.mark.slow
@pytest.mark.parametrize(
    "way", ["staged", "attached", "symmetric", "ring", "halving_doubling", "hierarchical"]
)
@pytest.mark.parametrize("name", DTYPES | CPU_DTYPES)
def test_reductions_equal_numpys_with_the_same_bytes_on_all_ranks(monkeypatch, name, way):
    monkeypatch.setenv("HPCAI_STAGED_BYTES", "0" if way == "attached" else "1000000000")
    cut_finely(monkeypatch, 4000)
    if way == "hierarchical":
        monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    algorithm = "auto" if way in ("staged", "attached", "symmetric") else way

    def program(comm):
        check_reductions(comm, name, algorithm, make=comm.adopt if way == "symmetric" else np.copy)

    for ranks in (4,) if way == "hierarchical" else (2, 3):
        threads.run(ranks, program)


@pytest.mark.parametrize("name", ["c64", "ui8", "ui64", "f32"])
def test_numpy_reduces_alike_without_the_kernels(monkeypatch, name):
    monkeypatch.setattr(native, "_native", None)
    threads.run(3, lambda comm: check_reductions(comm, name, "ring", (5, 100)))


@pytest.mark.mpi
@pytest.mark.parametrize("algorithm", ["auto", "ring", "mpi"])
def test_processes_reduce_alike(comm, algorithm):
    for name in DTYPES | CPU_DTYPES:
        check_reductions(comm, name, algorithm, (301,))
    check_reductions(comm, "c128", algorithm, ((256 << 10) * comm.size // 16 + 1,))


def test_the_mean_of_short_integers_is_right_on_many_ranks():
    means = threads.run(
        20, lambda comm: in_place(comm.allreduce, np.array([255, 19], np.uint8), "mean").tolist()
    )
    assert means == [[255, 19]] * 20


@pytest.mark.parametrize("algorithm", ["auto", "ring"])
def test_an_infinite_part_leaves_the_other_part_of_a_mean(algorithm):
    def program(comm):
        return in_place(
            comm.allreduce, np.array([complex(np.inf, comm.rank)]), "mean", algorithm=algorithm
        )[0]

    assert threads.run(3, program) == [complex(np.inf, 1)] * 3


@pytest.mark.mpi
def test_mpi4pys_operations_are_taken(comm):
    from mpi4py import MPI

    rows = drawn(comm.size, 10, "ui16")
    for op, name in ((MPI.SUM, "sum"), (MPI.PROD, "prod"), (MPI.MAX, "max"), (MPI.MIN, "min")):
        assert_reduced(
            in_place(comm.allreduce, rows[comm.rank].copy(), op if comm.rank else name), rows, name
        )
        assert_reduced(comm.iallreduce(rows[comm.rank].copy(), op).wait(), rows, name)
        assert_reduced(
            comm.reduce_scatter(rows[comm.rank].copy(), op=op), rows[:, comm.chunk(10)], name
        )
    flags = [True, False, comm.rank == 0]
    assert in_place(comm.allreduce, np.array(flags), MPI.LOR).tolist() == [True, False, True]
    assert in_place(comm.allreduce, np.array(flags), MPI.LAND).tolist() == [
        True,
        False,
        comm.size == 1,
    ]
    for op in (MPI.REPLACE, MPI.MAXLOC, MPI.OP_NULL):
        with pytest.raises(ValueError, match="unknown op of mpi4py; there are sum"):
            comm.allreduce(np.ones(3, np.int32), op)


def field(rank, dtype=np.complex128, shape=(3, 4, 5)):
    return np.asfortranarray(np.arange(np.prod(shape)).reshape(shape) + 100 * rank, dtype)


@pytest.mark.parametrize("algorithm", ["auto", "ring"])
@pytest.mark.parametrize(
    "dtype, op",
    [(np.complex64, "sum"), (np.float16, "mean"), (np.int64, "mean"), (np.uint16, "mean")],
)
def test_fortran_order_stays_and_changes_no_value(algorithm, dtype, op):
    def program(comm):
        for call in (
            lambda x: in_place(comm.allreduce, x, op, algorithm=algorithm),
            lambda x: comm.reduce_scatter(x, op, algorithm=algorithm),
            lambda x: in_place(comm.allgather, x, algorithm=algorithm),
            lambda x: comm.broadcast(x, 1, algorithm=algorithm),
            lambda x: in_place(comm.alltoall, x),
        ):
            x = field(comm.rank, dtype)
            expected = call(x.copy("C"))
            got = call(x)
            assert got.tolist() == expected.tolist()
            assert got is x or (got.ndim == 1 and not got.flags.writeable)
            assert checks.is_fortran(x)
        assert (
            in_place(comm.allreduce, field(comm.rank, dtype), "mean").tolist()
            == field(1, dtype).tolist()
        )

    threads.run(3, program)


def test_messages_keep_fortran_order():
    def program(comm):
        other = 1 - comm.rank
        comm.send(field(comm.rank), other)
        assert comm.recv(field(7), other).tolist() == field(other).tolist()
        sending = comm.isend(field(comm.rank), other)
        comm.receive(x := field(7), other).wait()
        sending.wait()
        assert x.tolist() == field(other).tolist()
        for receive in (comm.irecv, comm.receive):
            comm.send(field(comm.rank), other)
            with pytest.raises(
                RankMismatch, match=r"Fortran-ordered complex128\[3, 4, 5\].*and the order"
            ):
                receive(field(7).copy("C"), other).wait()

    threads.run(2, program)


@pytest.mark.parametrize("algorithm", ["auto", "ring"])
@pytest.mark.parametrize("kind", ["allreduce", "broadcast"])
def test_ranks_with_different_orders_get_an_error_and_no_transposed_values(kind, algorithm):
    def program(comm):
        with pytest.raises(RankMismatch, match=r"rank 1: .*complex128\[4, 4\] in Fortran order"):
            getattr(comm, kind)(field(0, shape=(4, 4)).copy("CF"[comm.rank]), algorithm=algorithm)

    threads.run(2, program)


@pytest.mark.parametrize(
    "dtype, advice",
    [
        (np.clongdouble, "complex128"),
        (">c8", "complex64"),
        (np.longdouble, "float64"),
        (">u2", "uint16"),
    ],
)
def test_the_advice_for_another_dtype_keeps_the_values(dtype, advice):
    assert f"convert with x = x.astype(np.{advice})" in str(
        checks.array_problem("allreduce", np.ones(2, dtype), "sum")
    )


@pytest.mark.parametrize("op", ["max", "min"])
def test_complex_numbers_have_no_order(op):
    def program(comm):
        with pytest.raises(TypeError, match='complex64 expected op "sum", "mean" or "prod"'):
            comm.allreduce(np.ones(3, np.complex64), op)

    threads.run(2, program)

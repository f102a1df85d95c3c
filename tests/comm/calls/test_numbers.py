"""Collectives on numbers, and advice for habits from mpi4py."""

import functools
import itertools
import math
import operator

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.checking import hints
from hpcai.errors import RankMismatch

NUMBERS = [
    (1, 2, 3),
    (0.5, 0.25, -4.0),
    (0, 0.5, 2),
    (True, False, True),
    (True, 2, 0.5),
    (2**53, 1, 2),
    (2**62, 2**62, 2**62),
    (-(10**30), 1, 10**30),
    (np.int8(100), np.int8(100), np.uint64(2**64 - 1)),
    (np.float32(0.5), 0, 1.5),
    (math.inf, 1, 2.0),
]
FUNCTIONS = {
    "sum": sum,
    "prod": math.prod,
    "max": max,
    "min": min,
    "mean": lambda values: sum(values) / len(values),
}


@pytest.mark.parametrize("per_node", ["3", "2"])
def test_numbers_of_any_types_reduce_as_in_python(monkeypatch, per_node):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    cases = list(itertools.product(NUMBERS, FUNCTIONS))
    results = threads.run(
        3, lambda comm: [comm.allreduce(numbers[comm.rank], op) for numbers, op in cases]
    )
    for (numbers, op), *of_ranks in zip(cases, *results, strict=True):
        plain = [number.item() if isinstance(number, np.generic) else number for number in numbers]
        expected = FUNCTIONS[op](plain)
        assert of_ranks == [expected] * 3, (numbers, op)
        if len(set(map(type, plain))) == 1:
            assert {type(result) for result in of_ranks} == {type(expected)}, (numbers, op)


@pytest.mark.parametrize("ranks", [1, 2])
def test_numpys_floats_keep_their_type(ranks):
    def program(comm):
        for kind in (np.float32, np.float64, float, complex):
            total = comm.allreduce(kind(1.5))
            assert type(total) is kind
            assert total == 1.5 * ranks
        assert comm.iallreduce(2).wait() == 2 * ranks
        assert comm.broadcast(10**30 * (comm.rank + 1), ranks - 1) == 10**30 * ranks
        assert comm.allgather(comm.rank) == list(range(ranks))

    threads.run(ranks, program)


@pytest.mark.parametrize("op", ["max", "min"])
@pytest.mark.parametrize("other", [1.0, 10**30])
def test_a_nan_wins(op, other):
    for rank in range(2):
        results = threads.run(
            2, lambda comm, rank=rank: comm.allreduce(math.nan if comm.rank == rank else other, op)
        )
        assert all(map(math.isnan, results))


def test_a_number_meets_no_array_and_no_other_operation():
    def program(comm):
        for array in (np.ones(4), np.ones(()), np.ones(1)):
            with pytest.raises(RankMismatch):
                comm.allreduce(array if comm.rank else 1.0)
        with pytest.raises(RankMismatch, match="op sum.*op mean"):
            comm.allreduce(1.0, ["sum", "mean"][comm.rank])
        with pytest.raises(TypeError if comm.rank else RankMismatch, match="needs an order"):
            comm.allreduce([1.0, 1j][comm.rank], "max")
        assert comm.allreduce(1) == 2

    threads.run(2, program)


def test_habits_get_advice():
    def program(comm):
        send = np.ones(3)
        recv = np.zeros(3)
        with pytest.raises(TypeError, match=r"pass allreduce\(send, out=recv\)"):
            comm.allreduce(send, recv)
        with pytest.raises(RankMismatch, match=r"call allgatherv\(rows\)"):
            comm.allgather(np.ones((2 + comm.rank, 3)))
        with pytest.raises(TypeError, match=r"call alltoallv\(x, counts\)"):
            comm.alltoall(np.ones(2), [1, 1])
        with pytest.raises(TypeError, match="use broadcast_object"):
            comm.broadcast({"a": 1} if comm.rank == 0 else None)
        with pytest.raises(
            AttributeError, match="no bcast, which is mpi4py's name; use comm.broadcast_object"
        ):
            comm.bcast(1)
        assert not any(hasattr(comm, name) for name in hints.MPI4PY_NAMES)

    threads.run(2, program)


def test_on_all_passes_any_error_on():
    def program(comm):
        with pytest.raises(ZeroDivisionError) as raised:
            comm.on_all(functools.partial(operator.truediv, 1, comm.rank - 1))
        assert getattr(raised.value, "__notes__", []) == (
            [] if comm.rank == 1 else ["raised on rank 1"]
        )
        assert comm.allreduce(1) == 3

    threads.run(3, program)


@pytest.mark.parametrize(
    "numbers, op, expected, calls",
    [
        ((2**52, -(2**52)), "sum", 0, 1),
        ((2**52 + 1, 2**52), "sum", 2**53 + 1, 2),
        ((True, True), "sum", 2, 1),
        ((1, 2), "mean", 1.5, 1),
        ((1, 2), "max", 2, 1),
        ((1, 2.5), "min", 1.0, 1),
        ((0.5, 3.0), "prod", 1.5, 1),
        ((np.float32(0.5), 3), "max", np.float32(3), 1),
        ((True, 1), "max", True, 2),
        ((True, 1), "min", True, 2),
        ((6, np.int8(3)), "bxor", 5, 2),
        ((2, 0.5), "land", True, 2),
    ],
)
def test_numbers_that_f64_holds_take_one_call(numbers, op, expected, calls):
    results = threads.run(2, lambda comm: (repr(comm.reduce(numbers[comm.rank], op)), comm.calls))
    assert results == [(repr(expected), calls), ("None", calls)]


@pytest.mark.parametrize("wrong", [{"op": "bor"}, {"op": "median"}, {"algorithm": "tree"}])
def test_arguments_are_checked_for_numbers_too(wrong):
    with pytest.raises((TypeError, ValueError), match="expected an integer|unknown"):
        threads.alone().allreduce(0.5, **wrong)

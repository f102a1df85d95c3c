"""A call that overwrites its array does not return it, and out="new" keeps the input."""

import copy
import json
import math
import operator
import pickle

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.calls.in_place import IN_PLACE
from hpcai.reduce.buckets.counting import Counting
from hpcai.reduce.verify import Verified

KINDS = ("allreduce", "allgather", "alltoall")
WRAPPERS = {"plain": lambda comm: comm, "verified": Verified, "a reducer's": Counting}

BUILTINS = (bool, len, list, int, float, complex, str, print, hash, abs, round, max)
FUNCTIONS = (
    *(math.isnan, operator.neg, copy.copy, pickle.dumps, json.dumps),
    *(np.asarray, np.mean, np.isfinite, np.shape, np.concatenate, np.from_dlpack),
)
USES = {
    "attribute": lambda value: value.sum(),
    "new attribute": lambda value: setattr(value, "name", 1),
    "item": lambda value: value[0],
    "new item": lambda value: operator.setitem(value, 0, 1),
    "slice of another": lambda value: operator.setitem(np.ones(3), slice(None), value),
    "sum": lambda value: 1 + value,
    "sum into an array": lambda value: operator.iadd(np.ones(3), value),
    "quotient in place": lambda value: operator.itruediv(value, 2),
    "equality": lambda value: value == 0,
    "membership": lambda value: 0 in value,
    "call": lambda value: value(),
    "text": lambda value: f"{value}",
    "percent": lambda value: "%s" % value,  # noqa: UP031
    "stack": lambda value: np.stack([value, value]),
    **{use.__name__: use for use in (*BUILTINS, *FUNCTIONS)},
}


@pytest.mark.parametrize("use", USES)
def test_every_use_of_the_result_raises(use):
    with pytest.raises(TypeError, match='out="new"'):
        USES[use](IN_PLACE)


def test_an_interactive_session_can_show_a_statement():
    assert 'out="new"' in repr(IN_PLACE)
    assert not hasattr(IN_PLACE, "_repr_html_")


@pytest.mark.slow
def test_pytorch_refuses_the_result():
    torch = pytest.importorskip("torch")
    x = torch.ones(2, requires_grad=True)
    uses = (lambda: setattr(x, "grad", IN_PLACE), lambda: x + IN_PLACE, lambda: x.copy_(IN_PLACE))
    for use in (*uses, lambda: torch.tensor(IN_PLACE), lambda: torch.cat([x, IN_PLACE])):
        with pytest.raises(TypeError, match='out="new"'):
            use()


@pytest.mark.promise
def test_a_running_total_with_the_habit_of_mpi4py():
    def program(comm, **out):
        counts = np.zeros(3)
        for _ in range(5):
            counts += 1
            total = comm.allreduce(counts, **out)
        return total[0]

    with pytest.raises(TypeError, match='pass out="new"'):
        threads.run(2, program)
    assert threads.run(2, lambda comm: program(comm, out="new")) == [10, 10]


def test_each_ranks_rows_with_the_habit_of_mpi4py():
    everything = np.arange(24.0).reshape(2, 4, 3)

    def program(comm):
        with pytest.raises(TypeError, match='pass out="new"'):
            list(comm.allgather(everything[comm.rank].copy()))
        rows = everything[comm.rank].copy()
        np.testing.assert_array_equal(comm.allgather(rows, out="new"), everything)
        np.testing.assert_array_equal(rows, everything[comm.rank])

    threads.run(2, program)


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("size, per_node", [(1, "1"), (3, "3"), (4, "2")])
@pytest.mark.parametrize("kind", KINDS)
def test_the_forms_of_out(monkeypatch, kind, size, per_node, wrapper):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
    inputs = np.arange(size * size * 2.0).reshape(size, size, 2)

    def program(comm):
        call = getattr(WRAPPERS[wrapper](comm), kind)
        own = inputs[comm.rank]
        expected = {"allreduce": inputs.sum(0), "alltoall": inputs[:, comm.rank]}.get(kind)
        in_place = inputs.diagonal().T if expected is None else expected
        x = own.copy()
        assert call(x) is IN_PLACE
        np.testing.assert_array_equal(x, in_place)
        x = own.copy()
        assert call(x, out=x) is x
        np.testing.assert_array_equal(x, in_place)
        x = own.copy()
        np.testing.assert_array_equal(call(x, out="new"), inputs if expected is None else expected)
        np.testing.assert_array_equal(x, own)

    threads.run(size, program)


def test_checked_calls_return_no_array_either():
    def program(comm):
        for x in (np.ones(8)[::2], np.array(1.0), np.ones(4, np.int8), np.ones(0)):
            for algorithm in ("auto", "ring"):
                assert comm.allreduce(x, "mean", algorithm=algorithm) is IN_PLACE

    threads.run(2, program)


@pytest.mark.parametrize("out", [None, "new"])
def test_numbers_are_returned(out):
    def program(comm):
        for algorithm in ("auto", "ring"):
            for zero in (0, 0.0, np.float32(0), False):
                assert comm.allreduce(zero, "max", out=out, algorithm=algorithm) == 0
        assert comm.allgather(comm.rank, out=out) == list(range(comm.size))
        assert comm.allgather(np.array(comm.rank), out=out).tolist() == list(range(comm.size))

    threads.run(1, program)
    threads.run(2, program)


def test_every_call_with_out_takes_new():
    def program(comm):
        x = np.arange(4.0).reshape(2, 2).T + comm.rank
        x.flags.writeable = False
        total = 2 * x + 1 - 2 * comm.rank
        assert comm.reduce_scatter(x, out="new").tolist() == total[comm.rank].tolist()
        assert comm.broadcast(x, 1, out="new").tolist() == (x + 1 - comm.rank).tolist()
        for call in (comm.reduce, comm.gather, comm.scatter, comm.allgatherv):
            np.testing.assert_array_equal(call(x, out="new"), call(x))
        assert (comm.alltoallv(x, [1, 1], out="new") == comm.alltoallv(x, [1, 1])).all()

    threads.run(2, program)


@pytest.mark.parametrize(
    "call, error, words",
    [
        (lambda c: c.allreduce(np.ones(2), out="copy"), TypeError, 'array or "new" as out='),
        (lambda c: c.allreduce([1.0], out="new"), TypeError, "allreduce_object"),
        (lambda c: c.allreduce(np.ma.ones(2), out="new"), TypeError, "MaskedArray"),
        (lambda c: Counting(c).allreduce(np.float32(1)), TypeError, "expected a writable array"),
        (lambda c: c.alltoall(np.ones(3), out="new"), ValueError, "row"),
        (lambda c: c.allgather(x := np.array(1.0), out=x), ValueError, "expected out= to be"),
    ],
)
def test_wrong_arguments_with_out(call, error, words):
    with pytest.raises(error, match=words):
        threads.run(2, call)

"""Views that a call must not treat as plain memory: of some fields, overlapping, or expanded."""

import numpy as np
import pytest

from hpcai.errors import RankMismatch
from tests.support.collectives import in_place
from tests.support.nodes import on_nodes

PARTICLE = np.dtype([("x", "f8"), ("id", "i8"), ("v", "f8")])
MOVED = ["x", "v"]


def particles(comm, *shape):
    """Return records whose fields all hold this rank's number."""
    return np.full(shape, comm.rank, PARTICLE)


def check_fields(comm):
    size = comm.size
    everyone = list(range(size))
    left = (comm.rank - 1) % size

    def by_message(x, out):
        comm.send(x, (comm.rank + 1) % size)
        comm.recv(out, left)

    calls = [
        (lambda x, out: comm.broadcast(out), [0] * size),
        (lambda x, out: in_place(comm.allgather, out), everyone),
        (lambda x, out: in_place(comm.alltoall, out), everyone),
        (lambda x, out: comm.broadcast(x, out=out), [0] * size),
        (lambda x, out: comm.allgather(x[:1], out), everyone),
        (lambda x, out: comm.alltoall(x, out), everyone),
        (lambda x, out: comm.allgatherv(x[:1], out=out), everyone),
        (lambda x, out: comm.alltoallv(x, [1] * size, out=out), everyone),
        (lambda x, out: [comm.gather(x[0, ...], root, out=out) for root in everyone], everyone),
        (lambda x, out: comm.scatter(x[None].repeat(size, 0), out=out), [0] * size),
    ]
    if size > 1:
        calls.append((by_message, [left] * size))
    for number, (call, expected) in enumerate(2 * calls):  # a second call may take a fast path
        records = particles(comm, 2, size)
        x, out = records[MOVED]  # they share a dtype object
        call(x, out)
        assert out["x"].tolist() == out["v"].tolist() == expected, number
        assert (records["id"] == comm.rank).all(), number


def check_overlaps(comm):
    evens = [0, 2, 4, 6]
    for _ in range(2):
        a = np.arange(12)
        assert comm.allreduce(a[:8:2], "max", out=a[1:5]).tolist() == evens
        a = np.arange(12)
        assert comm.allreduce(a[2:6], "max", out=a[1:9:2]).tolist() == [2, 3, 4, 5]
        a = np.arange(12)
        assert comm.broadcast(a[:8:2], out=a[1:5]).tolist() == evens
        a = np.arange(4 * comm.size + 8)
        assert comm.allgather(a[:8:2], a[1 : 1 + 4 * comm.size]).tolist() == evens * comm.size


@pytest.mark.parametrize("check", [check_fields, check_overlaps])
@pytest.mark.parametrize("hosts", ["a", "aa", "aab"])
def test_a_call_writes_the_elements_of_a_view_and_no_others(hosts, check):
    on_nodes(hosts, check)


@pytest.mark.mpi
@pytest.mark.parametrize("check", [check_fields, check_overlaps])
def test_processes_write_views_alike(comm, check):
    check(comm)


@pytest.mark.parametrize(
    "call, shape",
    [
        (lambda comm, out: comm.reduce(np.ones(2), out=out), (2,)),
        (lambda comm, out: comm.gather(np.ones(1), out=out), (2, 1)),
        (lambda comm, out: comm.scatter(np.ones((2, 2)), out=out), (2,)),
        (lambda comm, out: comm.allgatherv(np.ones(1), out=out), (2,)),
        (lambda comm, out: comm.alltoallv(np.ones(2), [1, 1], out=out), (2,)),
    ],
    ids=["reduce", "gather", "scatter", "allgatherv", "alltoallv"],
)
def test_an_out_whose_elements_overlap_is_refused(call, shape):
    def program(comm):
        out = np.lib.stride_tricks.as_strided(np.zeros(1), shape, [0] * len(shape))
        with pytest.raises((ValueError, RankMismatch), match="elements do not overlap"):
            call(comm, out)

    on_nodes("aa", program)

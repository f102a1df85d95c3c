"""Advice for users of mpi4py and Horovod who use those libraries' method names or arguments."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NoReturn, TypeVar

T = TypeVar("T")

MPI4PY_NAMES = {
    "Get_rank": "comm.rank",
    "Get_size": "comm.size",
    "Barrier": "comm.barrier()",
    "Allreduce": "comm.allreduce(x) in place, or comm.allreduce(send, out=recv)",
    "Iallreduce": "comm.iallreduce(x), in place",
    "Reduce": "comm.reduce(x, op, root), which returns the result on the root",
    "Reduce_scatter": "comm.reduce_scatter(x), whose parts are comm.chunk(x.size)",
    "Reduce_scatter_block": "comm.reduce_scatter(send, out=recv)",
    "Bcast": "comm.broadcast(x, root)",
    "bcast": "comm.broadcast_object(value, root)",
    "Gather": "comm.gather(x, root), which returns the result on the root",
    "Gatherv": (
        "comm.alltoallv(x, counts) with counts[root] = len(x) and 0 elsewhere, or "
        "comm.allgatherv(x)"
    ),
    "gatherv": "comm.allgatherv(x) for arrays, or comm.gather_object(value, root)",
    "scatterv": "comm.alltoallv(x, counts), with x[:0] and counts of 0 on the other ranks",
    "Scatter": "comm.scatter(x, root), with x = None on the other ranks",
    "Scatterv": "comm.alltoallv(x, counts), with x[:0] and counts of 0 on the other ranks",
    "Allgather": "comm.allgather(send, out=recv)",
    "Allgatherv": "comm.allgatherv(x), which finds the counts itself",
    "Alltoall": "comm.alltoall(x) in place, or comm.alltoall(send, out=recv)",
    "Alltoallv": "comm.alltoallv(x, counts), which finds the received counts itself",
    "Send": "comm.isend(x, to).wait(), or comm.send(x, to), which keeps a copy",
    "Recv": "comm.recv(x, source)",
    "Isend": "comm.isend(x, to)",
    "Irecv": "comm.irecv(x, source)",
    "Sendrecv": "comm.send(x, to), which returns at once, and then comm.recv(y, source)",
    "sendrecv": "comm.mpi.sendrecv, or for arrays comm.send and comm.recv",
    "Split": "comm.split(color, key)",
    "Split_type": "comm.split_by_node()",
    "Dup": "comm.split(0)",
    "Create_group": "comm.group(ranks)",
    "Free": "del comm, since dropped communicators are freed",
    **{
        name: f"comm.mpi.{name}"
        for name in ("Scan", "scan", "Exscan", "exscan", "Probe", "Iprobe", "Create_cart", "Abort")
    },
}
"""What to write for each method of mpi4py's communicators."""

OWN_ROWS_ADVICE = (
    "allgather needs one shape on all ranks; to concatenate each rank's own rows, call "
    "allgatherv(rows)"
)


class _Absent:
    """An attribute that only raises advice.

    A `__getattr__` would slow down the lookup of every other attribute.
    """

    def __init__(self, name: str):
        self._name = name

    def __get__(self, instance: object, owner: type) -> NoReturn:
        raise AttributeError(
            f"{owner.__name__} has no {self._name}, which is mpi4py's name; use "
            f"{MPI4PY_NAMES[self._name]}"
        )


def advises(cls: type[T]) -> type[T]:
    """Decorate the communicator's class so that mpi4py's names raise AttributeError with advice."""
    for name in MPI4PY_NAMES:
        setattr(cls, name, _Absent(name))
    return cls


def mismatch_advice(calls: Iterable[str]) -> str:
    """Return a sentence of advice on these mismatched calls; empty if no habit explains them."""
    kinds = {call.partition(" of ")[0] for call in calls}
    if any(kind.startswith("left ") for kind in kinds):
        return " If a rank has exited on a signal, send the signal to all ranks."
    if kinds == {"allgather"}:
        return f" {OWN_ROWS_ADVICE}."
    if kinds == {"gather"}:
        return " Parts of different lengths need allgatherv."
    return ""


def second_array_problem(kind: str, name: str, value: Any) -> Exception | None:
    """Return the error for an array passed as `name`, as in `Allreduce(send, recv)`, else None."""
    if getattr(value, "ndim", 0) == 0:
        return None
    advice = "x, which changes in place" if kind == "broadcast" else f"{kind}(send, out=recv)"
    return TypeError(f"{kind} expected {name} as its second argument, got an array; pass {advice}")

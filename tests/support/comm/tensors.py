"""What comm/calls/test_tensors.py shares with other tests."""

from tests.support.collectives import in_place


def exchange(comm, send, x, out):
    sending = send(x, 1 - comm.rank)
    received = comm.recv(out, 1 - comm.rank)
    sending.wait()
    return received


IN_PLACE = {
    "allreduce": lambda comm, x, **out: in_place(comm.allreduce, x, "prod", **out),
    "allreduce by a ring": lambda comm, x: in_place(comm.allreduce, x, "prod", algorithm="ring"),
    "iallreduce": lambda comm, x: comm.iallreduce(x, "prod").wait(),
    "broadcast": lambda comm, x, **out: comm.broadcast(x, 1, **out),
    "allgather": lambda comm, x: in_place(comm.allgather, x),
    "alltoall": lambda comm, x, **out: in_place(comm.alltoall, x, **out),
    "send": lambda comm, x: exchange(comm, comm.send, x, x),
}

READING = {
    "reduce": lambda comm, x, **out: [comm.reduce(x, "prod", r, **out) for r in (0, 1)][comm.rank],
    "gather": lambda comm, x: [comm.gather(x, root) for root in (0, 1)][comm.rank],
    "scatter": lambda comm, x: [comm.scatter(x, root) for root in (0, 1)][1 - comm.rank],
    "allgatherv": lambda comm, x: comm.allgatherv(x),
    "alltoallv": lambda comm, x, **out: comm.alltoallv(x, [1, 1], **out),
    "new allreduce": lambda comm, x: comm.allreduce(x, "prod", out="new"),
    "new allgather": lambda comm, x: comm.allgather(x, out="new"),
    "new alltoall": lambda comm, x: comm.alltoall(x, out="new"),
    "new broadcast": lambda comm, x: comm.broadcast(x, 1, out="new"),
    "new reduce_scatter": lambda comm, x: comm.reduce_scatter(x, "prod", out="new"),
    "adopt": lambda comm, x: comm.adopt(x),
}

CALLS = IN_PLACE | READING | {"reduce_scatter": lambda comm, x: comm.reduce_scatter(x, "prod")}

WITH_OUT = {
    **{name: CALLS[name] for name in ("allreduce", "broadcast", "alltoall", "reduce", "alltoallv")},
    "allgather": lambda comm, x, out: comm.allgather(x[0, ...], out),
    "allgatherv": lambda comm, x, out: comm.allgatherv(x[:1], out=out),
    "gather": lambda comm, x, out: [comm.gather(x[0, ...], r, out=out) for r in (0, 1)][comm.rank],
    "scatter": lambda comm, x, out: [comm.scatter(x, r, out=out[r, ...]) for r in (0, 1)] and out,
    "reduce_scatter": lambda comm, x, out: (comm.reduce_scatter(x, "prod", out=out[:1]), out)[1],
    "isend": lambda comm, x, out: exchange(comm, comm.isend, x, out),
}

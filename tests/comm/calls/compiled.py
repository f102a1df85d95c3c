"""A program of two ranks whose calls are in functions under torch.compile or jax.jit."""

import sys
import warnings

import numpy as np

import hpcai
from hpcai.reduce.reducers.codec_table import by_name
from tests.support.collectives import in_place
from tests.support.comm.tensors import CALLS, WITH_OUT


def by_statement(comm, x):
    comm.allreduce(x)
    return x


OTHERS = {
    "barrier": lambda comm, x: (comm.barrier(), x)[1],
    "statement": by_statement,
    "number": lambda comm, x: x * comm.allreduce(1.5),
    "object": lambda comm, x: x * comm.broadcast_object(comm.rank + 2),
    "loss": lambda comm, x: in_place(comm.allgather, x.sum()),
    "halves": lambda comm, x: (comm.reduce_scatter(x).mul_(3), in_place(comm.allgather, x))[1],
    "irecv": lambda c, x: (c.send(x, 1 - c.rank), c.irecv(x, 1 - c.rank).wait(), x)[2],
    "numpy": lambda comm, x: (comm.iallreduce(x.numpy()).wait(), x)[1],
}


def with_torch(comm):
    assert "torch" not in sys.modules
    import torch

    warnings.filterwarnings("error", "Dynamo does not know")
    with_out = {
        f"{name} with out": lambda comm, x, call=call: call(comm, x, out=torch.zeros_like(x))
        for name, call in WITH_OUT.items()
    }
    exact, coded, in_parts = (
        hpcai.GradientReducer(comm, codec, min_elements=0) for codec in (None, "bf16", None)
    )
    flat = by_name("bf16", comm.size)
    means = {
        "flat": lambda comm, x: flat.reduce(x[0], comm, flat.init(x[0])).mean,
        "mean": lambda comm, x: exact.mean({"x": x})["x"],
        "generator": lambda comm, x: coded.mean(row for row in x)[1],
        "start": lambda comm, x: (in_parts.start(x), in_parts.wait()[0])[1],
    }
    for name, call in (CALLS | OTHERS | with_out | means).items():
        torch.compiler.reset()

        def step(x, call=call):
            return call(comm, 2 * x) + 1

        compiled = torch.compile(step, backend="aot_eager")
        for scale in (1, 2):
            x = torch.arange(6.0).reshape(2, 3) * scale + comm.rank
            assert torch.equal(compiled(x), step(x)), name
    torch.compile(lambda x: x * comm.size + comm.rank, backend="eager", fullgraph=True)(x)


def with_jax(comm):
    import jax
    from jax.experimental import io_callback

    @jax.jit
    def step(matrices):
        products = [(m @ m)[:, :30] for m in matrices]
        return [io_callback(comm.allreduce, x, x, ordered=True) for x in products]

    for _ in range(30):
        totals = step([np.ones((n, n), np.float32) for n in (256, 32, 320, 48)])
        jax.effects_barrier()
        comm.barrier()
        assert all((np.asarray(total) == 2 * len(total)).all() for total in totals)


if __name__ == "__main__":
    {"torch": with_torch, "jax": with_jax}[sys.argv[1]](hpcai.init())

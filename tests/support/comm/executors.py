"""What comm/executors/test_executors.py shares with other tests."""

import numpy as np
import pytest

from hpcai.common.xp import CPU_DTYPES, DTYPES
from tests.support.collectives import in_place


def across_nodes(comm, monkeypatch, per_node=1, executor="auto", cyclic=False):
    with monkeypatch.context() as patch:
        patch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
        patch.setenv("HPCAI_EXECUTOR", executor)
        nodes = comm.split(0, comm.rank % per_node if cyclic else 0)
    if len(nodes.layout.nodes) == 1:
        pytest.skip("the ranks fill only one node")
    return nodes


def random_call(rng, size):
    """Return a function that makes a drawn call on random bits, NaNs and infinities too, and
    returns the result's bytes.
    """
    kind = rng.choice(
        ["allreduce", "allreduce", "reduce_scatter", "allgather", "broadcast", "alltoall"]
    )
    dtype = list((DTYPES | CPU_DTYPES).values())[rng.integers(len(DTYPES | CPU_DTYPES))]
    length = size * int(rng.integers(rng.choice([2, 50, 3000, 20_000])))
    seed = int(rng.integers(1 << 30))
    length += 0 if kind == "alltoall" else int(rng.integers(size))
    named = {} if kind == "alltoall" else {"algorithm": str(rng.choice(["auto", "auto", "ring"]))}
    if kind == "allreduce":
        named["algorithm"] = str(
            rng.choice(["auto", "auto", "ring", "halving_doubling", "hierarchical"])
        )
    if kind in ("allreduce", "reduce_scatter"):
        named["op"] = str(
            rng.choice(
                ["sum", "mean", "prod"]
                if dtype.kind == "c"
                else ["sum", "mean", "prod", "max", "min"]
            )
        )
    if kind == "broadcast":
        named["root"] = int(rng.integers(size))

    def call(comm):
        x = np.frombuffer(
            bytearray(np.random.default_rng([seed, comm.rank]).bytes(length * dtype.itemsize)),
            dtype,
        )
        return in_place(
            getattr(comm, kind), x.reshape(size, -1) if kind == "alltoall" else x, **named
        ).tobytes()

    return call, kind in ("allreduce", "allgather", "broadcast")

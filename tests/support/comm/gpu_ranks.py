"""What comm/gpu/test_gpu_ranks.py shares with other tests."""

import numpy as np
import pytest

from hpcai.ops import native
from tests.support import device
from tests.support.collectives import in_place
from tests.support.laws import OPS, shares

needs_kernels = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")


def all_are_right(comm):
    """Every collective, on ordinary and on symmetric arrays, against those of the host."""
    xp = device.library("cupy")
    for name, n in (("f32", 4099), ("bf16", 1001), ("i64", 3), ("f64", 1)):
        for op in OPS:
            values = shares(comm.size, n, name)[comm.rank]
            expected = values.copy()
            x = xp.asarray(values)
            y = comm.adopt(xp.asarray(values))
            comm.allreduce(expected, op)
            for reduced in (
                in_place(comm.allreduce, x, op),
                in_place(comm.allreduce, y, op),
                in_place(comm.allreduce, y[:], "max"),
            ):
                assert reduced.get().tobytes() == expected.tobytes(), (name, n, op)
        whole = np.arange(comm.size * n).reshape(comm.size, n).astype(np.float32)
        for make in (xp.asarray, lambda x: comm.adopt(xp.asarray(x))):
            assert (
                in_place(
                    comm.allgather,
                    make(np.where(np.arange(comm.size)[:, None] == comm.rank, whole, 0)),
                ).get()
                == whole
            ).all()
            assert (
                comm.broadcast(make(whole + comm.rank), comm.size - 1).get()
                == whole + comm.size - 1
            ).all()
            came = in_place(comm.alltoall, make(whole + 1000 * comm.rank)).get()
            assert (came == whole[comm.rank] + 1000 * np.arange(comm.size)[:, None]).all()
    return comm.dispatch.device.peers is not None

"""The frames in which lossless coding sends a schedule's messages."""

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.algorithms.lossless import LinkCoder


@pytest.mark.parametrize("offset", [0, 1], ids=["aligned", "unaligned"])
@pytest.mark.parametrize("nbytes, itemsize", [(400, 4), (402, 4), (402, 2)])
def test_bytes_arrive_unchanged_whatever_the_guess_of_their_itemsize(nbytes, itemsize, offset):
    sent = np.random.default_rng(0).integers(0, 256, offset + nbytes, np.uint8)[offset:]
    received = np.zeros(offset + nbytes, np.uint8)[offset:]

    def program(comm):
        coder = LinkCoder(comm.transport)
        if comm.rank == 0:
            comm.barrier()
            coder.send(0, sent, 1, 0, itemsize).wait()
            comm.barrier()
            return
        pending = coder.receive(0, received, 0, 0)
        assert not pending.done()
        comm.barrier()
        comm.barrier()
        assert pending.done()
        pending.wait()

    threads.run(2, program)
    np.testing.assert_array_equal(received, sent)

"""The frames in which lossless coding sends a schedule's messages."""

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.algorithms.lossless import LinkCoder
from hpcai.comm.algorithms.lossless_choice import CodingChoice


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


@pytest.mark.parametrize("is_automatic, text", [(False, "on (HPCAI_LOSSLESS=1)"), (True, "off")])
def test_before_a_trial_coding_is_on_only_if_the_user_asks_for_it(is_automatic, text):
    choice = CodingChoice(LinkCoder(threads.alone().transport), 64, is_automatic)
    assert str(choice) == text
    assert choice.codes(64) != is_automatic
    assert not choice.codes(63)

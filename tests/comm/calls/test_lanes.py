"""Each way to send and to receive keeps to its lane."""

import itertools

import numpy as np

from hpcai.comm import threads


def test_a_message_in_one_lane_passes_an_earlier_one_in_the_other():
    def program(comm):
        other = 1 - comm.rank
        received = []
        receivers = (
            comm.recv,
            lambda *arguments: comm.irecv(*arguments).wait(),
            lambda *arguments: comm.receive(*arguments).wait(),
        )
        for send, receive in itertools.product((comm.send, comm.isend), receivers):
            sent = [send(np.array([10.0 + lane]), other, lane) for lane in (0, 1)]
            came = np.zeros((2, 1))
            receive(came[1], other, 1)
            assert came[1] == 11
            receive(came[0], other, 0)
            for request in sent:
                request.wait()
            received.append(came.ravel().tolist())
        return received

    assert threads.run(2, program) == [[[10, 11]] * 6] * 2

"""Released names that hpcai itself no longer uses."""

import threading

import numpy as np

from hpcai.comm import threads
from hpcai.comm.base import retired


def test_through_host_gathers_host_arrays_as_the_collective_does():
    def program(comm):
        arrays = (np.full((2, 1), 10.0 * turn + comm.rank) for turn in range(3))
        return [x.ravel().tolist() for x in retired.through_host(arrays, comm.allgather_each)]

    assert threads.run(2, program) == [[[0, 1], [10, 11], [20, 21]]] * 2


def test_through_host_applies_own_between_the_exchange_and_the_gather():
    def sum_in_each_row(received):
        return np.tile(received.sum(0), (2, 1))

    def program(comm):
        arrays = (np.array([[1.0], [2.0]]) * scale * (comm.rank + 1) for scale in (1, 10))
        return [
            x.ravel().tolist()
            for x in retired.through_host(arrays, comm.exchange_each, sum_in_each_row)
        ]

    assert threads.run(2, program) == [[[3, 6], [30, 60]]] * 2


def test_staged_messages_and_work_on_ranks():
    comm = threads.alone()
    x = np.zeros(2)
    received = retired.StagedReceive(lambda copy: comm.receive(copy, 0), x)
    assert (received.done(), received.advance()) == (False, False)
    sent = retired.StagedSend(lambda copy: comm.send(copy, 0), np.array([3.5, 7]))
    sent.wait()
    received.wait()
    assert (sent.done(), x.tolist()) == (True, [3.5, 7])
    assert retired.alike(comm, threading.get_ident) == threading.get_ident()
    assert retired.on_root_in_thread(comm, lambda: threading.current_thread().daemon) is True

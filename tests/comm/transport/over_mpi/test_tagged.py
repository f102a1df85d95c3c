"""Messages with tags over MPI."""

import numpy as np
import pytest

from hpcai.comm.transport.mpi import tagged
from hpcai.errors import RankMismatch, UsageError
from tests.support.command import wait_for

pytestmark = pytest.mark.mpi(min_size=2)


def test_messages_are_received_by_tag_and_from_any_rank(comm):
    in_flight = comm.transport.in_flight[0]
    if comm.rank == 0:
        first = np.zeros(100000)
        second = np.zeros(2)
        others = [
            tagged.receive(comm.transport, second, 1, 7),
            tagged.receive(comm.transport, first, None, 3),
        ]
        for message in others:
            message.wait()
            assert message.done()
        assert (set(first), set(second), others[1].source) == ({3.0}, {7.0}, 1)
    elif comm.rank == 1:
        for message in [
            tagged.send(comm.transport, np.full(n, float(tag)), 0, tag)
            for n, tag in ((100000, 3), (2, 7))
        ]:
            message.wait()
    comm.barrier()
    assert comm.transport.in_flight[0] == in_flight


def test_a_shorter_message_and_a_strange_tag_are_errors(comm):
    if comm.rank == 0:
        with pytest.raises(
            RankMismatch, match=f"receives 80 bytes from rank {comm.size - 2}, which sent 16 bytes"
        ):
            tagged.receive(comm.transport, np.zeros(10), 1, 0).wait()
    elif comm.rank == 1:
        tagged.send(comm.transport, np.zeros(2), 0, 0).wait()
    with pytest.raises(UsageError, match="tag"):
        tagged.send(comm.transport, np.zeros(2), 0, -2)
    comm.barrier()


def test_groups_and_splits_have_tags_too(comm):
    """MPI promises the largest tag as an attribute of MPI_COMM_WORLD alone; Open MPI has it nowhere
    else.
    """
    for group in (comm.split(0), comm.group(range(comm.size))):
        if group.rank == 0:
            tagged.send(group.transport, np.ones(2), 1, 7).wait()
        elif group.rank == 1:
            tagged.receive(group.transport, x := np.zeros(2), 0, 7).wait()
            assert x.tolist() == [1.0, 1.0]
    comm.barrier()


@pytest.mark.parametrize("nbytes, fits", [(8, True), (9, False)])
def test_only_a_message_of_one_piece_may_be_shorter_or_from_any_rank(
    comm, monkeypatch, nbytes, fits
):
    monkeypatch.setattr(tagged, "MESSAGE_BYTES", 8)
    x = np.zeros(nbytes, np.uint8)
    receiving = tagged.receive(comm.transport, x, comm.rank, 0, exact=False)
    for _ in range(1 if fits else 2):
        tagged.send(comm.transport, np.zeros(0), comm.rank, 0).wait()
    if fits:
        receiving.wait()
        return
    with pytest.raises(RankMismatch, match="which sent 0 bytes"):
        receiving.wait()
    with pytest.raises(UsageError, match="name the source"):
        tagged.receive(comm.transport, x, None, 0)


def test_a_message_is_done_with_its_last_piece_and_canceled_only_before_its_first(
    comm, monkeypatch
):
    in_flight = comm.transport.in_flight[0]
    monkeypatch.setattr(tagged, "MESSAGE_BYTES", 8)
    transport = comm.transport
    tag = tagged.max_tag(transport)
    x = np.zeros(3)
    withdrawn = tagged.receive(transport, x, comm.rank, tag)
    assert (withdrawn.cancel(), withdrawn.done()) == (True, True)
    receiving = tagged.receive(transport, x, comm.rank, tag)
    for part in ([1.0, 2.0], [3.0]):
        assert not receiving.done()
        tagged.send(transport, np.array(part), comm.rank, tag).wait()
    wait_for(receiving.done, limit=20)
    assert (receiving.cancel(), x.tolist()) == (False, [1, 2, 3])
    assert transport.in_flight[0] == in_flight
    with pytest.raises(UsageError, match=f"from 0 to {tag} here"):
        tagged.send(transport, x, comm.rank, tag + 1)

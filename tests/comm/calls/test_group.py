"""Groups that only their members make."""

import numpy as np
import pytest

from hpcai.comm import threads
from tests.support.collectives import in_place


def sums(comm):
    """What each of two groups sums that share a rank, twice."""
    results = []
    for tag, members in enumerate(((0, 1), (2, 1), (2, 1))):
        if comm.rank in members:
            group = comm.group(members, tag)
            assert group.rank == members.index(comm.rank)
            assert list(group.transport.ranks) == [comm.transport.ranks[rank] for rank in members]
            results.append(in_place(group.allreduce, np.array([comm.rank + 1.0])).item())
    return results


def test_only_the_members_make_a_group():
    assert threads.run(3, sums) == [[3.0], [3.0, 5.0, 5.0], [5.0, 5.0]]


@pytest.mark.mpi(min_size=3)
def test_only_the_members_make_a_group_over_mpi(comm):
    if comm.rank < 3:
        assert sums(comm) == [[3.0], [3.0, 5.0, 5.0], [5.0, 5.0]][comm.rank]


@pytest.mark.parametrize(
    "ranks, tag",
    [
        ((), 0),
        ((0, 0), 0),
        ((0, 9), 0),
        ((1,), 0),
        ((0,), -1),
        ((0,), 1 << 15),
        (3, 0),
        ((True,), 0),
    ],
)
def test_invalid_members_and_tags_are_refused(ranks, tag):
    def program(comm):
        if comm.rank == 0:
            with pytest.raises(ValueError, match="group"):
                comm.group(ranks, tag)

    threads.run(2, program)

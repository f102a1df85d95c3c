"""Communicators that a program has dropped: freed once all their ranks have dropped them."""

from hpcai.comm import threads
from hpcai.comm.transport.mpi.freeing import DroppedCommunicators, digest_of


class Transport:
    """One that lives as long as a program has it."""

    def __init__(self, ranks):
        self.ranks = ranks


def watch(dropped, transport, free, tag=-1):
    return dropped.watch(transport, digest_of(transport.ranks, tag), len(transport.ranks), free)


def test_a_communicator_is_freed_when_all_its_ranks_have_dropped_it():
    def program(comm):
        dropped = DroppedCommunicators()
        freed = []
        transports = {name: Transport([0, 1, 2]) for name in "abc"} | (
            {"pair": Transport([0, 2])} if comm.rank != 1 else {}
        )
        for name, transport in transports.items():
            watch(dropped, transport, lambda name=name: freed.append(name))
        del transport
        freed_by_then = []
        for name, ranks in (
            ("b", [0, 1]),
            ("a", [0, 1, 2]),
            ("pair", [0, 2]),
            ("b", [2]),
            ("c", []),
        ):
            if comm.rank in ranks:
                del transports[name]
            dropped.free(comm.transport)
            freed_by_then.append(sorted(freed))
        return freed_by_then

    shared = [[], ["a"], ["a"], ["a", "b"], ["a", "b"]]
    first, second, third = threads.run(3, program)
    assert second == shared
    assert first == third == [[], ["a"], ["a", "pair"], ["a", "b", "pair"], ["a", "b", "pair"]]


def test_a_communicator_that_was_freed_explicitly_is_not_freed_again():
    def program(comm):
        dropped = DroppedCommunicators()
        freed = []
        transport = Transport([0, 1])
        watch(dropped, transport, lambda: freed.append(1)).detach()
        del transport
        dropped.free(comm.transport)
        return freed

    assert threads.run(2, program) == [[], []]


def test_groups_of_several_threads_may_be_made_in_any_order():
    """Their tags tell them apart."""

    def program(comm):
        dropped = DroppedCommunicators()
        freed = []
        transports = {tag: Transport([0, 1]) for tag in ((1, 2), (2, 1))[comm.rank]}
        for tag, transport in transports.items():
            watch(dropped, transport, lambda tag=tag: freed.append(tag), tag)
        del transport, transports[1]
        dropped.free(comm.transport)
        return freed

    assert threads.run(2, program) == [[1], [1]]


def test_different_groups_have_different_digests():
    groups = [range(1), range(2), range(1, 2), range(0, 3, 2), range(1, 3), range(3), [0, 2, 3]]
    assert len({digest_of(ranks) for ranks in groups} | {digest_of(range(1), 1)}) == 8

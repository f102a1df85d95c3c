"""Communicators that a program has dropped: freed once all their ranks have dropped them."""

from hpcai.comm import threads
from hpcai.comm.transport.mpi.freeing import Dropped


class Wire:
    """One that lives as long as a program has it."""

    def __init__(self, ranks):
        self.ranks = ranks


def test_what_all_ranks_have_dropped_is_freed():
    def program(comm):
        dropped, freed = Dropped(), []
        wires = {name: Wire([0, 1, 2]) for name in "abc"} | ({"pair": Wire([0, 2])} if comm.rank != 1 else {})
        for name, wire in wires.items():
            dropped.watch(wire, lambda name=name: freed.append(name))
        del wire
        freed_by_then = []
        for name, ranks in (("b", [0, 1]), ("a", [0, 1, 2]), ("pair", [0, 2]), ("b", [2]), ("c", [])):
            if comm.rank in ranks:
                del wires[name]
            dropped.free(comm.wire)
            freed_by_then.append(sorted(freed))
        return freed_by_then

    shared = [[], ["a"], ["a"], ["a", "b"], ["a", "b"]]
    first, second, third = threads.run(3, program)
    assert second == shared
    assert first == third == [[], ["a"], ["a", "pair"], ["a", "b", "pair"], ["a", "b", "pair"]]


def test_what_is_freed_by_hand_is_not_freed_again():
    def program(comm):
        dropped, freed, wire = Dropped(), [], Wire([0, 1])
        dropped.watch(wire, lambda: freed.append(1)).detach()
        del wire
        dropped.free(comm.wire)
        return freed

    assert threads.run(2, program) == [[], []]


def test_groups_of_several_threads_may_be_made_in_any_order():
    """Their tags tell them apart."""

    def program(comm):
        dropped, freed = Dropped(), []
        wires = {tag: Wire([0, 1]) for tag in ((1, 2), (2, 1))[comm.rank]}
        for tag, wire in wires.items():
            dropped.watch(wire, lambda tag=tag: freed.append(tag), tag)
        del wire, wires[1]
        dropped.free(comm.wire)
        return freed

    assert threads.run(2, program) == [[1], [1]]

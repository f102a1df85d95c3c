"""Who is which rank, and groups of ranks with calls of their own."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from typing import Any

from hpcai.comm import job
from hpcai.comm.communicator import Communicator
from hpcai.errors import UsageError
from hpcai.torch.horovod import stalls, timeline
from hpcai.torch.horovod.negotiation import Negotiation, Refused


class NotInitialized(UsageError, ValueError):
    """A call before `init`, for which programs for Horovod expect a ValueError."""


class ProcessSet:
    """Some ranks, which make calls among themselves. Ranks of several sets call these in one order."""

    def __init__(self, ranks: Iterable[int] | None = None):
        """ranks: default all."""
        self.ranks = None if ranks is None else sorted(set(ranks))
        self.process_set_id: int | None = None
        self._negotiation: Negotiation | None = None

    def __repr__(self) -> str:
        return f"ProcessSet(process_set_id={self.process_set_id}, ranks={self.ranks})"

    def __reduce__(self) -> Any:
        """For pickle and copy, as of an optimizer: a set stays the one that was added with these ranks."""
        return "global_process_set" if self is global_process_set else (_of, (self.ranks,))

    def included(self) -> bool:
        """Whether this rank belongs to the set."""
        self._require()
        return self._negotiation is not None

    def size(self) -> int:
        """How many ranks the set has."""
        self._require()
        return len(self.ranks or ())

    def rank(self) -> int:
        """This rank's number in the set. Raises: Refused (it does not belong to it)."""
        return self.negotiation.group.comm.rank

    @property
    def negotiation(self) -> Negotiation:
        """The calls of the set. Raises: NotInitialized; Refused (this rank does not belong to the set)."""
        self._require()
        if self._negotiation is None:
            raise Refused(f"rank {rank()} does not belong to {self}: only its ranks make its calls")
        return self._negotiation

    def number(self, of_all: int) -> int:
        """The number in the set of the rank that is `of_all` among all. Raises: Refused."""
        self._require()
        if of_all not in (self.ranks or ()):
            raise Refused(f"root_rank is {of_all!r}; expected one of the ranks {self.ranks}")
        return (self.ranks or []).index(of_all)

    def _begin(self, world: Communicator, number: int) -> None:
        self.ranks = list(range(world.size)) if self.ranks is None else self.ranks
        if not self.ranks or not all(0 <= one < world.size for one in self.ranks):
            raise Refused(f"a process set wants ranks from 0 to {world.size - 1}, got {self.ranks}")
        self.process_set_id = number
        if world.rank in self.ranks:
            self._negotiation = Negotiation(world.group(self.ranks, number) if number else world)
            stalls.watch(self._negotiation)

    def _end(self) -> None:
        self.process_set_id = self._negotiation = None

    def _require(self) -> None:
        if self.process_set_id is None:
            raise NotInitialized(
                "call hvd.init() first" if self is global_process_set else f"{self} is not added: add_process_set"
            )


global_process_set = ProcessSet()
"""All ranks."""

_sets: dict[int, ProcessSet] = {}

_nodes: list[tuple[int, ...]] = []
"""For each rank the ranks of its node."""


def init(comm: Any = None, process_sets: Sequence[ProcessSet] | str | None = None) -> None:
    """Start MPI, unless it runs. Collective. HOROVOD_TIMELINE names a file for `start_timeline`.

    Args:   comm: the ranks that there are to be, as numbers or as mpi4py's communicator, which alone call this; default all.
            process_sets: to be added. "dynamic" is taken too: they can always be added later.
    Raises: ValueError (this rank is none of them); LaunchError, as `hpcai.init`; UsageError (the timeline cannot be written).
    """
    if not is_initialized():
        world = _chosen(comm)
        world.on_root(_timeline_of_environment)
        _nodes[:] = world.allgather_object(tuple(world.split_by_node().allgather_object(world.rank)))
        global_process_set.ranks = None
        global_process_set._begin(world, 0)
        _sets[0] = global_process_set
    for one in () if isinstance(process_sets, str) else process_sets or ():
        add_process_set(one)


def _chosen(comm: Any) -> Communicator:
    """The communicator of the ranks that `comm` means."""
    world = job.init()
    ranks = comm.allgather(world.rank) if hasattr(comm, "allgather") else list(comm or range(world.size))
    return world if ranks == list(range(world.size)) else world.group(ranks)


def _timeline_of_environment() -> None:
    path = os.environ.get("HOROVOD_TIMELINE")
    if path and path != "DYNAMIC":
        timeline.begin(path, os.environ.get("HOROVOD_TIMELINE_MARK_CYCLES", "0") not in ("", "0"))


def start_timeline(file_path: str, mark_cycles: bool = False) -> None:
    """Have rank 0 write a trace of all calls by name into a file, for chrome://tracing. On other ranks it does nothing.

    Args:   file_path: the file; what it held is lost.
            mark_cycles: whether meetings of the ranks are events too.
    Raises: UsageError (the file cannot be written).
    """
    if rank() == 0:
        timeline.begin(file_path, mark_cycles)


def stop_timeline() -> None:
    """End the trace; the file is complete then. `shutdown` and the end of the program do it too."""
    _world()
    timeline.end()


def shutdown() -> None:
    """Forget calls that have not run, and process sets. `init` may follow."""
    for one in _sets.values():
        one._end()
    _sets.clear()
    timeline.end()


def is_initialized() -> bool:
    """Whether `init` was called."""
    return global_process_set.process_set_id is not None


def add_process_set(process_set: ProcessSet | Sequence[int]) -> ProcessSet:
    """Have these ranks make calls among themselves. Collective over all ranks. Raises: Refused (a set that exists)."""
    added = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    world = _world()
    number = max(_sets) + 1
    told = world.allgather_object(added.ranks)
    if any(ranks != told[0] for ranks in told) or any(one.ranks == added.ranks for one in _sets.values()):
        raise Refused(f"add_process_set wants the same new ranks on all ranks, got {told}")
    added._begin(world, number)
    _sets[number] = added
    return added


def _of(ranks: list[int] | None) -> ProcessSet:
    """The set with these ranks, or a new one, which is not added."""
    return next((one for number, one in _sets.items() if number and one.ranks == ranks), ProcessSet(ranks))


def remove_process_set(process_set: ProcessSet) -> bool:
    """Forget a process set; returns whether there was one. Collective over all ranks."""
    number = process_set.process_set_id
    if not number or _sets.get(number) is not process_set:
        return False
    _world().barrier()
    _sets.pop(number)
    process_set._end()
    return True


def size() -> int:
    """How many ranks there are."""
    return _world().size


def rank() -> int:
    """This rank's number."""
    return _world().rank


def local_size() -> int:
    """How many ranks this node has."""
    return len(_nodes[rank()])


def local_rank() -> int:
    """This rank's number on its node."""
    return _nodes[rank()].index(rank())


def cross_size() -> int:
    """How many nodes have a rank with this rank's `local_rank`."""
    return len(_alike())


def cross_rank() -> int:
    """Which of these nodes this one is."""
    return _alike().index(rank())


def is_homogeneous() -> bool:
    """Whether all nodes have as many ranks."""
    return len({len(ranks) for ranks in _nodes}) == 1


def _world() -> Communicator:
    return global_process_set.negotiation.group.comm


def _alike() -> list[int]:
    """The ranks that have this one's number on their nodes."""
    return [ranks[local_rank()] for ranks in sorted(set(_nodes)) if len(ranks) > local_rank()]

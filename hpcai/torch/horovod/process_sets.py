"""Horovod's `init`, rank and size, and process sets: groups of ranks for collectives."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from hpcai.comm import Communicator, job, same_values, votes
from hpcai.common.text import short_repr
from hpcai.errors import UsageError
from hpcai.torch.backend import signal_handlers
from hpcai.torch.horovod import stalls, timeline
from hpcai.torch.horovod.negotiation import HorovodArgumentError, Negotiation


class NotInitialized(UsageError, ValueError):
    """A call before `init`. Horovod programs expect a ValueError."""


class ProcessSet:
    """A subset of ranks that run collectives among themselves.

    Ranks in several sets must use them in the same order.
    """

    def __init__(self, ranks: Any = None):
        """Describe a set; `add_process_set` adds it.

        ranks: numbers, by default all ranks; or an mpi4py communicator, which may differ between
        ranks, as after `Split`.
        """
        is_comm = hasattr(ranks, "allgather")
        self.mpi_comm = ranks if is_comm else None
        self.ranks: list[int] | None = None if ranks is None or is_comm else sorted(set(ranks))
        self.process_set_id: int | None = None
        self._negotiation: Negotiation | None = None

    def __repr__(self) -> str:
        return f"ProcessSet(process_set_id={self.process_set_id}, ranks={self.ranks})"

    def __reduce__(self) -> Any:
        """Pickle and copy by reference: the copy is the set that was added with these ranks."""
        if self is global_process_set:
            return "global_process_set"
        return _of, (self.ranks,)

    def included(self) -> bool:
        """Return whether this rank belongs to the set."""
        self._require_added()
        return self._negotiation is not None

    def size(self) -> int:
        """Return the number of ranks in the set."""
        self._require_added()
        return len(self.ranks or ())

    def rank(self) -> int:
        """Return this rank's number in the set.

        Raises: HorovodArgumentError (this rank does not belong to the set).
        """
        return self.negotiation.group.comm.rank

    @property
    def negotiation(self) -> Negotiation:
        """The pending calls of the set.

        Raises: NotInitialized; HorovodArgumentError (this rank is not in the set).
        """
        self._require_added()
        if self._negotiation is None:
            raise HorovodArgumentError(
                f"rank {rank()} does not belong to {self}: only its ranks make its calls"
            )
        return self._negotiation

    def number(self, world_rank: int) -> int:
        """Return the number that a rank of the world has in the set.

        Raises: HorovodArgumentError.
        """
        self._require_added()
        if world_rank not in (self.ranks or ()):
            raise HorovodArgumentError(
                f"root_rank is {world_rank!r}; expected one of the ranks {self.ranks}"
            )
        return (self.ranks or []).index(world_rank)

    def _begin(self, world: Communicator) -> None:
        """Add the set under the next ID (0: the global set), and on its members start negotiating.

        Raises: HorovodArgumentError (ranks that `world` does not have).
        """
        if self.ranks is None:
            self.ranks = list(range(world.size))
        if not self.ranks or not all(0 <= member < world.size for member in self.ranks):
            raise HorovodArgumentError(
                f"a process set expected ranks from 0 to {world.size - 1}, got {self.ranks}"
            )
        self.process_set_id = set_id = max(_sets, default=-1) + 1
        if world.rank in self.ranks:
            self._negotiation = Negotiation(world.group(self.ranks, set_id) if set_id else world)
            stalls.watch(self._negotiation)
        _sets[set_id] = self

    def _end(self) -> None:
        self.process_set_id = None
        self._negotiation = None

    def _require_added(self) -> None:
        if self.process_set_id is not None:
            return
        if self is global_process_set:
            raise NotInitialized("call hvd.init() first")
        raise NotInitialized(f"{self} is not added: add_process_set")


global_process_set = ProcessSet()
"""All ranks."""

_sets: dict[int, ProcessSet] = {}


def init(comm: Any = None, process_sets: Sequence[ProcessSet] | str | None = None) -> None:
    """Start MPI if it is not running.

    Collective. HOROVOD_TIMELINE names a file for `start_timeline`.

    Args:
        comm: the ranks to use, as numbers or as an mpi4py communicator; only these ranks call
            `init`. Default: all.
        process_sets: sets to add. "dynamic" is accepted too: sets can always be added later.
    Raises: ValueError (this rank is not in `comm`); LaunchError, as `hpcai.init`; UsageError (the
        timeline cannot be written).
    """
    if not is_initialized():
        signal_handlers.install()
        world = _select_world(comm)
        world.on_root(_start_timeline_from_environment)
        global_process_set.ranks = None
        global_process_set._begin(world)
    if process_sets and not isinstance(process_sets, str):
        for process_set in process_sets:
            add_process_set(process_set)


def _select_world(comm: Any) -> Communicator:
    """Return the communicator of the ranks that `comm` selects."""
    if hasattr(comm, "Get_size") and (comm.Get_size() < job.position().size or job.is_part()):
        # other ranks may never call hpcai
        return job.default(comm)
    world = job.default()
    if hasattr(comm, "allgather"):
        ranks = comm.allgather(world.rank)
    else:
        ranks = list(comm or range(world.size))
    return world if ranks == list(range(world.size)) else world.group(ranks)


def _start_timeline_from_environment() -> None:
    path = os.environ.get("HOROVOD_TIMELINE")
    if path and path != "DYNAMIC":
        marks_cycles = os.environ.get("HOROVOD_TIMELINE_MARK_CYCLES", "0") not in ("", "0")
        timeline.begin(path, marks_cycles)


def start_timeline(file_path: str, mark_cycles: bool = False) -> None:
    """Make rank 0 write a trace of all calls to a file, for chrome://tracing.

    On other ranks, do nothing.

    Args:
        file_path: the file, which is overwritten.
        mark_cycles: whether meetings of the ranks are events too.
    Raises: UsageError (the file cannot be written).
    """
    if rank() == 0:
        timeline.begin(file_path, mark_cycles)


def stop_timeline() -> None:
    """End the trace and complete its file. `shutdown` and the end of the program do the same."""
    _world()  # raises NotInitialized before `init`
    timeline.end()


def shutdown() -> None:
    """Discard pending calls and process sets. `init` may be called again."""
    for process_set in _sets.values():
        process_set._end()
    _sets.clear()
    timeline.end()


def is_initialized() -> bool:
    """Return whether `init` was called."""
    return global_process_set.process_set_id is not None


def add_process_set(process_set: ProcessSet | Sequence[int]) -> ProcessSet:
    """Add a process set. Collective over all ranks.

    Raises: HorovodArgumentError (the set exists).
    """
    added = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    world = _world()
    if added.mpi_comm is not None:
        return _add_communicators(added, world)
    problem = same_values.difference(world, {"the ranks of add_process_set": added.ranks})
    if problem:
        raise HorovodArgumentError(problem)
    if any(existing.ranks == added.ranks for existing in _sets.values()):
        raise HorovodArgumentError(
            "add_process_set expected new ranks, got those of an existing set: "
            f"{short_repr(added.ranks)}"
        )
    added._begin(world)
    return added


def _add_communicators(local: ProcessSet, world: Communicator) -> ProcessSet:
    """Add a set for each distinct communicator of the ranks; `local` becomes this rank's set.

    A rank with MPI.COMM_NULL gets the first of these sets, to which it does not belong.
    Raises: HorovodArgumentError.
    """
    local_ranks = sorted(local.mpi_comm.allgather(world.rank)) if local.mpi_comm else []
    all_ranks = sorted(filter(None, votes.distinct(world, tuple(local_ranks))))
    if not all_ranks:
        raise HorovodArgumentError(
            "a process set expected a communicator on at least one rank, got MPI.COMM_NULL on all"
        )
    local.ranks = local_ranks or list(all_ranks[0])
    for ranks in map(list, all_ranks):
        existing = next(
            (process_set for process_set in _sets.values() if process_set.ranks == ranks), None
        )
        if existing is None:
            added = local if ranks == local.ranks else ProcessSet(ranks)
            added._begin(world)
        elif ranks == local.ranks:  # as for MPI.COMM_WORLD
            local.process_set_id = existing.process_set_id
            local._negotiation = existing._negotiation
    return local


def _of(ranks: list[int] | None) -> ProcessSet:
    """Return the set with these ranks, or a new one that is not added. Pickles name `_of`."""
    for set_id, existing in _sets.items():
        if set_id and existing.ranks == ranks:
            return existing
    return ProcessSet(ranks)


def remove_process_set(process_set: ProcessSet) -> bool:
    """Remove a process set, and return whether it was added before. Collective over all ranks."""
    set_id = process_set.process_set_id
    if not set_id or _sets.get(set_id) is not process_set:
        return False
    _world().barrier()
    _sets.pop(set_id)
    process_set._end()
    return True


def size() -> int:
    """Return the number of ranks."""
    return _world().size


def rank() -> int:
    """Return this rank's number."""
    return _world().rank


def local_size() -> int:
    """Return the number of ranks on this node."""
    layout = _world().layout
    return len(layout.nodes[layout.node_of(rank())])


def local_rank() -> int:
    """Return this rank's number on its node."""
    _, local = _world().layout.locate(rank())
    return local


def cross_size() -> int:
    """Return the number of nodes that have a rank with this rank's `local_rank`."""
    return len(_cross_ranks())


def cross_rank() -> int:
    """Return this node's index among the nodes that `cross_size` counts."""
    return _cross_ranks().index(rank())


def is_homogeneous() -> bool:
    """Return whether all nodes have the same number of ranks."""
    layout = _world().layout
    return layout.smallest == layout.largest


def _world() -> Communicator:
    return global_process_set.negotiation.group.comm


def _cross_ranks() -> list[int]:
    """Return the ranks that have the same `local_rank` as this rank."""
    local = local_rank()
    return [ranks[local] for ranks in _world().layout.nodes if len(ranks) > local]

"""The exceptions of hpcai. A message says what was expected, what was given, and what to do.

The errors of communication are also RuntimeErrors, as in mpi4py and torch.distributed.
"""

from __future__ import annotations

from typing import Any


class HpcaiError(Exception):
    """The base of all errors of hpcai.

    `exit_code` is the exit code of a program that ends with the error. `everywhere` is True if all
    ranks raise the error, so that they can end together.
    """

    exit_code = 1
    everywhere = False


class UsageError(HpcaiError):
    """An option, argument or call that is invalid, or incompatible with others."""

    exit_code = 2


class AccessDenied(HpcaiError):
    """A policy does not allow this user the action.

    The exit code is that of sysexits.h for "permission denied".
    """

    exit_code = 77


class DataError(HpcaiError):
    """Data is missing, damaged, or not in the stated format."""


class CheckpointError(HpcaiError):
    """A checkpoint is absent, damaged, or belongs to another model."""


class LaunchError(HpcaiError, RuntimeError):
    """MPI or new ranks cannot start, e.g. if the library is absent or not the launcher's."""


class FolderTaken(HpcaiError):
    """Another run writes into the folder.

    The exit code is that of sysexits.h for "try again later".
    """

    exit_code = 75


class RankMismatch(HpcaiError, RuntimeError):
    """Ranks called different collectives, or one with different shapes, dtypes or operations."""


class RankFailed(HpcaiError, RuntimeError):
    """Another rank ended while this one waited for it."""


class RanksLost(HpcaiError):
    """Failed ranks had the only copies of some state, so the run must resume from a checkpoint."""

    exit_code = 85


class SilentCorruption(HpcaiError):
    """A rank computed, stored or sent wrong bits.

    `ranks` and `hosts` are at fault; unless `certain`, only some of them.
    """

    exit_code = 85

    def __init__(
        self,
        message: str,
        ranks: tuple[int, ...] = (),
        hosts: tuple[str, ...] = (),
        certain: bool = False,
    ):
        super().__init__(message)
        self.ranks = ranks
        self.hosts = hosts
        self.certain = certain


class StallError(HpcaiError, RuntimeError):
    """Another rank did not enter a collective, or send or receive a message, in time."""


class IntegrityError(HpcaiError, RuntimeError):
    """A message of an encrypted job was changed, truncated, replayed or reordered in transit."""


class Preempted(HpcaiError):
    """A run stopped early on request, after writing everything.

    `exit_code` says whether to restart it.
    """

    run_size = 0
    """The number of the run's ranks, which all raise the error; 0 if it is not known."""
    run_rank = 0

    def __init__(self, message: str, exit_code: int):
        super().__init__(message)
        self.exit_code = exit_code

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (str(self), self.exit_code)


class NonFiniteError(HpcaiError):
    """A loss, gradient or parameter became NaN or infinite."""

"""The checkpoints that a run reads: the one that it resumes, --weights and --teacher."""

from __future__ import annotations

import dataclasses
import functools
from typing import Any

from hpcai.checkpoint import finding, naming
from hpcai.checkpoint.format import CheckpointReader, UnreadableCheckpoint
from hpcai.common import cells
from hpcai.errors import CheckpointError
from hpcai.run.folder import RunFolder


def _with_cells(meta: dict[str, Any]) -> dict[str, Any]:
    """Read the encoding's arrays, since the checkpoint may be removed while the run lasts."""
    cells.arrays(meta.get("encoding"))
    return meta


@dataclasses.dataclass(frozen=True)
class Origins:
    """The places of these checkpoints.

    The resumed one is opened once, on the rank that asks for it.
    """

    folder: RunFolder
    weights: str | None = None
    teacher: str | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return Origins, (self.folder, self.weights, self.teacher)

    @functools.cached_property
    def resumed(self) -> CheckpointReader | None:
        """The checkpoint that the run resumes; None if there is none that it could resume.

        Raises: CheckpointError, OSError.
        """
        reader = self.folder.newest()
        return reader if reader is not None and reader.kind == "training" else None

    @property
    def resumed_path(self) -> str:
        """The path of `resumed`; empty if there is none."""
        return "" if self.resumed is None else self.resumed.path

    @property
    def resumed_meta(self) -> dict[str, Any]:
        """The metadata of `resumed`; empty if there is none."""
        return {} if self.resumed is None else self.resumed.meta

    def readable_resumed_meta(self) -> dict[str, Any]:
        """Return `resumed_meta`; empty after an error, which loading the checkpoint reports.

        Raises: UnreadableCheckpoint. That error may pass before the loading, and the run would
            then continue with the defaults and the preprocessing of a fresh one.
        """
        try:
            return _with_cells(self.resumed_meta)
        except UnreadableCheckpoint:
            raise
        except (CheckpointError, OSError):
            return {}

    def readable_parent_meta(self) -> dict[str, Any]:
        """Return the metadata of --weights, else of --teacher; empty without, or after an error."""
        parent = self.weights or self.teacher
        if not parent:
            return {}
        try:
            return _with_cells(finding.newest(parent).meta)
        except (CheckpointError, OSError):
            return {}

    def has_checkpoints(self) -> bool:
        """Return whether --resume names any checkpoint, even a broken one."""
        if self.folder.resume == "never":
            return False
        try:
            store, name = self.folder.resumed()
            return bool(name or store.names())
        except (CheckpointError, OSError):
            return True  # opening the run reports the error

    def refresh(self) -> None:
        """Forget `resumed` unless it is still the newest.

        Another job may have written one while this one waited for the lock.
        """
        reader = vars(self).get("resumed")  # the cached value, if it has been opened
        if reader is not None:
            store, name = self.folder.resumed()
            # `name` is set if --resume names one particular checkpoint.
            if name or store.names()[-1:] == [naming.name_of(reader.step)]:
                return
        vars(self).pop("resumed", None)  # the cached property opens it again at the next access

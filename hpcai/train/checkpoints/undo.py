"""Restore a run's folders if a fresh run is refused after it has begun to write.

Some refusals need the first step, such as those for too little memory or for a broken sample. By
then the files of an earlier run were moved aside, and the corrected command would no longer find
its --weights among them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

from hpcai.checkpoint import naming
from hpcai.common import log
from hpcai.errors import CheckpointError, DataError, RankFailed, UsageError
from hpcai.run.folder import LATER_METRICS
from hpcai.train.checkpoints import resume
from hpcai.train.reporting import outputs
from hpcai.train.settings import TrainingSettings

REFUSALS = (UsageError, DataError, CheckpointError)


class FolderUndo:
    """Undoes the changes of a fresh run to its folders, on the rank that has called `record`."""

    def __init__(self, settings: TrainingSettings):
        self._settings = settings
        self._folders = settings.origins.folder.local_folders()
        self._existed: set[Path] = set()
        self._previous_folders: dict[Path, Path] = {}
        self._metrics: bytes | None = None

    def record(self) -> None:
        """Note what the folders hold.

        Call it on rank 0, which holds their locks, before the run writes.
        Raises: OSError.
        """
        self._existed = {path for path in self._outputs() if path.exists()}
        for folder in self._folders:
            names = [path.name for path in _children(folder)]
            self._previous_folders[folder] = folder / naming.next_previous(names)
        metrics = outputs.metrics_path(self._settings)
        if self._settings.metrics_file and metrics.is_file():
            # it is not moved aside, and a fresh run empties it
            self._metrics = metrics.read_bytes()

    @contextlib.contextmanager
    def on_refusal(self, has_begun: Callable[[], bool]) -> Iterator[None]:
        """Restore the folders if the body is refused before the run has begun. Not collective.

        Rank 0 gets RankFailed if another rank is refused first. The failure's logs then stay,
        unless they displace a run.
        """
        try:
            yield
        except (*REFUSALS, RankFailed) as refusal:
            try:
                has_moved = any(previous.exists() for previous in self._previous_folders.values())
                is_refused_here = isinstance(refusal, REFUSALS)
                if self._previous_folders and not has_begun() and (has_moved or is_refused_here):
                    self._restore()
            except OSError as error:
                log.warn(
                    f"the run did not start, and its directory could not be restored: {error}. An "
                    "earlier run's files may still be in the newest previous-N directories under "
                    f"{' and '.join(map(str, self._folders))}. Move them back before you resume "
                    "that run."
                )
            raise

    def _restore(self) -> None:
        """Delete the files that the run has created, and move the earlier run's files back.

        Raises: OSError.
        """
        moves: list[tuple[Path, Path]] = []
        for folder, previous in self._previous_folders.items():
            moves += _moves_back(previous, folder)
        replaced = {target for _, target in moves}
        for path in self._outputs():
            if path.is_file() and (path in replaced or path not in self._existed):
                path.unlink()
        for source, target in moves:
            source.rename(target)
        if self._metrics is not None:
            outputs.metrics_path(self._settings).write_bytes(self._metrics)
        for previous in self._previous_folders.values():
            if previous.exists():
                for folder in (*_children(previous), previous):
                    folder.rmdir()
        tensorboard = outputs.tensorboard_folder(self._settings)
        if tensorboard.exists() and tensorboard not in self._existed:
            tensorboard.rmdir()
        if moves:
            log.notice(
                "the run made no step, so the files of the earlier run are back in "
                f"{self._folders[0]}, and nothing is lost. Fix the error and start again."
            )

    def _outputs(self) -> list[Path]:
        """List the paths that a run may write before its first step ends."""
        # The metrics that a resume has cut off are those of the earlier run, so they stay.
        names = [name for name in resume.WRITTEN if name != LATER_METRICS]
        named = [folder / name for folder in self._folders for name in names]
        return [
            *named,
            *(path for _, path in outputs.files(self._settings)),
            *_children(outputs.tensorboard_folder(self._settings)),
        ]


def _children(folder: Path) -> list[Path]:
    return sorted(folder.iterdir()) if folder.is_dir() else []


def _moves_back(previous: Path, folder: Path) -> Iterator[tuple[Path, Path]]:
    """Yield the renames that undo a move into `previous`.

    A folder that has stayed, for its lock, gets its contents back.
    """
    for source in _children(previous):
        target = folder / source.name
        if source.is_dir() and target.is_dir():
            yield from ((child, target / child.name) for child in _children(source))
        else:
            yield source, target

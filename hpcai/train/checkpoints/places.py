"""Where a run keeps its checkpoints, and which checkpoint --resume names."""

from __future__ import annotations

from pathlib import Path

from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.storage import Store
from hpcai.run.folder import RunFolder
from hpcai.train.options.options import Options


def folder_of(options: Options) -> RunFolder:
    """Return the places of the run."""
    return RunFolder(Path(options.run_dir or "runs"), options.checkpoint_dir, options.resume)


def open_store(options: Options) -> Store:
    """Return the store of the run's checkpoints. Raises: CheckpointError for a URL that cannot be used."""
    return folder_of(options).open_store()


def require_checkpoint(options: Options) -> None:
    """Raise CheckpointError if --resume names no checkpoint."""
    folder_of(options).require_checkpoint()


def resumed_checkpoint(options: Options) -> CheckpointReader | None:
    """Open the checkpoint that the run resumes, on one rank; None if there is none, or none that the run could resume."""
    reader = folder_of(options).newest()
    return reader if reader is not None and reader.kind == "training" else None

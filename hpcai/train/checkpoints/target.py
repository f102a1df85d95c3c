"""Where a run keeps its checkpoints, and which checkpoint --resume names."""

from __future__ import annotations

from pathlib import Path

from hpcai.checkpoint import finding, storage
from hpcai.checkpoint.format import BrokenCheckpoint, CheckpointReader
from hpcai.checkpoint.storage import Store
from hpcai.train.options.options import Options


def location(options: Options) -> str | Path:
    """Return the folder or URL of the run's checkpoints."""
    return options.checkpoint_dir or Path(options.run_dir or "runs") / "checkpoints"


def open_store(options: Options) -> Store:
    """Return the store of the run's checkpoints. Raises: CheckpointError for a URL that cannot be used."""
    return storage.open_store(location(options))


def resolve(options: Options) -> tuple[Store, str]:
    """Return the store that --resume names, and the name of the checkpoint in it; "" means any checkpoint."""
    return (open_store(options), "") if options.resume in ("auto", "never") else finding.resolve(options.resume)


def newest(options: Options) -> CheckpointReader | None:
    """Open the checkpoint that the run resumes, on one rank; None if there is none, or none that the run could resume."""
    if options.resume == "never":
        return None
    try:
        reader = finding.search(*resolve(options), lambda reader: reader, warns=False)
    except BrokenCheckpoint:  # which is reported when the run reads its state
        return None
    return reader if reader is not None and reader.kind == "training" else None

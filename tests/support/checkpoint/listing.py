"""The checkpoints in a local folder."""

from pathlib import Path

from hpcai.checkpoint.local import LocalStore


def list_checkpoints(folder: Path) -> list[Path]:
    """Return the paths of the checkpoints in a folder, oldest first."""
    return [folder / name for name in LocalStore(folder).names()]


def newest_checkpoint(run_dir: Path) -> Path | None:
    """Return the newest checkpoint of a run's folder; None if there is none."""
    checkpoints = list_checkpoints(run_dir / "checkpoints")
    return checkpoints[-1] if checkpoints else None

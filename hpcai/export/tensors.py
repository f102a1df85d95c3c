"""Writes tensor files: safetensors, and PyTorch's state dicts."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.core.xp import Array
from hpcai.errors import HpcaiError, UsageError


def import_optional(package: str) -> Any:
    """Import a package that only some formats need. Raises: UsageError if it is missing."""
    try:
        return import_module(package)
    except ImportError:
        name = package.partition(".")[0]
        raise UsageError(f"this format needs the package {name}: pip install {name}") from None


def write_tensors(
    tensors: dict[str, Array], path: Path, metadata: dict[str, str] | None = None
) -> None:
    """Write a safetensors file that transformers can load too."""
    # This raises OSError if the file cannot be written; the package would raise its own error.
    path.touch()
    mode = path.stat().st_mode
    package = import_optional("safetensors")
    arrays = {key: np.asarray(x, order="C") for key, x in tensors.items()}
    metadata = {"format": "pt"} | (metadata or {})
    try:
        import_optional("safetensors.numpy").save_file(arrays, path, metadata)
    except package.SafetensorError as error:
        raise HpcaiError(f"{path} cannot be written: {error}") from None
    path.chmod(mode)  # the package makes the file readable only by its owner


def write_state_dict(tensors: dict[str, Array], path: Path) -> None:
    """Write a state dict with torch.save."""
    torch = import_optional("torch")
    try:
        with path.open("wb") as file:  # given a path, torch refuses a hidden name without a suffix
            torch.save({key: torch.from_numpy(np.array(x)) for key, x in tensors.items()}, file)
    except RuntimeError as error:  # as on a full disk
        raise HpcaiError(f"{path} cannot be written: {str(error).splitlines()[0]}") from None

"""Writes tensor files: safetensors, and PyTorch's state dicts."""

from __future__ import annotations

import json
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.common.xp import Array
from hpcai.errors import HpcaiError, UsageError

DTYPE_NAMES = {
    "bool": "BOOL",
    "bfloat16": "BF16",
    "complex64": "C64",
    **{f"float{bits}": f"F{bits}" for bits in (16, 32, 64)},
    **{f"int{bits}": f"I{bits}" for bits in (8, 16, 32, 64)},
    **{f"uint{bits}": f"U{bits}" for bits in (8, 16, 32, 64)},
}
"""numpy's dtypes, as safetensors names them."""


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
    """Write a safetensors file that transformers can load too, one tensor after the other.

    The package safetensors would need all of them in memory. Raises: OSError.
    """
    # Wide dtypes come first, which aligns all tensors.
    names = sorted(tensors, key=lambda name: (-tensors[name].dtype.itemsize, name))
    header: dict[str, Any] = {"__metadata__": {"format": "pt"} | (metadata or {})}
    end = 0
    for name in names:
        x = tensors[name]
        if x.dtype.name not in DTYPE_NAMES:
            raise HpcaiError(f"{path} cannot be written: safetensors has no {x.dtype}, as {name}")
        offsets = [end, end + x.nbytes]
        header[name] = {
            "dtype": DTYPE_NAMES[x.dtype.name],
            "shape": x.shape,
            "data_offsets": offsets,
        }
        end += x.nbytes
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    with path.open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for name in names:
            file.write(np.ascontiguousarray(tensors[name]).reshape(-1).view(np.uint8).data)


def write_state_dict(tensors: dict[str, Array], path: Path) -> None:
    """Write a state dict with torch.save."""
    torch = import_optional("torch")
    try:
        with path.open("wb") as file:  # given a path, torch refuses a hidden name without a suffix
            torch.save({key: torch.from_numpy(np.array(x)) for key, x in tensors.items()}, file)
    except RuntimeError as error:  # as on a full disk
        raise HpcaiError(f"{path} cannot be written: {str(error).splitlines()[0]}") from None

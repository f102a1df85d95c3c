"""Numerical operations.

Each has a short reference in numpy (reference/) and a fast implementation for CPUs.

Operations of collectives and codecs are C++ (native.py, blocks.py, integers.py). The operations
that dominate a transformer's time are C++ (attention.py, rows.py, packed.py, generation.py) or BLAS
(products.py), and so are convolutions (images.py) and steps on sparse samples (sparse.py). The
other operations of `nn` and `optim` are loops (fused.py, sequence.py, gated.py) that run in C++ for
f32 and in Numba for f64 (jit.py), or numpy where that is as fast (products.py). On a GPU an
operation runs its CUDA kernel if it has one (gpu/), else its reference.

To add an operation, write its reference, and in one of `_MODULES` a function `NAME_into` that
declares its arguments with `signature.takes`. `ops.NAME_into` finds that function at its first use.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from typing import Any

_MODULES = (
    "native",
    "products",
    "fused",
    "rows",
    "images",
    "sequence",
    "blocks",
    "packed",
    "generation",
    "sparse",
    "attention",
    "gated",
)
"""Searched in this order, which begins with what every model needs."""

_OTHER_NAMES = {
    "is_native": "native",
    "lanes": "native",
    "remedy": "native",
    "select_above": "blocks",
    "block_count": "blocks",
    "BLOCK": "blocks",
    "packed_int8": "packed",
    "packed_int4": "packed",
    "sum_of_squares": "fused",
    "cross_entropy_totals": "rows",
}
"""The exported names that the search does not find, each with its module."""


def _operations() -> Iterator[tuple[str, Any]]:
    """Yield the name and function of each operation, and import the modules on the way."""
    for module_name in _MODULES:
        module = importlib.import_module(f"{__name__}.{module_name}")
        for name, function in list(vars(module).items()):
            if name.endswith("_into") and hasattr(function, "rules"):
                yield name, function


def __getattr__(name: str) -> Any:
    """Import an operation's module at the first use of `ops.NAME`, and return the operation."""
    attribute = None
    if name == "__all__":
        attribute = [*dict(_operations()), *_OTHER_NAMES]
    elif name in _OTHER_NAMES:
        attribute = getattr(importlib.import_module(f"{__name__}.{_OTHER_NAMES[name]}"), name)
    elif name.endswith("_into"):
        matches = (function for candidate, function in _operations() if candidate == name)
        attribute = next(matches, None)
    if attribute is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = attribute  # later uses find it without this function
    return attribute

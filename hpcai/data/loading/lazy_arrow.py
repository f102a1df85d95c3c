"""pyarrow's names, imported at their first use.

Arrays and tokens need none, and the import opens hundreds of files.
"""

from __future__ import annotations

import sys
from typing import Any


def load() -> Any:
    """Import pyarrow now, so that no thread that reads ahead has to, and return it."""
    import pyarrow
    import pyarrow.compute
    import pyarrow.json
    import pyarrow.parquet

    return pyarrow


def release_unused() -> None:
    """Give the memory that Arrow has freed back to the system."""
    if "pyarrow" in sys.modules:
        load().default_memory_pool().release_unused()


def __getattr__(name: str) -> Any:
    if name.startswith("_"):
        raise AttributeError(name)
    globals()[name] = getattr(load(), name)
    return globals()[name]

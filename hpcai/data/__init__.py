"""Data: the sources of samples, and which samples each rank sees at each step."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from hpcai import released
from hpcai.data import transforms
from hpcai.data.arrays import from_arrays, from_samples
from hpcai.data.dataset import Dataset, Samples

__all__ = ["Dataset", "Loader", "Samples", "from_arrays", "from_samples", "loader", "transforms"]

if TYPE_CHECKING:
    from hpcai.data.loading.loader import Loader, loader
else:

    def __getattr__(name: str) -> Any:
        if name not in ("Loader", "loader"):
            return released.old_attribute(__name__, name)
        from hpcai.data.loading import loader  # here, since most programs need none of its modules

        return getattr(loader, name)

"""hpcai's loader as an IterableDataset of tensors."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch.utils import data as torch_data

from hpcai.data.loading.loader import Loader
from hpcai.errors import UsageError


class LoaderDataset(torch_data.IterableDataset):
    """A loader as an IterableDataset.

    Each item is this rank's share of a batch: a dict of tensors, and of lists for other cells.

    Give a DataLoader batch_size=None and no workers, since the loader has its own threads.
    """

    def __init__(self, loader: Loader):
        if not isinstance(loader, Loader):
            raise UsageError(
                f"expected the result of hpcai.data.loader, got {type(loader).__name__}"
            )
        self.loader = loader

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[dict[str, Any]]:
        """Iterate over the loader's batches, as tensors. Raises: UsageError in a worker."""
        if torch_data.get_worker_info() is not None:
            raise UsageError(
                "expected num_workers=0, since each worker would repeat the samples; give the "
                "loader workers=N"
            )
        return (
            {name: _as_tensors(values) for name, values in batch.items()} for batch in self.loader
        )

    def __getstate__(self) -> Any:
        raise UsageError(
            "a loader cannot go to another process; expected num_workers=0, and state_dict() for "
            "checkpoints"
        )

    def set_epoch(self, epoch: int) -> None:
        """See `Loader.set_epoch`."""
        self.loader.set_epoch(epoch)

    def state_dict(self) -> dict[str, Any]:
        """See `Loader.state`."""
        return dict(self.loader.state())

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """See `Loader.from_state`."""
        self.loader.from_state(state)


def _as_tensors(values: Any) -> Any:
    """Return a column or a cell with tensors for its arrays of numbers, without a copy."""
    if not isinstance(values, np.ndarray) or values.dtype.kind not in "buifcO":
        return values
    if values.dtype == object:
        return [_as_tensors(cell) for cell in values]
    return torch.from_numpy(np.require(values, requirements=["C", "W"]))

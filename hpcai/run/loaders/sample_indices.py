"""Observes the indices that PyTorch's DataLoaders draw while a feed fetches a batch.

Random transforms make a replay's batches differ although it has the same samples. The indices tell
that from another shuffle, also within a wrapper. Running a sampler once more would not do, since it
may have a state, and a wrapper may set its epoch only within the pass.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any

from hpcai.common import patches
from hpcai.run.loaders import batch_contents
from hpcai.run.tracked import arrays

MAX_ROUNDS = 16
"""A wrapper may start a short DataLoader thousands of times in one pass."""

_fetching = threading.local()  # ranks may be threads


class SampleIndices:
    """A context in which the first indices of each iteration over a DataLoader are noted.

    Attributes:
        digests: one for each iteration; "" if its dataset is a stream, which has no indices.
    """

    def __init__(self) -> None:
        self.digests: list[str] = []
        self.iterators: weakref.WeakSet[Any] = weakref.WeakSet()
        if "torch.utils.data" in sys.modules:
            patches.apply("indices of DataLoaders", _next_index=_observed)

    def __enter__(self) -> None:
        _fetching.indices = self

    def __exit__(self, *error: Any) -> None:
        _fetching.indices = None


def _observed(next_index: Callable[[Any], Any]) -> Callable[[Any], Any]:
    def _next_index(iterator: Any) -> Any:
        index = next_index(iterator)
        noted = getattr(_fetching, "indices", None)
        if noted and iterator not in noted.iterators and len(noted.digests) < MAX_ROUNDS:
            noted.iterators.add(iterator)
            dataset = type(iterator._dataset)
            is_stream = arrays.is_subclass(dataset, "torch.utils.data", "IterableDataset")
            noted.digests.append("" if is_stream else batch_contents.digest_of(index))
        return index

    return _next_index

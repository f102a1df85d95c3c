"""Names that released.txt promises, and that hpcai itself does not use."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np

from hpcai.core.xp import Array, copy_into, namespace, to_host, to_library

MAX_PAUSE_S = 0.01
"""The longest time that a wait on hpcai's own connections goes without MPI progress."""


def through_host(
    arrays: Iterable[Array], run: Callable[..., Iterator[Array]], own: Callable[[Array], Array] | None = None
) -> Iterator[Array]:
    """Call `run`, a collective on several arrays in turn, with host copies of GPU arrays, and copy its results back.

    own: the function that `run` applies to each received array (see Communicator.exchange_each). It gets an array of the same
    library as the sent array.
    """
    taken, libraries = deque[Array](), deque[Any]()

    def on_host() -> Iterator[Array]:
        for x in arrays:
            taken.append(x)
            libraries.append(namespace(x))
            yield to_host(x)

    def run_own(received: Array) -> Array:
        assert own is not None
        return to_host(own(to_library(received, libraries.popleft())))

    for gathered in run(on_host()) if own is None else run(on_host(), run_own):
        yield _copy_back(taken.popleft(), gathered)


def _copy_back(x: Array, gathered: Array) -> Array:
    """Return the GPU array `x`, filled with the gathered values; for a host array return `gathered` itself."""
    if namespace(x) is np:
        return gathered
    copy_into(x, gathered)
    return x

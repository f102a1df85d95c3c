"""Lets the collectives of `fully_shard` (FSDP2) travel beside the computation, between nodes.

    forward:   gather block i+1 | compute block i
    backward:  gather block i-1 | compute block i | reduce block i+1

FSDP2 overlaps by streams, which do nothing on CPUs. Its hooks for custom collectives are used here.

overlap.py     gives a model the hooks, in its first forward pass
gathers.py     asynchronous all-gathers, and the prefetch in a forward pass
reductions.py  asynchronous reductions of gradients
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from typing import Any

from hpcai.core import patches
from hpcai.core.importing import after_import

FSDP = "torch.distributed.fsdp"


def install() -> None:
    """Adapt FSDP2 as soon as the program has imported it, which takes a second."""
    if os.environ.get("HPCAI_FSDP_OVERLAP") == "0":  # the start of MPI refuses invalid values
        return
    if hasattr(sys.modules.get(FSDP), "FSDPModule"):
        _patch()
    else:
        after_import(FSDP, _patch)


def _patch() -> None:
    if patches.exists(f"{FSDP}:FSDPModule.set_custom_all_gather"):
        patches.apply("overlap of FSDP2", _init_shared_state=_with_overlap)


def _with_overlap(initialize: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(initialize)
    def initialize_with_overlap(root_state: Any) -> None:
        from hpcai.torch.sharded import overlap

        initialize(root_state)
        overlap.add_hooks(root_state)

    return initialize_with_overlap

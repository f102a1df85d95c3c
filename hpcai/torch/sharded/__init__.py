"""Lets the collectives of `fully_shard` (FSDP2) travel beside the computation, between nodes.

    backward:  gather block i-1 | compute block i | reduce block i+1
    forward:   gather block i+1 | compute block i      only if the program asks

A *block* is what one call of `fully_shard` has sharded. FSDP2 overlaps by streams, which do nothing
on CPUs. Here a process group's queue takes their place.

gathers.py     asynchronous all-gathers, and the prefetch of `--fsdp-prefetch`
reductions.py  reductions of gradients that end while the next block computes
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable

from hpcai.common import patches
from hpcai.common.importing import after_import
from hpcai.torch.sharded import gathers, reductions

FSDP = "torch.distributed.fsdp"


def install() -> None:
    """Let FSDP2's gathers and reductions overlap."""
    _patch_fsdp2(_overlap)


def install_prefetch() -> None:
    """Let each block of a forward pass start the gather of the next block."""
    _patch_fsdp2(_prefetch)


def _patch_fsdp2(patch: Callable[[], None]) -> None:
    """Patch FSDP2 as soon as the program has imported it, which takes a second."""

    def patch_if_new_enough() -> None:
        if patches.exists(f"{FSDP}:FSDPModule.set_custom_all_gather"):
            patch()

    if os.environ.get("HPCAI_FSDP_OVERLAP") == "0":  # the start of MPI refuses invalid values
        return
    if hasattr(sys.modules.get(FSDP), "FSDPModule"):
        patch_if_new_enough()
    else:
        after_import(FSDP, patch_if_new_enough)


def _overlap() -> None:
    patches.apply(
        "overlap of FSDP2",
        foreach_all_gather=gathers.asynchronous,
        foreach_reduce=reductions.deferring,
    )


def _prefetch() -> None:
    patches.apply(
        "prefetch of FSDP2",
        _pre_forward=gathers.with_prefetch,
        _post_forward=gathers.dropping_prefetches,
        unshard=gathers.handing_over,
    )

"""Choose the size of gradient buckets, and whether to overlap their all-reduce with backward.

Between nodes both follow from the layout and the tuned constants, never from a timing in the run.
The size decides how sums are rounded, so checkpoints record it. Overlap changes no bit.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from hpcai.comm import Communicator, NodeLayout, votes
from hpcai.comm.launch import placement
from hpcai.common import arena

if TYPE_CHECKING:
    from hpcai.comm import Constants

BUCKET_BYTES = arena.BUCKET_BYTES
"""The size of buckets that are all reduced after backward, and the largest size that is chosen."""

OVERLAPPED_BUCKET_BYTES = 1 << 20
"""The size of overlapped buckets on one node of CPUs, and the smallest size that is chosen."""


def size_between_nodes(layout: NodeLayout, constants: Constants) -> int:
    """Return the bytes of the smallest bucket whose transfer outweighs its latency.

    The smaller the buckets, the earlier the first is sent. The size is a power of two, so that
    tuning again seldom changes it.

    >>> from hpcai.comm import Constants
    >>> fabric = Constants(message_s=2e-6, network_byte_s=5e-11)
    >>> layouts = [NodeLayout.of_sizes([128] * nodes) for nodes in (2, 100, 1000)]
    >>> [size_between_nodes(layout, fabric) >> 20 for layout in layouts]
    [4, 16, 25]
    """
    from hpcai.comm import efficient_bytes
    from hpcai.reduce import HANDOVER_S

    nbytes = max(efficient_bytes(layout, constants, HANDOVER_S), OVERLAPPED_BUCKET_BYTES)
    if nbytes >= BUCKET_BYTES:
        return BUCKET_BYTES
    return min(1 << round(math.log2(nbytes)), BUCKET_BYTES)


def choose_size(
    comm: Communicator, may_overlap: bool, previous_size: int | None, xp: Any = np
) -> int:
    """Return the bytes of a bucket, if no option sets them. Collective.

    Args:
        may_overlap: whether the options allow overlap with backward.
        previous_size: the size with which this run has trained between nodes so far, if any.
        xp: the gradient's array library.
    """
    if len(comm.layout.nodes) == 1:
        return OVERLAPPED_BUCKET_BYTES if may_overlap and xp is np else BUCKET_BYTES
    from hpcai.comm import device_of

    if not may_overlap:
        return BUCKET_BYTES
    constants = comm.selection().constants if xp is np else device_of(comm, xp).constants
    return previous_size or size_between_nodes(comm.layout, constants)


def overlap_gain_s(
    bucket_bytes: Sequence[int], layout: NodeLayout, constants: Constants, spare_core: bool
) -> float:
    """Return an upper bound of the seconds that overlap saves in a step; negative if it costs.

    The last bucket is full only when backward ends. Without a spare core the thread takes its time
    from backward, so only the time in which it waits for the network is saved.

    Args:
        bucket_bytes: each bucket's size, in the order in which backward fills them.
        spare_core: whether each rank has a core that backward does not need.
    """
    from hpcai.reduce import CORE_BYTE_S, HANDOVER_S, ThreadWork, exposed_s

    overlapped = bucket_bytes[:-1]
    nodes = len(layout.nodes)
    sent_bytes = sum(overlapped) * (2 * (nodes - 1) / nodes)  # that leave a node in an all-reduce
    seconds = sent_bytes * constants.network_byte_s
    busy_s = len(overlapped) * HANDOVER_S
    if not spare_core:
        busy_s += sent_bytes * CORE_BYTE_S / layout.smallest  # the ranks of a node share the work
    return seconds - exposed_s([ThreadWork(seconds, busy_s)], backward_end_s=math.inf)


def overlap_pays(comm: Communicator, bucket_bytes: Sequence[int], on_gpu: bool) -> bool:
    """Return, on all ranks, whether overlap with backward can shorten the step. Collective."""
    spare_core = votes.all_true(comm, on_gpu or placement.has_spare_core())
    return overlap_gain_s(bucket_bytes, comm.layout, comm.selection().constants, spare_core) > 0

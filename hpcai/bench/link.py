"""The link between nodes, measured with MPI's messages: what a forecast needs."""

from __future__ import annotations

from functools import partial

import numpy as np

from hpcai.bench import sizes
from hpcai.bench.results import NodeLink, side_time
from hpcai.bench.setting import BenchSetting
from hpcai.bench.sweep import Contest, LeftOut
from hpcai.bench.timing import Budget, Work

PING_BYTES = 8

FIRST_BYTES = 64 << 10
LAST_BYTES = 64 << 20
"""What a node sends in a turn grows from FIRST_BYTES to this, as long as time and memory allow."""

ARRAYS = 3
"""What a rank sends and receives, and MPI's buffers."""

LATENCY_SHARE = 0.2
"""The share of the time budget that measures the latency."""


def measure(setting: BenchSetting, budget: Budget) -> tuple[NodeLink | None, LeftOut | None]:
    """Return latency and bandwidth, and the first message size that did not fit. Collective."""
    rails = setting.comm.layout.smallest
    pings = setting.sweep(
        partial(_ping_pong, setting),
        [PING_BYTES],
        budget.share(LATENCY_SHARE),
        ARRAYS,
    )
    series = sizes.sizes_ending_at(LAST_BYTES // rails, max(1, FIRST_BYTES // rails), factor=4)
    shifts = setting.sweep(partial(_shift, setting), series, budget, ARRAYS)
    ping = pings.largest()
    shift = shifts.largest()
    if ping is None or shift is None:
        return None, pings.left_out or shifts.left_out
    link = NodeLink(
        latency_s=side_time(ping, "mpi").time_s / 2,  # half of a round trip
        bytes_per_s=rails * shift.nbytes / side_time(shift, "mpi").time_s,
    )
    return link, shifts.left_out


def _ping_pong(setting: BenchSetting, nbytes: int) -> Contest:
    """Return a round trip between the first node and the last, which is probably far from it."""
    comm = setting.comm
    world = setting.mpi.world
    first_rank = comm.layout.nodes[0][0]
    last_rank = comm.layout.nodes[-1][0]
    message = [bytearray(nbytes), setting.mpi.MPI.BYTE]

    def round_trip() -> None:
        if comm.rank == first_rank:
            world.Send(message, last_rank)
            world.Recv(message, last_rank)
        elif comm.rank == last_rank:
            world.Recv(message, first_rank)
            world.Send(message, first_rank)

    return _mpi_only(round_trip)


def _shift(setting: BenchSetting, nbytes: int) -> Contest:
    """Return a step of a ring along every rail: each node sends to the next, with all its ranks."""
    layout = setting.comm.layout
    node, local_rank = layout.locate(setting.comm.rank)
    if local_rank >= layout.smallest:
        return _mpi_only(lambda: None)
    right = layout.nodes[(node + 1) % len(layout.nodes)][local_rank]
    left = layout.nodes[node - 1][local_rank]
    sent = np.ones(nbytes, np.uint8)
    received = np.ones(nbytes, np.uint8)
    sendrecv = setting.mpi.world.Sendrecv
    return _mpi_only(partial(sendrecv, sent, right, 0, received, left))  # 0 is the tag


def _mpi_only(call: Work) -> Contest:
    """Return a contest in which MPI's call is the only side, and no values are checked."""
    return Contest({"mpi": call}, prepare={}, check=dict)

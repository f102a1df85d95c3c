"""Chooses the link of long calls between nodes: MPI, direct TCP connections or a lossless codec.

Every *way* runs the same folds in the same order, so no bit of a result depends on the choice. The
ranks choose at their first long call, after they have compared it, and all get the same answer:

1. On one machine nothing is tried: there MPI has shared memory.
2. A probe times MPI. On a fast link that is all.
3. A trial times MPI with short segments, and the connections (transport/tcp_ring.py), which must be
   faster by a tenth.
4. On a slow link the codec has trials of its own (executors/lossless_choice.py).

The same transfer gives the doctor, the benchmark and the forecast their latency and bandwidth.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from time import perf_counter
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms import opening, ring, table
from hpcai.comm.algorithms.hierarchical import Place
from hpcai.comm.algorithms.schedule import FABRIC, Builder, Call, Pacing, Schedule
from hpcai.comm.base import votes
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.protocols import Transport, is_encrypted
from hpcai.comm.executors import lossless_choice
from hpcai.comm.executors.explain import LOGGER, CommLog
from hpcai.comm.executors.lossless_choice import CodingChoice
from hpcai.comm.executors.native import NativeExecutor
from hpcai.comm.executors.python import LinkKind, PythonExecutor, Routine
from hpcai.comm.launch import host
from hpcai.comm.transport import tcp_ring
from hpcai.comm.transport.shared_memory.node import DONE
from hpcai.common import environment, log
from hpcai.common.integers import ceil_div
from hpcai.errors import RankFailed
from hpcai.ops import native
from hpcai.ops.lossless import CODED_DTYPES

LONG_BYTES = 60 << 10
"""A call is long if its array has more bytes, and does not travel in the opening."""

CODED_KINDS = ("allreduce", "reduce_scatter", "allgather")
"""The collectives that may use the lossless codec."""

CODED_BYTES = 256 << 10
"""The minimum bytes per node of a call that uses the codec."""

ZERO_COPY_BYTES = 4 << 20
"""The bytes per rank from which zero-copy sends outweigh their acknowledgments and barrier.

Nodes of several ranks always copy: then the link stays busy while they work in shared memory.
"""

EAGER_PACING = Pacing(segment_bytes=60 << 10, depth=16)
"""For MPI over TCP, and for the codec's frames.

There a message of 64 KiB or more starts with a handshake, which waits behind queued data.
"""

OPEN_MPI_EAGER_BYTES = 4000
"""In Open MPI's shared memory a longer message starts with a handshake, and takes a system call."""

TLS_PACING = Pacing(segment_bytes=512 << 10, depth=4)
"""Over TLS a message costs more time, and needs no handshake."""

CONNECTIONS_PACING = Pacing(segment_bytes=256 << 10, depth=3)
"""Takes few system calls, keeps a segment in cache for the fold, and delays TCP's ACKs little."""

FAST_BYTES_PER_S = 40e9 / 8
"""If MPI reaches this bandwidth from a node, nothing else is tried."""

SLOW_BYTES_PER_S = 5e9 / 8
"""The codec is tried only below this bandwidth per rail; above it, coding costs more than it saves.
"""

LONG_TRANSFER_BYTES = 1 << 20
"""The bytes that a node sends in a trial's long transfer.

Each rail sends at least SHORT_TRANSFER_BYTES.
"""

SHORT_TRANSFER_BYTES = 128 << 10
"""The bytes that each rail sends in a trial's short transfer.

It shows the cost of MPI's handshakes even where the link limits long transfers.
"""

# How often the long and the short transfer are timed in each way. A warm-up comes first: in it MPI
# may connect, and a traffic shaper lets a burst through.
LONG_REPEATS = 3
SHORT_REPEATS = 7

MEASURED_BYTES = tuple(1 << k for k in range(16, 27, 2))
"""What a node sends in a measurement of the bandwidth grows fourfold, from 64 KiB to 64 MiB."""

PING_BYTES = 16
"""A transfer that measures the latency: two messages of 8 bytes, one after the other."""

PING_LAPS = (1, 8, 64)
"""How often one schedule repeats that transfer. The count grows until it takes PINGS_S seconds."""

PINGS_S = 0.002

MIN_SPEEDUP = 1.1
"""The speedup over MPI that connections need, in long transfers or in the mean of both lengths."""

MIN_LONG_SPEED_RATIO = 0.95
"""Connections are refused if their long transfers reach less than this fraction of MPI's speed."""

TRIAL_DIGEST = 0x7472_6961_6C5F_5F5F
"""Stands for the digest of a call in trials. It is "trial___" in ASCII."""

NAMES = {
    LinkKind.MESSAGES: "messages",
    LinkKind.CONNECTIONS: "the TCP ring",
    LinkKind.ZERO_COPY: "the TCP ring with zero-copy sends",
    LinkKind.CODED: "messages in the lossless codec",
}


class Way(NamedTuple):
    """How the messages of a call travel after its opening.

    Attributes:
        link: the kind of link.
        pacing: None for that of short calls.
        has_fast_path: whether the call may skip Python: its way never changes, and nothing follows
            its schedule.
    """

    link: LinkKind = LinkKind.MESSAGES
    pacing: Pacing | None = None
    has_fast_path: bool = True


class NodeLink(NamedTuple):
    """A node's link, as measured.

    Attributes:
        latency_s: of a short message to the next node.
        bytes_per_s: in one direction, while both are busy and all rails send.
        nbytes: what a node sent in the transfer that showed this bandwidth.
    """

    latency_s: float
    bytes_per_s: float
    nbytes: int


class Timing(NamedTuple):
    """The seconds of a long and of a short transfer in one way."""

    long_s: float
    short_s: float

    def speedup_over(self, other: Timing) -> float:
        """Return the geometric mean of the speedups of the long and the short transfer."""
        return math.sqrt(other.long_s / self.long_s * other.short_s / self.short_s)


class Facts(NamedTuple):
    """What a group of ranks knows before any trial.

    Attributes:
        network: their common network namespace; None if they differ.
        may_connect: whether all of them may open TCP connections.
        lossless: their values of $HPCAI_LOSSLESS.
    """

    network: str | None
    may_connect: bool
    lossless: frozenset[str | None]

    def merged(self, other: Facts) -> Facts:
        """Return the facts of both groups of ranks."""
        return Facts(
            network=self.network if self.network == other.network else None,
            may_connect=self.may_connect and other.may_connect,
            lossless=self.lossless | other.lossless,
        )


def pacing_of(transport: Transport) -> Pacing:
    """Return the pacing for a transport, unless a trial finds a better one."""
    return TLS_PACING if is_encrypted(transport) else FABRIC


def eager_bytes(transport: Transport) -> int:
    """Return the longest message that MPI sends without a handshake; 0 if that is unknown.

    Collective.
    """
    is_one_machine = len(votes.distinct(transport, host.network_id())) == 1
    if is_one_machine and "Open MPI" in transport.describe() and not is_encrypted(transport):
        return OPEN_MPI_EAGER_BYTES
    return 0


def is_long(call: Call, algorithm: str) -> bool:
    """Return whether `Links` chooses the way of this call."""
    return call.array.nbytes > LONG_BYTES and algorithm not in (table.SHORT, "mpi")


class Links:
    """One rank's record of the choice.

    It changes only in calls that the ranks have compared, so it is equal on all.

    Attributes:
        bytes_per_s: the bandwidth of a node in the fastest way; None without a probe.
        message_way: the way of calls that use the transport's messages, with the best pacing.
        connections: the TCP connections; None unless they were chosen.
        coding: None if the codec is neither requested nor worth a trial.
    """

    def __init__(
        self,
        transport: Transport,
        layout: NodeLayout,
        executor: NativeExecutor | PythonExecutor,
        coded: PythonExecutor,
    ):
        """coded: the executor that has the codec."""
        self.transport = transport
        self.layout = layout
        self._executor = executor
        self._coded_executor = coded
        self._place = Place(layout, transport.rank, layout.smallest)
        self._rail_bytes = max(SHORT_TRANSFER_BYTES, LONG_TRANSFER_BYTES // layout.smallest)
        self._node_bytes = self._rail_bytes * layout.smallest
        coded_pacing = TLS_PACING if is_encrypted(transport) else EAGER_PACING
        self._coded_way = Way(LinkKind.CODED, coded_pacing)
        self._has_chosen = False
        self.bytes_per_s: float | None = None
        self.message_way = Way()
        self.connections: tcp_ring.TcpConnections | None = None
        self.coding: CodingChoice | None = None

    def executor_of(self, way: Way) -> NativeExecutor | PythonExecutor:
        """Return the executor that runs calls in this way."""
        return self._coded_executor if way.link == LinkKind.CODED else self._executor

    def is_due(self, call: Call, dtype: np.dtype) -> bool:
        """Return whether the ranks must `choose` before this long call."""
        coding = self._coding_of(call, dtype)
        return not self._has_chosen or (coding is not None and coding.is_due)

    def choose(self, call: Call, dtype: np.dtype) -> None:
        """Run the trials that are due. Collective, after the ranks have compared the call."""
        if not self._has_chosen:
            self._choose_link()
            self._has_chosen = True
        coding = self._coding_of(call, dtype)
        if coding is not None:
            coding.update(self.transport, partial(self._try_codec, is_first=coding.trial is None))

    def way(self, call: Call, dtype: np.dtype, algorithm: str) -> Way:
        """Return the way of a long call.

        The TCP connections join only the neighbors on a rail, so only a ring can use them.
        """
        is_ring = algorithm == "hierarchical" or (algorithm == "ring" and self.layout.largest == 1)
        if len(self.layout.nodes) > 2 and table.sends_to_owners(self.layout, call, algorithm):
            is_ring = False
        plain = self._ring_way(call) if is_ring and call.kind != "alltoall" else self.message_way
        coding = self._coding_of(call, dtype)
        if coding is None:
            return plain
        way = self._coded_way if coding.codes(call.array.nbytes) else plain
        return way._replace(has_fast_path=False)

    def count(self, call: Call, dtype: np.dtype) -> None:
        """Count a long call that all ranks have made."""
        coding = self._coding_of(call, dtype)
        if coding is not None:
            coding.count(call.array.nbytes)

    def measure(
        self, sizes: Sequence[int] = MEASURED_BYTES[2:], max_s: float = 1.0, by_mpi: bool = False
    ) -> NodeLink:
        """Measure the link between two or more nodes. Collective; equal on all ranks.

        Args:
            sizes: a run of MEASURED_BYTES. After the first, only those that fit into about `max_s`
                seconds are sent. The last one that is sent counts.
            by_mpi: whether to send MPI's messages even if an all-reduce would use the connections.
        """
        for laps in PING_LAPS:
            pings_s = self._time_transfer(Way(), PING_BYTES, LONG_REPEATS, folds=False, laps=laps)
            if pings_s > PINGS_S:
                break
        opening_rounds = len(opening.rounds(len(self.layout.nodes), 0))
        latency_s = pings_s / (opening_rounds + 2 * laps)

        for nbytes in sizes:
            call = Call("allreduce", nbytes)
            if nbytes >= LONG_TRANSFER_BYTES:  # else the trials might take far more than max_s
                self.choose(call, np.dtype(np.uint8))  # bytes are never coded
            way = self.message_way if by_mpi else self._ring_way(call)
            rail_bytes = nbytes // self._place.rails
            seconds = self._time_transfer(way, rail_bytes, LONG_REPEATS, folds=False)
            spent_s = (1 + LONG_REPEATS) * seconds
            max_s -= spent_s
            if 4 * spent_s > max_s:
                break
        return NodeLink(latency_s, nbytes / seconds, nbytes)

    def _coding_of(self, call: Call, dtype: np.dtype) -> CodingChoice | None:
        """Return the coding choice if it applies to the call's kind, dtype and size, else None."""
        if self.coding is None or call.kind not in CODED_KINDS or dtype not in CODED_DTYPES:
            return None
        return self.coding if call.array.nbytes >= self.coding.shortest_bytes else None

    def _ring_way(self, call: Call) -> Way:
        """Return the way, without the codec, of a call that runs as a ring along the rails."""
        if self.connections is None:
            return self.message_way
        is_large = call.array.nbytes >= ZERO_COPY_BYTES * self.layout.size
        if self.connections.has_zero_copy and self.layout.largest == 1 and is_large:
            return Way(LinkKind.ZERO_COPY, CONNECTIONS_PACING, has_fast_path=False)
        return Way(LinkKind.CONNECTIONS, CONNECTIONS_PACING)

    def _choose_link(self) -> None:
        """Time the links between nodes, and decide on the lossless codec. Collective."""
        local_facts = Facts(
            network=host.network_id(),
            may_connect=isinstance(self._executor, NativeExecutor) and tcp_ring.may_connect(),
            lossless=frozenset([environment.value_of("LOSSLESS") if native.is_native() else "0"]),
        )
        facts: Facts = self.transport.allreduce_object(local_facts, Facts.merged)
        is_slow = False
        if len(self.layout.nodes) > 1 and not _is_one_machine(facts):
            self.bytes_per_s = self._node_bytes / self._try_links(facts.may_connect)
            is_slow = self.bytes_per_s < min(FAST_BYTES_PER_S, SLOW_BYTES_PER_S * self._place.rails)
            if is_slow and self._executor.native is not None:
                self._executor.native.link_byte_s = 1 / self.bytes_per_s
        settings = facts.lossless  # "0" on any rank forbids the codec; else "1" on any forces it
        if "0" not in settings and ("1" in settings or is_slow):
            assert self._coded_executor.coder is not None
            shortest_bytes = CODED_BYTES * len(self.layout.nodes)
            self.coding = CodingChoice(
                self._coded_executor.coder, shortest_bytes, is_automatic="1" not in settings
            )
        if log.is_on(LOGGER, speaks=True):
            CommLog(self.transport).tell("long arrays travel over %s", self._describe_choice(facts))

    def _describe_choice(self, facts: Facts) -> str:
        """Return the link that was chosen, and why."""
        if self.bytes_per_s is None:
            return "messages, since all ranks are on one machine"
        if self.connections is not None:
            choice = f"the TCP ring on {self.connections.interface}, which beat MPI in a trial"
        elif is_encrypted(self.transport):
            choice = "messages, since the job encrypts"
        elif self.bytes_per_s >= FAST_BYTES_PER_S:
            choice = "messages, since MPI is fast"
        elif facts.may_connect:
            choice = "messages, since a TCP ring did not connect or was no faster"
        else:
            choice = "messages, since RDMA, ULFM, the executor or a setting rules out a TCP ring"
        return f"{choice}; {8e-9 * self.bytes_per_s:.3g} Gbit/s from a node"

    def _try_links(self, may_connect: bool) -> float:
        """Choose the pacing of messages, and whether to connect.

        Return the seconds of a long transfer in the chosen way.
        """
        probe_s = self._time_long_transfer(self.message_way)
        if self._node_bytes / probe_s >= FAST_BYTES_PER_S or is_encrypted(self.transport):
            return probe_s
        best_timing = Timing(probe_s, self._time_short_transfer(self.message_way))
        eager_timing = self._time(Way(pacing=EAGER_PACING))
        if eager_timing.speedup_over(best_timing) > 1:
            self.message_way = Way(pacing=EAGER_PACING)
            best_timing = eager_timing
        if may_connect:
            best_timing = self._try_connections(best_timing)
        return best_timing.long_s

    def _try_connections(self, mpi_timing: Timing) -> Timing:
        """Open direct TCP connections, and keep them if they are faster than MPI. Collective.

        Return their timing if they are kept, else `mpi_timing`.
        """
        assert isinstance(self._executor, NativeExecutor)
        connections = tcp_ring.connect(self.transport, self._place.rail)
        if connections is None:
            return mpi_timing
        self._executor.use(connections)
        tcp_timing = self._time(Way(LinkKind.CONNECTIONS, CONNECTIONS_PACING))
        long_speedup = mpi_timing.long_s / tcp_timing.long_s
        speedup = max(long_speedup, tcp_timing.speedup_over(mpi_timing))
        if speedup < MIN_SPEEDUP or long_speedup < MIN_LONG_SPEED_RATIO:
            self._executor.use(None)
            connections.close()
            return mpi_timing
        self.connections = connections
        tcp_ring.announce(self.transport, connections, speedup)
        return tcp_timing

    def _try_codec(self, is_first: bool) -> lossless_choice.Trial:
        """Return the times of a long transfer without and with the codec. Collective.

        is_first: whether this is the codec's first trial, which reuses the probe's bandwidth.
        """
        if self.bytes_per_s is None or not is_first:
            plain_way = self._ring_way(Call("allreduce"))
            self.bytes_per_s = self._node_bytes / self._time_long_transfer(plain_way)
        plain_s = self._node_bytes / self.bytes_per_s
        coded_s = self._time_long_transfer(self._coded_way)
        return lossless_choice.Trial(self._node_bytes, plain_s=plain_s, coded_s=coded_s)

    def _time(self, way: Way) -> Timing:
        return Timing(self._time_long_transfer(way), self._time_short_transfer(way))

    def _time_long_transfer(self, way: Way) -> float:
        return self._time_transfer(way, self._rail_bytes, LONG_REPEATS)

    def _time_short_transfer(self, way: Way) -> float:
        return self._time_transfer(way, SHORT_TRANSFER_BYTES, SHORT_REPEATS)

    def _time_transfer(
        self, way: Way, rail_bytes: int, repeats: int, folds: bool = True, laps: int = 1
    ) -> float:
        """Return the median seconds of `repeats` transfers of `rail_bytes` per rail. Collective.

        Each time is a mean over the ranks, since a rank that ends early waits in the next transfer.
        folds, laps: as for `_trial_schedule`.
        """
        # Random values, since the time of the codec depends on how well they compress.
        noise = np.random.default_rng(self.transport.rank).standard_normal(1 << 14, np.float32)
        even_length = rail_bytes // (2 * noise.itemsize) * 2
        x = np.resize(noise, even_length)
        pacing = way.pacing or pacing_of(self.transport)
        call = Call("allreduce", x.size, x.itemsize)
        schedule = _trial_schedule(self._place, call, pacing, folds, laps)
        executor = self.executor_of(way)
        routine = executor.compile(Routine(schedule, link=way.link))
        timestamps = [perf_counter()]
        for _ in range(1 + repeats):
            if executor.run(routine, TRIAL_DIGEST, (x,), "a trial of the link") != DONE:
                raise RankFailed(
                    "all ranks try the link, but their comparison came out wrong: a rank failed "
                    "in it"
                )
            timestamps.append(perf_counter())
        durations_s = np.diff(timestamps)[1:]  # without the warm-up
        sums_s = self.transport.allreduce_object(durations_s, np.add)
        return float(np.median(sums_s)) / self.transport.size


def _is_one_machine(facts: Facts) -> bool:
    return facts.network is not None


def _trial_schedule(
    place: Place, call: Call, pacing: Pacing, folds: bool = True, laps: int = 1
) -> Schedule:
    """Return one step of each lap of a ring, which costs what an all-reduce on two nodes does.

    The array's length must be even.

    Args:
        folds: False only moves the bytes.
        laps: how often both steps are made. Each step sends what the one before it received.
    """
    builder = Builder(pacing)
    opening.agree(builder, place)
    rail = place.rail
    if rail is not None:
        segment_count = ceil_div(call.array.nbytes // 2, pacing.segment_bytes)
        first_half, second_half = call.array.cut(2, call.itemsize)
        stored_segments = first_half.cut(segment_count, call.itemsize)
        folded_segments = second_half.cut(segment_count, call.itemsize)
        arrivals = [ring.Arrival(segment, folds) for segment in folded_segments]
        arrivals += [ring.Arrival(segment) for segment in stored_segments]
        depth = min(segment_count, pacing.depth)
        outgoing = stored_segments + folded_segments
        ring.stream(builder, rail.peer(1), laps * outgoing, rail.peer(-1), laps * arrivals, depth)
    return builder.finish(widens=False)

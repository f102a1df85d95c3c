"""A model of hpcai's schedules on nodes of 128 cores and a fast fabric. Nothing is run or timed.

    python -m bench.core.node_model            # the mean of 25 MiB on 16 nodes
    python -m bench.core.node_model --sweep    # what the overlap changes on 2 to 1,024 nodes

It replays rank 0's steps, which all nodes mirror. A step takes the threads that the kernels give
it, and as long as they or the node's memory need. No array is cached, the link between sockets is
free, and the card starts transfers by itself. mirrored.py holds the model against a measurement.
"""

from __future__ import annotations

import itertools
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from bench.harness.cli import new_parser
from bench.harness.output import print_header, print_row
from hpcai.comm.algorithms import compressed, node_counter, table
from hpcai.comm.algorithms.schedule import (
    FABRIC,
    Await,
    Call,
    Code,
    Copy,
    Fold,
    OnNode,
    Pack,
    Receive,
    Schedule,
    Send,
    Step,
)
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.executors import cost_model
from hpcai.common.integers import ceil_div
from hpcai.reduce.reducers.wire import flat_call

CORES = 128
BUCKET = 25 << 18
KINDS = ("allreduce", "reduce_scatter", "allgather")
EAGER_BYTES = 16 << 10

# As in kernels/cpu/base/parallel.hpp, and the width of a rank's ring buffer.
SHORTEST_PARALLEL = 128 << 10
SHORTEST_PART = 32 << 10
MAX_RING_WIDTH = 16

SKYLAKE_NS = {
    "scan": 0.46,
    "encode": 0.87,
    "term": 0.2,
    "decode": 0.55,
    "fold": 0.83,
    "copy": 0.5,
    "reduce_scatter": 0.5,
    "allgather": 0.5,
}
"""The time of an f32 value on one core of a Xeon that fetches 9 GB/s; coding is in fp8."""

MEMORY_BYTES = {
    "scan": 4,
    "encode": 13,
    "term": 2,
    "decode": 9,
    "fold": 16,
    "copy": 12,
    "reduce_scatter": 4,
    "allgather": 8,
}
"""The bytes that such a value moves through memory, for each rank that takes the step."""


class Machine(NamedTuple):
    """A node and its link.

    cores: of a rank. threads: those of them that a call may use.
    """

    cores: int
    threads: int
    gbit: float = 200
    value_ns: Mapping[str, float] = SKYLAKE_NS
    memory_bytes_per_s: float = 400e9
    latency_s: float = 2e-6
    post_s: float = 0.5e-6
    fork_s: float = 3e-6
    barrier_s: float = 2e-6

    def pass_s(self, names: Sequence[str], nbytes: float, ranks: int, most: float = CORES) -> float:
        """Return the time of a pass of these operations, which so many ranks make at once.

        most: limits its threads.
        """
        threads = max(1, min(self.threads, most, nbytes // SHORTEST_PART))
        if nbytes < SHORTEST_PARALLEL:
            threads = 1
        core_s = 1e-9 * sum(self.value_ns[name] for name in names) / threads
        memory_s = ranks * sum(MEMORY_BYTES[name] for name in names) / self.memory_bytes_per_s
        return nbytes / 4 * max(core_s, memory_s) + self.fork_s * (threads > 1)


class Plan(NamedTuple):
    """A rank's schedule without its opening, and the rails that share the node's link."""

    layout: NodeLayout
    schedule: Schedule
    rails: int

    def link_s(self, gbit: float) -> float:
        """Return the time that the node's bytes need on its link."""
        sent = sum(step.span.nbytes for step in self.schedule.steps if isinstance(step, Send))
        return self.rails * sent * 8e-9 / gbit


def exact(
    shape: table.WorldShape,
    length: int,
    kind: str = "allreduce",
    overlaps: bool = True,
    rank: int = 0,
) -> Plan:
    """Return the plan of an f32 call. overlaps: False has the node work on whole blocks."""
    call = Call(kind, length, 4, divisor=1 if kind == "allgather" else shape.ranks)
    layout = shape.layout()
    algorithm = cost_model.choose_for(call, shape, cost_model.Constants())
    pacing = FABRIC._replace(overlaps=True, column_bytes=FABRIC.column_bytes if overlaps else 0)
    schedule = table.build(layout, rank, call, algorithm, pacing, opens=False)
    return Plan(layout, schedule, table.rails(layout, call, algorithm))


def coded(shape: table.WorldShape, length: int, form: str = "fp8", rank: int = 0) -> Plan:
    """Return the plan of a mean in a wire format."""
    call = flat_call(form, (), length)
    layout = shape.layout()
    schedule = compressed.build(layout, rank, call, FABRIC._replace(overlaps=True), opens=False)
    return Plan(layout, schedule, compressed.place_of(layout, rank, call).rails)


class _Node:
    """The times of steps other than messages, which it gets in their order."""

    def __init__(self, plan: Plan, machine: Machine):
        self._plan = plan
        self._machine = machine
        # By kind: the bytes of the segment that enters the chain in each tick, the ticks so far,
        # and after how many ticks each unfinished step ends.
        self._segments = defaultdict[str, list[float]](list)
        self._ticks = defaultdict[str, int](int)
        self._ends = defaultdict[str, deque[int]](deque)

    def seconds(self, step: Step) -> float:
        """Return how long a step keeps the rank busy."""
        machine = self._machine
        layout, _, rails = self._plan
        match step:
            case Code():
                first = ["encode"] if step.out else ["decode"]
                terms = ["term"] * (len(step.terms) - (not step.out))
                return machine.pass_s(first + terms, step.nbytes, rails)
            case Fold():
                return machine.pass_s(["fold"], step.nbytes, rails)
            case Copy() | Pack():
                return machine.pass_s(["copy"], step.nbytes, layout.largest)
            case OnNode() if len(layout.domains) > 1:
                passes = (machine.pass_s([step.kind], n, layout.largest) for n in self._chain(step))
                return machine.barrier_s + sum(seconds + machine.barrier_s for seconds in passes)
            case OnNode():  # by cross-memory attach, where each owner folds its own chunk
                parts = len(step.owners) if step.kind == "reduce_scatter" else 1
                copiers = step.nbytes // parts // node_counter.SYSTEM_CALL_BYTES
                pass_s = machine.pass_s([step.kind], step.nbytes, layout.largest, copiers)
                return pass_s + 2 * machine.barrier_s
        return 0.0

    def _chain(self, step: OnNode) -> Iterator[float]:
        """Yield for each tick of a step the longest segment on which a domain works."""
        domains = self._plan.layout.domains
        depth = len(domains) if step.kind == "reduce_scatter" else 1
        segments = self._segments[step.kind]
        ends = self._ends[step.kind]
        if step.nbytes:
            width = min(self._machine.cores, MAX_RING_WIDTH)
            usual = width * node_counter.allreduce_segment(step.span.nbytes, domains, width)
            room = width * node_counter.SEGMENT // 2
            most = step.nbytes // min(usual, SHORTEST_PARALLEL)
            count = max(min(ceil_div(step.nbytes, usual), most), ceil_div(step.nbytes, room))
            segments += [step.nbytes / count] * count
            ends.append(len(segments) + depth)
        first = last = self._ticks[step.kind]
        if step.kind == "allgather":
            last = len(segments)
        while len(ends) > (step.lag or 0):
            last = max(last, ends.popleft())
        segments += [0] * (last - len(segments))
        self._ticks[step.kind] = last
        for tick in range(first, last):
            yield max(segments[max(0, tick - depth) : tick + 1])


def seconds(plan: Plan, machine: Machine) -> float:
    """Return the time of a call. A rank's k-th receive ends when its own k-th send does."""
    node = _Node(plan, machine)
    now = busy_until = 0.0
    sent: list[tuple[float, int]] = []
    expected: list[float] = []
    arrivals: list[float] = []
    numbers = {}
    for step in plan.schedule.steps:
        now += machine.post_s if isinstance(step, Send | Receive) else node.seconds(step)
        if isinstance(step, Send):
            numbers[step.slot] = len(sent)
            sent.append((now, step.span.nbytes))
        elif isinstance(step, Receive):
            numbers[step.slot] = len(expected)
            expected.append(now)
        elif isinstance(step, Await):
            now = max(now, arrivals[min(numbers[step.slot], len(arrivals) - 1)])
        for number in range(len(arrivals), min(len(sent), len(expected))):
            begin, nbytes = sent[number]
            begin += machine.latency_s * (nbytes > EAGER_BYTES)
            busy_until = max(busy_until, begin, expected[number])
            busy_until += plan.rails * nbytes * 8e-9 / machine.gbit
            arrivals.append(busy_until + machine.latency_s)
    return now


def shape_of(nodes: int, ranks: int, domains: int = 8) -> table.WorldShape:
    """Return the shape of equal nodes."""
    return table.WorldShape(nodes, ranks, nodes * ranks, domains=domains)


def print_layouts(nodes: int, gbit: float) -> None:
    """Print the times of a bucket for each way to divide a node."""
    gains = "gain of fp8: blocking", "beside backward"
    print_header("ranks x threads", "domains", "exact, ms", "without overlap", "limit", *gains)
    for ranks, domains in ((1, 8), (2, 8), (8, 8), (8, 2), (16, 8), (128, 8)):
        shape = shape_of(nodes, ranks, domains)
        machine = Machine(CORES // ranks, CORES // ranks, gbit)
        plan = exact(shape, BUCKET)
        link_s = plan.link_s(gbit)
        card_bytes = 2 * link_s * gbit / 8e-9
        limit_s = max(link_s, (12 * ranks * BUCKET + card_bytes) / machine.memory_bytes_per_s)
        apart = exact(shape, BUCKET, overlaps=False)
        cells = [
            f"{1e3 * s:.1f}" for s in (seconds(plan, machine), seconds(apart, machine), limit_s)
        ]
        for used in (machine, machine._replace(threads=1)):
            fp8_s = seconds(coded(shape, BUCKET), used) + used.pass_s(["scan"], 4 * BUCKET, ranks)
            cells.append(f"{seconds(plan, used) / fp8_s:.2f}")
        print_row(f"{ranks} x {machine.cores}", domains, *cells)


def sweep(
    kind: str, node_counts: Sequence[int], sizes_mib: Sequence[int], gbit: float = 200
) -> Iterator[tuple[float, str]]:
    """Yield the time with the overlap divided by that without, and the name of each case."""
    nodes_inside = ((2, 8), (4, 2), (8, 8), (8, 2), (16, 8), (32, 8), (128, 8), (128, 2))
    for nodes, (ranks, domains), mib in itertools.product(node_counts, nodes_inside, sizes_mib):
        shape = shape_of(nodes, ranks, domains)
        plans = [exact(shape, mib << 18, kind, overlaps) for overlaps in (True, False)]
        for threads in {1, CORES // ranks}:
            new_s, old_s = (seconds(plan, Machine(CORES // ranks, threads, gbit)) for plan in plans)
            name = f"{mib} MiB on {nodes} nodes of {ranks} x {threads} in {domains} domains"
            yield new_s / old_s, name


def main() -> None:
    parser = new_parser("core.node_model", __doc__)
    parser.add_argument("--nodes", type=int, default=16)
    parser.add_argument("--gbit", type=float, default=200)
    parser.add_argument("--sweep", action="store_true")
    options = parser.parse_args()
    if options.nodes < 2 or options.gbit <= 0:
        parser.error("expected --nodes of at least 2, and --gbit above 0")
    if not options.sweep:
        print_layouts(options.nodes, options.gbit)
        return
    print_header("time with overlap / without", "cases", "median", "worst")
    for kind in KINDS:
        node_counts = (2, 3, 4, 8, 16, 32, 64, 128, 256, 1024)
        ratios = sorted(sweep(kind, node_counts, (1, 2, 4, 8, 25, 64, 256), options.gbit))
        median, _ = ratios[len(ratios) // 2]
        print_row(kind, len(ratios), f"{median:.2f}", "{:.3f}: {}".format(*ratios[-1]))


if __name__ == "__main__":
    main()

"""The native executor on a link that only delays (mirrored_link.c): a stand-in for a fast fabric.

    mpirun -n 2 python -m bench.core.mirrored overlap --nodes 2 4 16 64
    python -m bench.core.mirrored break-even --nodes 2 16

The real ranks form one node, which all other nodes mirror. So the link shows neither stragglers,
congestion nor the cost of registering memory. Python and the comparison of calls are left out.

overlap: times exact calls on a link that needs as long as the node's own work, beside the model.
break-even: finds the link on which a codec takes as long as the exact mean.
"""

from __future__ import annotations

import ctypes
import math
import subprocess
import tempfile
from collections.abc import Mapping
from functools import partial
from pathlib import Path

import numpy as np

import hpcai
from bench.core import node_model
from bench.core.node_model import Machine, Plan
from bench.harness.cli import new_parser
from bench.harness.cores import bind_to_core
from bench.harness.machine import machine
from bench.harness.output import print_on_root, table_header, table_row
from bench.harness.timing import interleaved, medians
from hpcai.bench.timing import Work
from hpcai.comm.algorithms.schedule import Copy, Fold, OnNode, Pack
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors.native import NativeExecutor
from hpcai.comm.executors.python import Routine
from hpcai.ops import native

LATENCY_S = 2e-6
CODECS = ("bf16", "fp8", "int8", "int4", "sign")


class MirroredNode:
    """Runs plans on an array of `length` values, as one node of many."""

    def __init__(
        self, comm: Communicator, length: int, rounds: int, needs_polls: bool, searches: bool
    ):
        self.comm = comm
        self.length = length
        self._rounds = rounds
        self._searches = searches
        self._noise = np.random.default_rng(comm.rank).standard_normal(length, np.float32)
        self._x = self._noise.copy()
        self._link = _compiled_link()
        ctypes.c_int.in_dll(self._link, "needs_polls").value = needs_polls
        functions = self._link.link_send, self._link.link_receive, self._link.link_test
        library = [*(ctypes.cast(function, ctypes.c_void_p).value for function in functions), 0, 0]
        node = comm.dispatch.memory and comm.dispatch.memory.native
        self._executor = native.kernels().Executor(library, 8, 0, 0, [], node, False, False)
        self._executor.timeout_s = 10
        self._executor.serve_python(0, {}, lambda: None)

    def call(self, plan: Plan, gbit: float = math.inf) -> Work:
        """Return a function that runs the plan on a link of this rate; by default a free one."""
        routine = NativeExecutor.compile(Routine(plan.schedule))
        arrays = (np.zeros_like(self._x), self._x) if plan.schedule.form else (self._x,)
        byte_s = ctypes.c_double.in_dll(self._link, "byte_s")
        latency_s = ctypes.c_double.in_dll(self._link, "latency_s")

        def run() -> None:
            byte_s.value = plan.rails * 8e-9 / gbit
            latency_s.value = LATENCY_S * math.isfinite(gbit)
            if plan.schedule.form and self._searches:
                native.kernels().absmax(native.address(self._x), self.length)
            if self._executor.run(routine, 1, arrays, 0):
                raise SystemExit("expected as many sends as receives; use a power of 2 for --nodes")

        return run

    def time(self, sides: Mapping[str, Work]) -> dict[str, float]:
        """Return the median seconds of calls that take turns, each on fresh values."""
        refill = dict.fromkeys(sides, partial(np.copyto, self._x, self._noise))
        return medians(interleaved(self.comm, sides, self._rounds, 1, prepare=refill))


def _compiled_link() -> ctypes.CDLL:
    with tempfile.TemporaryDirectory() as folder:
        source = Path(__file__).with_name("mirrored_link.c")
        subprocess.run(
            ["cc", "-O2", "-shared", "-fPIC", source, "-o", f"{folder}/link.so"], check=True
        )
        return ctypes.CDLL(f"{folder}/link.so")


def measured_rates(node: MirroredNode, plan: Plan) -> dict[str, float]:
    """Return the model's `value_ns`, from timing each kind of the plan's steps alone."""
    by_name: dict[str, list[OnNode | Fold | Copy | Pack]] = {}
    for step in plan.schedule.steps:
        if isinstance(step, OnNode):
            by_name.setdefault(step.kind, []).append(step)
        elif isinstance(step, Fold | Copy | Pack):
            by_name.setdefault("fold" if isinstance(step, Fold) else "copy", []).append(step)
    sides = {
        name: node.call(plan._replace(schedule=plan.schedule._replace(steps=by_name[name])))
        for name in sorted(by_name)
    }
    return {
        name: 4e9 * seconds / sum(step.nbytes for step in by_name[name])
        for name, seconds in node.time(sides).items()
    }


def overlap_row(node: MirroredNode, nodes: int, kind: str) -> str:
    """Return the times of a call with and without overlap, each beside the model's."""
    shape = node_model.shape_of(nodes, node.comm.size, domains=1)
    plan, apart = (
        node_model.exact(shape, node.length, kind, overlaps, node.comm.rank)
        for overlaps in (True, False)
    )
    link_s = node.time({"alone": node.call(plan)})["alone"]
    gbit = plan.link_s(1) / link_s
    sides = {
        "alone": node.call(plan),
        "plan": node.call(plan, gbit),
        "apart": node.call(apart, gbit),
    }
    times = node.time(sides)
    cells = []
    for name, modeled in (("plan", plan), ("apart", apart)):
        rates = measured_rates(node, modeled)
        model_s = node_model.seconds(modeled, Machine(1, 1, gbit, rates, post_s=0, barrier_s=0))
        cells.append(f"{1e3 * times[name]:.2f} ({1e3 * model_s:.2f})")
    ratio = times["plan"] / max(link_s, times["alone"])
    link = f"{1e3 * link_s:.2f} at {gbit:.0f} Gbit/s"
    return table_row(kind, nodes, f"{1e3 * times['alone']:.2f}", link, *cells, f"{ratio:.2f}")


def break_even_gbit(node: MirroredNode, nodes: int, form: str) -> float:
    """Return the rate for each rank, from 1 to 1,000, below which a codec beats the exact mean."""
    shape = node_model.shape_of(nodes, node.comm.size, domains=1)
    exact = node_model.exact(shape, node.length, rank=node.comm.rank)
    coded = node_model.coded(shape, node.length, form, node.comm.rank)
    low, high = 1.0, 1000.0
    while high > 1.05 * low:
        middle = math.sqrt(low * high)
        gbit = middle * node.comm.size
        times = node.time({"exact": node.call(exact, gbit), form: node.call(coded, gbit)})
        low, high = (middle, high) if times[form] < times["exact"] else (low, middle)
    return low


def main() -> None:
    parser = new_parser("core.mirrored", __doc__)
    parser.add_argument("part", choices=["overlap", "break-even"])
    parser.add_argument("--nodes", type=int, nargs="+", default=[16])
    parser.add_argument("--mib", type=int, default=25)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--kinds", nargs="+", choices=node_model.KINDS, default=node_model.KINDS)
    parser.add_argument("--polled", action="store_true", help="only a poll starts a long message")
    parser.add_argument("--no-search", action="store_true", help="as with check_finite=False")
    options = parser.parse_args()
    if min(options.nodes) < 2 or min(options.mib, options.rounds) < 1:
        parser.error("expected --nodes of at least 2, and --mib and --rounds of at least 1")
    comm = hpcai.init()
    if (comm.size > 1 or options.part == "overlap") and comm.dispatch.memory is None:
        parser.error(f"expected several ranks that share memory, got {comm.layout}")
    bind_to_core(comm)
    node = MirroredNode(
        comm, options.mib << 18, options.rounds, options.polled, not options.no_search
    )
    show = partial(print_on_root, comm)
    show(f"{machine(comm)}\n")
    if options.part == "overlap":
        times = "node alone", "link alone", "both (model)", "without overlap (model)"
        show(table_header("ms", "nodes", *times, "both / the longer"))
        for kind in options.kinds:
            for nodes in options.nodes:
                show(overlap_row(node, nodes, kind))
    else:
        show(table_header("nodes", *CODECS))
        for nodes in options.nodes:
            rates = (f"{break_even_gbit(node, nodes, form):.0f} Gbit/s" for form in CODECS)
            show(table_row(nodes, *rates))


if __name__ == "__main__":
    main()

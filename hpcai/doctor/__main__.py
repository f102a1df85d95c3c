"""`hpcai doctor`: tests what this machine's MPI, launcher and memory can do.

    mpirun -n 4 hpcai doctor           # a table of checks, with advice for each that fails
    mpirun -n 4 hpcai doctor --tune    # also measure the all-reduce's algorithms and barriers, and cache the result
    mpirun -n 4 hpcai doctor --compress --data digits --model mlp    # also predict what each --compress would take

    mpirun -n 4 hpcai doctor --strategy --data digits --model mlp    # the same for each --strategy

With --compress and --strategy the options of hpcai.train may follow, which name data, model and
batch.

Start it the way you start a training run, and it reports what that run would get.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import os
import platform
import sys
from collections.abc import Iterator, Sequence

import numpy as np

from hpcai import ops
from hpcai.comm import cost_model, job, votes
from hpcai.comm.algorithms import lossless_choice
from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.communicator import Communicator
from hpcai.comm.launch import host, mismatch
from hpcai.comm.launch.launcher import launch
from hpcai.comm.links import CODED_BYTES
from hpcai.comm.protocols import is_encrypted
from hpcai.core.arguments import Parser, integer_argument
from hpcai.core.text import one_line
from hpcai.core.version import __version__
from hpcai.doctor import cores, gpus, links, site, tuning
from hpcai.doctor.verdicts import by_hosts
from hpcai.errors import HpcaiError, UsageError
from hpcai.ops import blas

FACTORS = 13
"""In the check of sums, the ranks multiply their arrays by 1 to FACTORS in turn."""

EXACT_IN_F32 = 1 << 24
"""f32 holds all integers up to this one."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run with these arguments (default: the command line's).

    Return the exit code: 1 if a check fails.
    """
    try:
        args, training = _parse(arguments)
        comm = job.init()
    except HpcaiError as error:
        if mismatch.takes_turn(launch(), everywhere=isinstance(error, UsageError)):
            print(f"hpcai.doctor: error: {one_line(error)}", file=sys.stderr, flush=True)
        return error.exit_code
    with lossless_choice.switched_off():  # measurements of links send zeros
        failures = report(comm)
        if args.tune:
            failures += tuning.tune(comm, args.largest or tuning.SIZES[-1]) or cores.tune(comm)
    if args.compress or args.strategy:
        failures += predict(comm, training, args)
    return 1 if failures else 0


def _parse(arguments: Sequence[str] | None) -> tuple[argparse.Namespace, list[str]]:
    """Return the doctor's own options, and the options of hpcai.train that may follow --compress
    and --strategy.
    """
    parser = Parser("hpcai.doctor", __doc__)
    size = integer_argument(tuning.SIZES[0], tuning.SIZES[-1])
    parser.add_argument(
        "--tune",
        action="store_true",
        help="measure the all-reduce algorithms and keep the fitted constants",
    )
    parser.add_argument(
        "--largest",
        type=size,
        help=f"bytes of the longest array that --tune reduces ({tuning.SIZES[-1]})",
    )
    parser.add_argument(
        "--compress",
        action="store_true",
        help="predict a training step for each --compress of hpcai.train",
    )
    parser.add_argument(
        "--strategy",
        action="store_true",
        help="predict a training step for each --strategy of hpcai.train",
    )
    with contextlib.redirect_stdout(sys.stdout if launch().rank == 0 else io.StringIO()):  # --help
        args, training = parser.parse_known_args(arguments)
        if training and (args.compress or args.strategy):
            _print_if_asked(training)
    if training and not (args.compress or args.strategy):
        hint = parser.suggest_option(training[0])
        parser.error(
            f"unknown: {' '.join(training)}{hint} (options of hpcai.train follow --compress or "
            "--strategy)"
        )
    if args.largest and not args.tune:
        parser.error("--largest bounds what --tune measures; give that too")
    return args, training


def _print_if_asked(training: Sequence[str]) -> None:
    """Print and exit if the options of training ask only for text, as --help-all does."""
    from hpcai.train.options import parser

    if parser.only_prints(training):
        parser.parse(training)


def report(comm: Communicator) -> int:
    """Print the findings on rank 0.

    Return the number of failed checks, equal on all ranks. Collective.
    """
    failed = 0
    for name, text, ok in findings(comm):
        failed += not ok
        if comm.rank == 0:
            print(f"{name:<18} {text}{'' if ok else '   <- look here'}", flush=True)
    return failed


def findings(comm: Communicator) -> Iterator[tuple[str, str, bool]]:
    """Yield (name, description, ok) for each check, equal on all ranks. Collective."""
    shape = comm.selection().shape
    launcher = launch()
    is_first = comm.split_by_node().rank == 0
    yield from by_hosts(comm, "hpcai", (versions(), True) if is_first else None, must_agree=True)
    yield from by_hosts(comm, "kernels", kernels() if is_first else None)
    yield from by_hosts(comm, "MPI", (comm.transport.describe(), True), must_agree=True)
    yield (
        "launcher",
        f"{launcher.name or 'none'}, {comm.size} rank{'s' if comm.size > 1 else ''}",
        True,
    )
    per_node = f"{shape.per_node} on each" if shape.per_node else "of different sizes"
    yield "nodes", f"{shape.nodes}, {per_node}", True
    crowded = "; more ranks than cores" if comm.split_by_node().size > host.node_cores() else ""
    share = f"{host.cores_per_rank()} of {os.cpu_count()} for this rank{crowded}"
    yield from by_hosts(comm, "cores", (share, True) if is_first else None)
    threads = votes.all_true(comm, comm.transport.serves_threads())
    yield "BLAS", *comm.on_root(blas_kernel)
    yield (
        "threads",
        "a thread can reduce while another computes"
        if threads
        else "MPI serves the main thread only",
        threads,
    )
    yield from by_hosts(comm, "shared memory", _shared_memory_here(comm.split_by_node()))
    yield from site.findings(comm)
    yield from cores.findings(comm)
    yield from gpus.findings(comm)
    if comm.size > 1 and not comm.shares_memory:
        yield "executor", *executor(comm)
    yield "all-reduce", plan(comm), True
    for algorithm in tuning.runnable(comm):
        correct = sums_are_right(comm, algorithm)
        yield f"  {algorithm}", "sums are right" if correct else "SUMS ARE WRONG", correct
    if comm.size > 1 and not comm.shares_memory:
        yield from long_arrays(comm)
    yield from links.findings(comm)


def versions() -> str:
    """Return the versions of hpcai, Python and the main packages."""
    from importlib import metadata  # only one rank of a node pays for its files

    packages = []
    for name in ("numpy", "mpi4py", "numba"):
        with contextlib.suppress(metadata.PackageNotFoundError):
            packages.append(f"{name} {metadata.version(name)}")
    return f"{__version__}; Python {platform.python_version()}, {', '.join(packages)}"


def executor(comm: Communicator) -> tuple[str, bool]:
    """Describe what runs the schedules between nodes, and return whether that is ok. Collective."""
    reason = comm.allreduce_object(comm.runner.why_python, max)
    if not reason:
        return "native: calls MPI from the kernels", True
    return f"Python, which is slower, since {reason}", True


def long_arrays(comm: Communicator) -> Iterator[tuple[str, str, bool]]:
    """Yield the findings on the way that the ranks choose for long arrays between nodes.

    Collective.
    """
    comm.allreduce(np.zeros(CODED_BYTES // 4, np.float32), algorithm="hierarchical")
    chosen = comm.runner.links
    coded_call = Call("allreduce", CODED_BYTES * len(comm.layout.nodes) // 4, 4)
    if chosen.is_due(coded_call, np.dtype(np.float32)):  # the trial needs no array of that length
        chosen.choose(coded_call, np.dtype(np.float32))
    yield "lossless codec", str(chosen.coding or "off"), True
    if chosen.connections is not None:
        way = (
            f"over connections beside MPI on {comm.broadcast_object(chosen.connections.interface)}"
        )
        if chosen.connections.has_zero_copy:
            way += ", the longest without a copy"
    else:
        way = (
            "over TLS 1.3, like all messages"
            if is_encrypted(comm.transport)
            else "by MPI's messages"
        )
    if chosen.bytes_per_s is not None:
        way += f" ({8e-9 * chosen.bytes_per_s:.1f} Gbit/s from a node in a trial)"
    yield "long arrays", way, True


def kernels() -> tuple[str, bool]:
    """Describe the reduction kernels, and return whether they are native."""
    if not ops.is_native():
        return f"not built: numpy folds instead, slower ({ops.remedy()})", False
    return f"native, {ops.lanes()}", True


def blas_kernel() -> tuple[str, bool]:
    """Describe the BLAS kernel that multiplies matrices, and return whether it is the processor's
    default.
    """
    args = blas.describe()
    pinned = os.environ.get(blas.CORETYPE)
    if not pinned or (own := blas.describe_unpinned()) == args:
        return args, True
    return (
        f"{args}, as ${blas.CORETYPE} says; without it {own}, which is often much faster: unset "
        f"{blas.CORETYPE}",
        False,
    )


def shared_memory(comm: Communicator) -> tuple[str, bool]:
    """Describe how the ranks of a node share memory, or why they do not, and return whether that is
    ok.

    Collective.
    """
    state = _shared_memory_here(comm.split_by_node())
    return votes.first(comm, None if state[1] else state) or comm.broadcast_object(state)


def _shared_memory_here(node: Communicator) -> tuple[str, bool]:
    if node.size == 1:
        return "one rank on the node: nothing to share", True
    if node.reaches:
        return (
            "ranks address each other's symmetric arrays, and reach private ones by cross-memory "
            f"attach (copied through segments up to: {tuning.format_limits(node.staged_bytes)})",
            True,
        )
    if node.shares_memory:
        why = (
            "HPCAI_REACH=0"
            if os.environ.get("HPCAI_REACH") == "0"
            else "forbidden by ptrace_scope or a container"
        )
        return (
            "ranks address each other's symmetric arrays; others are copied through segments "
            f"(cross-memory attach: {why})",
            True,
        )
    if os.environ.get("HPCAI_NODE") == "0":
        return "switched off by HPCAI_NODE=0: messages instead", False
    if not ops.is_native():
        return "needs the native kernels: messages instead", False
    return (
        "unavailable: messages instead; the warning at the start names the cause and what to do",
        False,
    )


def plan(comm: Communicator) -> str:
    """Describe the algorithms that "auto" chooses here, and the sizes at which it switches.

    Collective.
    """
    preferred = os.environ.get("HPCAI_ALGORITHM")
    if preferred:
        return f"{preferred}, as $HPCAI_ALGORITHM says"
    if comm.size == 1:
        return "nothing to do"
    if comm.shares_memory:
        return "node: through shared memory"
    shape, constants, source = comm.selection()
    names = [(cost_model.choose(nbytes, shape, constants), nbytes) for nbytes in tuning.SIZES]
    changes = [
        (name, nbytes)
        for i, (name, nbytes) in enumerate(names)
        if i == 0 or name != names[i - 1][0]
    ]
    parts = [
        name if nbytes == tuning.SIZES[0] else f"{name} from {tuning.format_size(nbytes)}"
        for name, nbytes in changes
    ]
    hint = "" if source == "tuned" else ": --tune measures"
    return f"{', '.join(parts)} ({source}{hint})"


def sums_are_right(comm: Communicator, algorithm: str) -> bool:
    """Return whether an algorithm gives exact sums on all ranks, for arrays that vary by element
    and rank.

    Collective.
    """
    cycles, rest = divmod(comm.size, FACTORS)
    sum_of_factors = (cycles * FACTORS * (FACTORS + 1) + rest * (rest + 1)) // 2
    period = max(2, min(1021, EXACT_IN_F32 // sum_of_factors))
    right = True
    for n in (1, 1000, 1 << 20):
        index = np.arange(n, dtype=np.int32) % period
        x = (index * (comm.rank % FACTORS + 1)).astype(np.float32)
        comm.allreduce(x, algorithm=algorithm)
        right &= bool((x == index * sum_of_factors).all())
    return votes.all_true(comm, right)


def predict(comm: Communicator, training: Sequence[str], args: argparse.Namespace) -> int:
    """Print the predicted step time of each --compress or --strategy for a training run.

    Return the number of failures.
    """
    from hpcai.train.planning import files, resolve
    from hpcai.train.rehearsal import strategy_speed
    from hpcai.train.setup import auto_compress

    try:
        options = comm.on_root(lambda: files.read_options(training))
        plan, dataset = resolve.draft(options, comm, comm.size)
        tables = [
            module.table
            for module, enabled in ((auto_compress, args.compress), (strategy_speed, args.strategy))
            if enabled
        ]
        text = "\n\n".join(table(plan, dataset, comm) for table in tables)
    except (HpcaiError, OSError, MemoryError) as error:
        if comm.rank == 0:
            print(f"hpcai.doctor: error: {one_line(error)}", file=sys.stderr)
        return 1
    if comm.rank == 0:
        print(f"\n{text}")
    return 0


if __name__ == "__main__":
    sys.exit(main())

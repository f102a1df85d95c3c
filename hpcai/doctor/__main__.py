"""`hpcai doctor`: test what this machine's MPI, launcher and memory can do.

    mpirun -n 4 hpcai doctor           # a table of checks, with advice for each that fails
    mpirun -n 4 hpcai doctor --tune    # also measure algorithms and barriers, and cache the result
    hpcai doctor --kernels             # compare all kernels, collectives and codecs with numpy
    mpirun -n 4 hpcai doctor --compress --data digits --model mlp    # predict each codec's step
    mpirun -n 4 hpcai doctor --strategy --data digits --model mlp    # the same for each strategy

After --compress and --strategy, options of hpcai.train may name the data, model and batch.

Start it the way you start a training run, and it reports what that run would get.
"""

from __future__ import annotations

import contextlib
import io
import os
import platform
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from hpcai import ops
from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.base import votes
from hpcai.comm.base.protocols import is_encrypted
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors import cost_model, lossless_choice
from hpcai.comm.executors.links import CODED_BYTES
from hpcai.comm.jobs import job
from hpcai.comm.launch import host, mismatch, placement
from hpcai.comm.launch.launcher import launch
from hpcai.common.arguments import Parser, integer
from hpcai.common.options import option
from hpcai.common.text import counted, format_size, one_line
from hpcai.common.version import __version__
from hpcai.doctor import cores, gpus, links, node_tuning, site, tuning
from hpcai.doctor.verdicts import Finding, Verdict, by_hosts
from hpcai.errors import HpcaiError, UsageError
from hpcai.ops import blas, threads

FACTORS = 13
"""In the check of sums, the ranks multiply their arrays by 1 to FACTORS in turn."""

EXACT_IN_F32 = 1 << 24
"""f32 holds all integers up to this one."""


@dataclass(frozen=True, kw_only=True)
class DoctorOptions:
    """The options of hpcai.doctor."""

    kernels: bool = option(False, "check all kernels and transports instead, and write a report")
    tune: bool = option(False, "measure the all-reduce algorithms and keep the fitted constants")
    largest: int | None = option(
        None,
        f"bytes of the longest array that --tune reduces (default: {tuning.SIZES[-1]})",
        integer(tuning.SIZES[0], tuning.SIZES[-1]),
    )
    compress: bool = option(False, "predict a training step for each --compress of hpcai.train")
    strategy: bool = option(False, "predict a training step for each --strategy of hpcai.train")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return the exit code: 1 if a check fails."""
    try:
        args, training = _parse(arguments)
        comm = job.init()
    except HpcaiError as error:
        if mismatch.takes_turn(launch(), everywhere=isinstance(error, UsageError)):
            print(f"hpcai.doctor: error: {one_line(error)}", file=sys.stderr, flush=True)
        return error.exit_code
    with lossless_choice.switched_off():  # measurements of links send zeros
        if args.kernels:
            from hpcai.doctor.selfcheck.report import check

            failures = check(comm, versions())
        else:
            failures = report(comm)
        if args.tune:
            largest = args.largest or tuning.SIZES[-1]
            tune = tuning.tune if comm.dispatch.memory is None else node_tuning.tune
            failures += tune(comm, largest) or cores.tune(comm) or tuning.tune_gpus(comm, largest)
    if args.compress or args.strategy:
        failures += predict(comm, training, args)
    return 1 if failures else 0


def _parse(arguments: Sequence[str] | None) -> tuple[DoctorOptions, list[str]]:
    """Return the doctor's own options, and the remaining arguments, which are for hpcai.train."""
    parser = Parser("hpcai.doctor", __doc__, DoctorOptions)
    help_output = sys.stdout if launch().rank == 0 else io.StringIO()
    with contextlib.redirect_stdout(help_output):
        parsed, training = parser.parse_known_args(arguments)
        args = parser.to_options(parsed)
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
        if not ok:
            failed += 1
            text += "   <- look here"
        if comm.rank == 0:
            print(f"{name:<18} {text}", flush=True)
    return failed


def findings(comm: Communicator) -> Iterator[Finding]:
    """Yield (name, description, ok) for each check, equal on all ranks. Collective."""
    shape = comm.selection().shape
    launcher = launch()
    is_first_on_node = comm.split_by_node().rank == 0
    yield from by_hosts(
        comm, "hpcai", (versions(), True) if is_first_on_node else None, must_agree=True
    )
    yield from by_hosts(comm, "kernels", kernels() if is_first_on_node else None)
    yield from by_hosts(comm, "MPI", (comm.transport.describe(), True), must_agree=True)
    yield "launcher", f"{launcher.name or 'none'}, {counted(comm.size, 'rank')}", True
    per_node = f"{shape.per_node} on each" if shape.per_node else "of different sizes"
    yield "nodes", f"{shape.nodes}, {per_node}", True
    yield from by_hosts(comm, "cores", cores_of_node(comm.split_by_node()))
    serves_threads = votes.all_true(comm, comm.transport.serves_threads())
    yield "BLAS", *comm.on_root(blas_kernel)
    if serves_threads:
        yield "threads", "a thread can reduce while another computes", True
    else:
        yield "threads", "MPI serves the main thread only", False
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


def cores_of_node(node: Communicator) -> tuple[str, bool] | None:
    """Describe the threads of a node's ranks, on its first rank. Collective."""
    placed = placement.current()
    counts = votes.distinct(node, placed.threads)
    if node.rank:
        return None
    used = f"{placement.describe(node.size, counts)} on {counted(placed.node.cores, 'core')}"
    crowded = "; more ranks than cores" if node.size > host.node_cores() else ""
    if placed.is_crowded and not crowded:
        crowded = "; more threads than cores"
    return f"{used}{crowded}; a rank sums and codes on {threads.team}", True


def versions() -> str:
    """Return the versions of hpcai, Python and the main packages."""
    from importlib import metadata  # only one rank of a node pays for its files

    packages = []
    for name in ("numpy", "mpi4py", "numba"):
        with contextlib.suppress(metadata.PackageNotFoundError):
            packages.append(f"{name} {metadata.version(name)}")
    return f"{__version__}; Python {platform.python_version()}, {', '.join(packages)}"


def executor(comm: Communicator) -> Verdict:
    """Describe what runs the schedules between nodes, and return whether that is ok. Collective."""
    reason = comm.allreduce_object(comm.runner.why_python, max)
    if not reason:
        return "native: calls MPI from the kernels", True
    return f"Python, which is slower, since {reason}", True


def long_arrays(comm: Communicator) -> Iterator[Finding]:
    """Yield the findings on the transport of long arrays between nodes. Collective."""
    # The ranks choose how long arrays travel at the first one; only that choice is needed.
    comm.allreduce(np.zeros(CODED_BYTES // 4, np.float32), algorithm="hierarchical")
    link_choice = comm.runner.links
    coded_call = Call("allreduce", CODED_BYTES * len(comm.layout.nodes) // 4, 4)
    if link_choice.is_due(
        coded_call, np.dtype(np.float32)
    ):  # the trial needs no array of that length
        link_choice.choose(coded_call, np.dtype(np.float32))
    yield "lossless codec", str(link_choice.coding or "off"), True
    if link_choice.connections is not None:
        interface = comm.broadcast_object(link_choice.connections.interface)
        transport = f"over connections beside MPI on {interface}"
        if link_choice.connections.has_zero_copy:
            transport += ", the longest without a copy"
    elif is_encrypted(comm.transport):
        transport = "over TLS 1.3, like all messages"
    else:
        transport = "by MPI's messages"
    if link_choice.bytes_per_s is not None:
        transport += f" ({8e-9 * link_choice.bytes_per_s:.1f} Gbit/s from a node in a trial)"
    yield "long arrays", transport, True


def kernels() -> Verdict:
    """Describe the reduction kernels, and return whether they are native."""
    if not ops.is_native():
        return f"not built: numpy folds instead, slower ({ops.remedy()})", False
    return f"native, {ops.lanes()}", True


def blas_kernel() -> Verdict:
    """Describe the BLAS kernel in use, and return whether it is the processor's default."""
    in_use = blas.describe()
    if not os.environ.get(blas.CORETYPE):
        return in_use, True
    default = blas.describe_unpinned()
    if default == in_use:
        return in_use, True
    advice = f"without it {default}, which is often much faster: unset {blas.CORETYPE}"
    return f"{in_use}, as ${blas.CORETYPE} says; {advice}", False


def shared_memory(comm: Communicator) -> Verdict:
    """Describe how the ranks of a node share memory, and return whether they do. Collective."""
    state = _shared_memory_here(comm.split_by_node())
    _, is_ok = state
    return votes.first(comm, None if is_ok else state) or comm.broadcast_object(state)


def _shared_memory_here(node: Communicator) -> Verdict:
    """Describe how this node's ranks share memory, and return whether that is ok."""
    if node.size == 1:
        return "one rank on the node: nothing to share", True
    if node.has_cross_memory_attach:
        return (
            "ranks address each other's symmetric arrays, and reach private ones by cross-memory "
            f"attach (copied through segments up to: {tuning.format_limits(node.staged_bytes)})",
            True,
        )
    if node.shares_memory:
        why = "forbidden by ptrace_scope or a container"
        if os.environ.get("HPCAI_REACH") == "0":
            why = "HPCAI_REACH=0"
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
    if preferred and preferred != "nccl":
        return f"{preferred}, as $HPCAI_ALGORITHM says"
    if comm.size == 1:
        return "nothing to do"
    if memory := comm.dispatch.memory:
        return f"node: through shared memory{node_tuning.describe(memory)}"
    shape, constants, source = comm.selection()
    parts = []
    previous = None
    for nbytes in tuning.SIZES:
        name = cost_model.choose(nbytes, shape, constants)
        if previous is None:
            parts.append(name)
        elif name != previous:
            parts.append(f"{name} from {format_size(nbytes)}")
        previous = name
    hint = "" if source == "tuned" else ": --tune measures"
    return f"{', '.join(parts)} ({source}{hint})"


def sums_are_right(comm: Communicator, algorithm: str) -> bool:
    """Return whether an algorithm gives exact sums on all ranks. Collective.

    The arrays vary by element and by rank, and all their sums are exact in f32.
    """
    cycles, rest = divmod(comm.size, FACTORS)
    sum_of_factors = (cycles * FACTORS * (FACTORS + 1) + rest * (rest + 1)) // 2
    # The values repeat with this period: the prime 1021, or less to keep the sums exact.
    period = max(2, min(1021, EXACT_IN_F32 // sum_of_factors))
    is_correct = True
    for n in (1, 1000, 1 << 20):
        index = np.arange(n, dtype=np.int32) % period
        x = (index * (comm.rank % FACTORS + 1)).astype(np.float32)
        comm.allreduce(x, algorithm=algorithm)
        is_correct &= bool((x == index * sum_of_factors).all())
    return votes.all_true(comm, is_correct)


def predict(comm: Communicator, training: Sequence[str], args: DoctorOptions) -> int:
    """Print the predicted step time of each --compress or --strategy for a training run.

    Return the number of failures.
    """
    from hpcai.train.planning import files, resolve
    from hpcai.train.rehearsal import strategy_speed
    from hpcai.train.setup import auto_compress

    try:
        options = comm.on_root(lambda: files.read_options(training))
        from hpcai.train.settings import TrainingSettings

        settings, dataset = resolve.draft(TrainingSettings.of(options, comm.size), comm)
        tables = []
        if args.compress:
            tables.append(auto_compress.table)
        if args.strategy:
            tables.append(strategy_speed.table)
        text = "\n\n".join(table(settings, dataset, comm) for table in tables)
    except (HpcaiError, OSError, MemoryError) as error:
        if comm.rank == 0:
            print(f"hpcai.doctor: error: {one_line(error)}", file=sys.stderr)
        return 1
    if comm.rank == 0:
        print(f"\n{text}")
    return 0


if __name__ == "__main__":
    sys.exit(main())

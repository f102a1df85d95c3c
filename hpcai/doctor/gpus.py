"""Trials of GPU transfers between ranks.

`hpcai.doctor` runs each trial as a separate job, since an unsupported path may crash.

    mpirun -n 2 python -m hpcai.doctor.gpus node    # ranks of a node address each other's GPUs
    srun -N 2 -n 8 python -m hpcai.doctor.gpus mpi  # the MPI library takes addresses of GPUs

The trial of MPI caches its own result: "no" before each risky part, and "yes" after it. So it can
be started by hand too. Batch scripts ask `python -m hpcai.doctor.gpus stored` for the result, and
without one start the trial on the job's ranks, of which those of two nodes take part.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import operator
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import partial, reduce
from typing import Any

import numpy as np

from hpcai.comm.base import votes
from hpcai.comm.base.protocols import is_encrypted
from hpcai.comm.base.timing import seconds_of
from hpcai.comm.communicator import Communicator
from hpcai.comm.gpu import mpi_aware
from hpcai.comm.gpu.device import device_of
from hpcai.comm.jobs import job
from hpcai.comm.launch import visible_gpus
from hpcai.comm.launch.launcher import launch
from hpcai.comm.launch.naming import host_list
from hpcai.comm.transport.mpi import library
from hpcai.common import commands
from hpcai.common.text import counted, one_line
from hpcai.common.xp import Array, to_host
from hpcai.doctor import trial_job
from hpcai.doctor.verdicts import Finding, Verdict
from hpcai.errors import HpcaiError, UsageError
from hpcai.ops.gpu import device

SIZES = (8, 1 << 12, 1 << 17, 1 << 24)
"""Bytes of a trial's arrays. MPI libraries use different protocols for short and long messages."""

TRIAL_S = 90
"""How long a trial may take; the first use of a GPU compiles kernels."""

NOT_TRIED = 3
"""An exit code that submit/job.sh knows."""

END_S = 5
"""How long a launcher gets to end its ranks."""

TRIALS = {
    "node": {"HPCAI_REACH": "", "HPCAI_NODE": "", "HPCAI_RANKS_PER_NODE": "", "HPCAI_GPU_MPI": "0"},
    "mpi": {"HPCAI_RANKS_PER_NODE": "1", "HPCAI_GPU_MPI": "1"},
}
"""The environment variables of each trial, which force its arrays onto the path under test."""

CAUSE = re.compile(r"Segmentation fault|Bus error|Fatal Python error|^Timeout \(|\w+Error: ")
"""Finds the line that tells why a trial has ended. The launcher's own lines follow it."""

BY_HAND = "start `python -m hpcai.doctor.gpus mpi` yourself, on 2 nodes with a rank for each GPU"


def findings(comm: Communicator) -> Iterator[Finding]:
    """Yield (name, description, ok), equal on all ranks; only one without a GPU. Collective."""
    node = comm.split_by_node()
    description, xp = _local_gpu(node.rank)
    absence_reason = votes.first(comm, description if xp is None else None)
    if absence_reason is not None:
        if votes.any_true(comm, xp is not None):
            own_host = {socket.gethostname()} if xp is None else set()
            hosts = comm.allreduce_object(own_host, operator.or_)
            absence_reason = f"not on all ranks: {absence_reason} (on {host_list(hosts)})"
        yield "GPU", absence_reason, True
        return
    yield "GPU", comm.broadcast_object(description), True
    if problem := votes.first(comm, device.bf16_problem()):
        yield "  bf16 on GPUs", problem, True  # everything else works
    views = votes.distinct(node, visible_gpus.view())
    gpu_sets = votes.distinct(node, visible_gpus.accessible_gpus())
    if votes.any_true(comm, len(gpu_sets) > 1):
        yield (
            "  visible GPUs",
            "expected a node's ranks to have access to the same GPUs, got different ones: cgroups "
            "or containers isolate them, which blocks CUDA IPC; request GPUs by --gpus-per-node, "
            "or use one container a node",
            False,
        )
    elif votes.any_true(comm, len(views) > 1):
        advice = f"if PyTorch or NCCL fails, {visible_gpus.SHOW_ALL_ADVICE}"
        yield "  visible GPUs", f"differ between a node's ranks; {advice}", True
    node_names = first_two_nodes(comm)
    used_gpus = votes.distinct(node, xp.cuda.Device().pci_bus_id)
    trial_ranks = max(2, len(node_names) * comm.allreduce_object(len(used_gpus), min))
    on_node = comm.on_root(lambda: trial("node", node_names[:1]))
    yield "  between ranks", *_node(on_node)
    if is_encrypted(comm.transport):
        text = "the job encrypts its messages, so between nodes arrays go through pinned memory"
        ok = True
    else:
        name = comm.transport.describe()
        text, ok = comm.on_root(lambda: _mpi(trial("mpi", node_names, trial_ranks), name))
    yield "  GPUs and MPI", text, ok
    if "directly" in on_node and comm.size > 1:  # IPC does not crash, so this job may try it too
        transfers = device_of(comm, xp)
        yield "  this job", transfers.paths, True
        sizes = [nbytes for nbytes, name in transfers.winners.items() if name == "nccl"]
        if not sizes:
            yield "  NCCL", "not chosen; see --tune and HPCAI_ALGORITHM=nccl", True
        elif isinstance(transfers.nccl, str):
            yield "  NCCL", f"chosen, but not possible: {transfers.nccl}", False
        else:
            yield "  NCCL", f"takes arrays from {counted(min(sizes), 'byte')}", True


def first_two_nodes(comm: Communicator) -> list[str]:
    """Return the launcher's names of the job's first two nodes, or of its only one. Collective."""
    return comm.allreduce_object([trial_job.node_name(launch().name, os.environ)], _first_two)


def _first_two(a: list[str], b: list[str]) -> list[str]:
    """Return the first two distinct names of both lists; a combiner for allreduce_object."""
    return list(dict.fromkeys(a + b))[:2]


def _local_gpu(local_rank: int) -> tuple[str, Any]:
    """Return a description of this rank's GPU and cupy; without a GPU, the reason and None."""
    try:
        xp = device.gpu(local_rank)
    except UsageError as error:
        return f"none: {one_line(error)}", None
    return describe(xp), xp


def describe(xp: Any) -> str:
    """Return the current GPU's name, with the versions of its driver and of cupy."""
    driver = xp.cuda.runtime.driverGetVersion()
    cuda = f"{driver // 1000}.{driver % 1000 // 10}"
    return f"{device.describe(xp)}; driver for CUDA {cuda}, cupy {xp.__version__}"


def _node(outcome: Mapping[str, Any]) -> Verdict:
    """Describe the outcome of the trial on one node."""
    if outcome.get("directly"):
        timing = f"16 MiB reduced on 2 ranks in {1e3 * outcome['seconds']:.2f} ms"
        return f"a node's ranks address each other's GPUs ({timing})", True
    return f"arrays go through pinned memory of the hosts: {outcome['why']}", True


def _mpi(outcome: Mapping[str, Any], name: str) -> Verdict:
    """Describe the outcome of the trial of the MPI library with this name."""
    if "hosts" not in outcome:
        return f"not tried ({outcome['why']}); {BY_HAND}", True
    where = " and ".join(outcome["hosts"])
    where = f"between {where}" if len(outcome["hosts"]) > 1 else f"on {where}"
    if not outcome.get("directly"):
        verdict = (
            f"does not take addresses of GPUs {where} ({outcome['why']}): pinned memory instead"
        )
    elif outcome.get("collectives"):
        verdict = f"takes addresses of GPUs {where}"
    else:
        verdict = (
            f"takes addresses of GPUs {where}, in messages only, which is all that hpcai needs"
        )
    if "not_kept" in outcome:
        cached = (
            f"which could not be kept ({outcome['not_kept']}); set HPCAI_CACHE to a folder that "
            "all nodes see"
        )
    elif len(outcome["hosts"]) > 1:
        cached = "HPCAI_GPU_MPI=auto now uses this result"
    elif outcome.get("directly"):
        cached = "to use that between nodes, start the doctor on 2 nodes"
    else:
        cached = "the fabric may differ"
    return f"{name} {verdict}; {cached}", True


def trial(path: str, hosts: Sequence[str], ranks: int = 2) -> dict[str, Any]:
    """Run a trial as a separate job on ranks of one or two hosts.

    Returns: all that the job has reported before it ended. The key "why" explains a failure.
    """
    records, why, _ = run_job(["hpcai.doctor.gpus", path], hosts, TRIAL_S, ranks)
    return reduce(operator.or_, records, {"why": why})


def run_job(
    arguments: Sequence[str], hosts: Sequence[str], limit_s: int, ranks: int = 2
) -> tuple[list[dict[str, Any]], str, str]:
    """Run a module with its arguments on ranks of these hosts; without hosts, in one process.

    Returns: the lines of JSON that it has printed, how it has ended, and its stderr.
    """
    launched_by = launch().name if hosts else ""
    launcher = trial_job.command(launched_by, hosts, os.environ, ranks) if hosts else []
    if launcher is None:
        return [], "no launcher here is known to start a trial", ""
    command = [*launcher, *commands.python(), "-m", *arguments]
    try:
        process = subprocess.Popen(
            command,
            env=trial_job.environment(launched_by, hosts, os.environ),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
        )
    except OSError as error:
        return [], f"{command[0]} cannot be started: {error.strerror}", ""
    with process:
        printed, why, stderr = _await_end(process, limit_s)
    records = []
    for line in printed.splitlines():
        if line.startswith('{"'):
            with contextlib.suppress(ValueError):  # cut short by a crash
                records.append(json.loads(line))
    return records, why, stderr


def _await_end(process: subprocess.Popen[str], limit_s: int) -> tuple[str, str, str]:
    """Return what a trial has printed, how it has ended, and its stderr."""
    try:
        stdout, stderr = process.communicate(timeout=limit_s + trial_job.STEP_WAIT_S)
    except subprocess.TimeoutExpired as error:
        process.terminate()  # unlike SIGKILL, this lets the launcher end its ranks
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(END_S)
        process.kill()
        stdout = (error.stdout or b"").decode(errors="replace")
        return stdout, f"a trial did not end within {limit_s} s", ""
    lines = [line for line in stderr.splitlines() if line.strip()] or ["no message"]
    cause = next(filter(CAUSE.search, lines), lines[-1])
    message = one_line(RuntimeError(cause))
    return stdout, f"a trial ended with exit code {process.returncode}: {message}", stderr


def main(path: str, way: str = "") -> int:
    """Run the trial on this rank. Rank 0 prints each result as a line of JSON."""
    if path not in TRIALS:
        return _answer_script(path, way)
    signal.alarm(TRIAL_S)  # ends the process even if a library hangs
    os.environ.update(TRIALS[path], HPCAI_ALGORITHM="auto")
    comm = job.init()
    if path == "mpi" and comm.size > 2:
        host = socket.gethostname()
        takes_part = host in comm.allreduce_object([host], _first_two)
        on_two_hosts = comm.split(0 if takes_part else None)
        if on_two_hosts is None:
            return 0
        comm = on_two_hosts
    elif comm.size != 2:
        raise UsageError(f"a trial expected 2 ranks, got {comm.size}")
    xp = comm.on_all(lambda: device.gpu(launch().local_rank))
    if path == "mpi":
        _try_mpi(comm, xp)
        return 0
    seconds = _try_transfers(comm, xp)
    transfers = device_of(comm, xp)
    _report(comm, directly=transfers.peers is not None, why=transfers.why, seconds=seconds)
    return 0


def _answer_script(moment: str, way: str) -> int:
    """Without starting MPI, print the stored result of its trial. Return NOT_TRIED without one.

    moment: "stored" before a trial; "tried" or "interrupted" after it.
    way: the launcher's settings. They may change the ranks' variables, and so hide their result.
    """
    if importlib.util.find_spec("cupy") is None:
        return 0  # hpcai will get no GPU arrays
    name = library.name_before_start()
    attempt = f"an attempt with {way!r} on {name}"
    with contextlib.suppress(OSError):
        if moment == "interrupted":
            mpi_aware.keep(name, None)
            return 0
        if moment == "tried" and mpi_aware.known(name) is None:
            print("hpcai doctor, started as this job, tells whether MPI takes GPU memory")
            mpi_aware.keep(attempt, mpi_aware.Support())
    support = mpi_aware.known(name)
    if support is None:
        return NOT_TRIED if mpi_aware.known(attempt) is None else 0
    failed = "host memory, since MPI failed its trial; hpcai doctor repeats it, and tells why"
    print(f"between nodes GPU arrays go through {'CUDA-aware MPI' if support.messages else failed}")
    return 0


def _try_mpi(comm: Communicator, xp: Any) -> None:
    """Try messages, then collectives. Record each success before the next step, which may crash."""
    if not mpi_aware.takes_gpus(comm.transport):
        _report(comm, why="the job encrypts its messages")
        return
    hosts = comm.allreduce_object([socket.gethostname()], _first_two)

    def keep(support: mpi_aware.Support) -> None:
        """Cache and report what the library is known to support so far. Collective."""
        comm.barrier()  # all pairs have come so far
        if comm.rank == 0:
            try:
                mpi_aware.keep(comm.transport.describe(), support, between_nodes=len(hosts) > 1)
            except OSError as error:
                _report(comm, not_kept=str(error))
        _report(comm, hosts=hosts, directly=support.messages, collectives=support.collectives)
        comm.barrier()

    pairs = _own_pairs(comm)
    keep(mpi_aware.Support())
    for pair in pairs:
        _try_transfers(pair, xp)
    keep(mpi_aware.Support(messages=True))
    for pair in pairs:
        _try_library_collectives(pair, xp)
    keep(mpi_aware.Support(messages=True, collectives=True))


def _own_pairs(comm: Communicator) -> list[Communicator]:
    """Give each rank a partner, on the other host if there are two; return its pairs. Collective.

    MPI may work with one GPU of a node and fail with another.
    """
    hosts = comm.allgather_object(socket.gethostname())
    here = [rank for rank, host in enumerate(hosts) if host == hosts[0]]
    there = [rank for rank, host in enumerate(hosts) if host != hosts[0]]
    if not there:
        here, there = here[::2], here[1::2]
    pairs = []
    for index in range(max(len(here), len(there))):
        partners = here[index % len(here)], there[index % len(there)]
        pair = comm.split(0 if comm.rank in partners else None)
        if pair is not None:
            pairs.append(pair)
    return pairs


def _report(comm: Communicator, **results: object) -> None:
    if comm.rank == 0:
        print(json.dumps(results), flush=True)


def _values(nbytes: int, rank: int) -> Array:
    """Return a rank's f32 test pattern: small integers, so that sums are exact."""
    return (np.arange(nbytes // 4) % 1021 * (rank + 1)).astype(np.float32)


def _require_equal(comm: Communicator, x: Array, expected: Array, name: str) -> None:
    if not votes.all_true(comm, np.array_equal(to_host(x), expected)):
        raise HpcaiError(f"{name} of {counted(x.nbytes, 'byte')} are wrong")


def _try_transfers(comm: Communicator, xp: Any) -> float:
    """Send and reduce arrays of all SIZES, and return the seconds of the last all-reduce.

    Raises: HpcaiError (wrong values).
    """
    peer = 1 - comm.rank
    for nbytes in SIZES:
        own_values = _values(nbytes, comm.rank)
        peer_values = _values(nbytes, peer)
        for sender, receiver in ((xp, xp), (xp, np), (np, xp)):
            received = receiver.empty(own_values.shape, own_values.dtype)
            for request in (
                comm.irecv(received, peer),
                comm.isend(sender.asarray(own_values), peer),
            ):
                request.wait()
            _require_equal(comm, received, peer_values, "messages")
        x = comm.adopt(xp.asarray(own_values))
        _require_equal(comm, comm.allreduce(x, out=x), own_values + peer_values, "sums")
    return seconds_of(comm, lambda: device.synchronize(comm.allreduce(x, out=x)))


def _try_library_collectives(comm: Communicator, xp: Any) -> None:
    """Give GPU arrays to the library's own collectives. Raises: HpcaiError (wrong values)."""
    MPI = library.load()
    world = comm.mpi
    for nbytes in SIZES:
        rank0_halves, rank1_halves = (np.split(_values(nbytes, rank), 2) for rank in range(2))
        sums = [a + b for a, b in zip(rank0_halves, rank1_halves, strict=True)]
        # Each collective, with the parts that this rank's array must then begin with.
        calls = (
            (partial(world.Allreduce, MPI.IN_PLACE), sums),
            (partial(world.Reduce_scatter_block, MPI.IN_PLACE), [sums[comm.rank]]),
            (partial(world.Allgather, MPI.IN_PLACE), [rank0_halves[0], rank1_halves[1]]),
            (
                partial(world.Alltoall, MPI.IN_PLACE),
                [rank0_halves[comm.rank], rank1_halves[comm.rank]],
            ),
            (world.Bcast, rank0_halves),
        )
        for call, expected_parts in calls:
            x = xp.asarray(_values(nbytes, comm.rank))
            expected = np.concatenate(expected_parts)
            device.synchronize(x)
            call([MPI.buffer.fromaddress(device.address(x), x.nbytes), MPI.FLOAT])
            _require_equal(comm, x[: expected.size], expected, "MPI's collectives")


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

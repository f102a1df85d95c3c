"""One history: a seed draws the job, the way of its transfers, the program and the lateness of the
streams.
"""

from __future__ import annotations

import contextlib
import io
import random
import shutil
import tempfile
from collections import defaultdict, deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.algorithms.schedule import Pacing
from hpcai.comm.gpu import messages, mpi_aware, peers, pinned, schedules, slots, workspace
from hpcai.comm.transport.shared_memory import pool
from tests.standin.simulated import machine
from tests.support import device
from tests.support.comm.executor import let_threads_take_gpus
from tests.support.histories import calls, stalls, training

TRAINS_EVERY = 10
"""Seeds that are multiples of it train; the others mix calls."""

STALLS_EVERY = 51
"""With threads, seeds that are multiples of it let a GPU hang first."""

PROCESSES_PER_NODE = 2

_expected_of_training: dict[Any, Any] = {}
_free_slots: Any = defaultdict(deque)


class Job(NamedTuple):
    """is_aware: whether MPI takes GPU addresses.

    has_ipc: whether the GPUs of a node address each other.
    """

    ranks: int
    ranks_per_node: int
    is_aware: bool
    has_ipc: bool
    by_nccl: bool


def job_of(seed: int, world: Any) -> Job:
    draw = random.Random(f"job {seed}")
    layouts = [(2, 2), (2, 1), (4, 2), (4, 4)]
    if seed % TRAINS_EVERY:
        layouts += [(3, 3), (3, 2), (3, 1)]
    ranks, ranks_per_node = (
        draw.choice(layouts) if world is None else (world.size, PROCESSES_PER_NODE)
    )
    is_aware, has_ipc = draw.random() < 0.5, draw.random() < 0.75
    # NCCL needs a GPU for each rank, and the processes of both nodes share two.
    return Job(ranks, ranks_per_node, is_aware, has_ipc, world is None and draw.random() < 0.2)


def take_gpu(world: Any) -> None:
    """Give this process one of its node's GPUs, for all of its histories."""
    cupy = device.library("cupy")
    machine.devices = PROCESSES_PER_NODE
    cupy.cuda.Device(world.rank % PROCESSES_PER_NODE).use()


def check(seed: int, world: Any = None) -> None:
    """Run a history on GPUs and on the CPU. Raises: AssertionError if they differ.

    world: a communicator of processes that have called `take_gpu`; by default the ranks are
    threads.
    """
    cupy = device.library("cupy")
    if world is None and seed % STALLS_EVERY == 0:
        stalls.check(cupy)
    job = job_of(seed, world)
    flags = "" if seed % TRAINS_EVERY else training.flags_of(seed)

    def on_all_ranks(xp: Any) -> list[list[np.ndarray]]:
        def program(comm: Any) -> list[np.ndarray]:
            if flags:
                return _train(comm, xp, flags)
            seen = calls.run(comm, xp, seed)
            # A proof of IPC that reads too early only costs speed.
            why = comm.dispatch.device and comm.dispatch.device.why
            assert not (job.has_ipc and why), why
            return seen

        return threads.run(job.ranks, program) if world is None else [program(world.split(0))]

    with _set_up(job, are_threads=world is None), contextlib.redirect_stdout(io.StringIO()):
        key = flags, job.ranks, job.ranks_per_node, world is None
        expected = _expected_of_training.get(key) or on_all_ranks(np)
        if flags:
            _expected_of_training[key] = expected
        with _shuffled(cupy, seed):
            actual = on_all_ranks(cupy)
    for rank, (seen, right) in enumerate(zip(actual, expected, strict=True)):
        for place, (x, y) in enumerate(zip(seen, right, strict=True)):
            where = (
                f"history {seed}, {job} {flags}: result {place} of rank "
                f"{rank if world is None else world.rank}"
            )
            if flags:
                np.testing.assert_allclose(
                    x, y, rtol=1e-4, atol=2e-3 if "bf16" in flags else 1e-5, err_msg=where
                )
            else:
                np.testing.assert_array_equal(x, y, err_msg=where)


def _train(comm: Any, xp: Any, flags: str) -> list[np.ndarray]:
    folder = Path(comm.on_root(lambda: tempfile.mkdtemp(prefix="hpcai-history-")))
    try:
        return training.run(comm, xp, flags, folder)
    finally:
        if comm.rank == 0:
            shutil.rmtree(folder, ignore_errors=True)


@contextlib.contextmanager
def _set_up(job: Job, are_threads: bool) -> Iterator[None]:
    """Make the job's machine, with limits so small that short arrays take several pieces, and
    buffers are reused at once.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HPCAI_RANKS_PER_NODE", str(job.ranks_per_node))
        if not job.has_ipc:
            patch.setenv("HPCAI_REACH", "0")
        if job.by_nccl:
            patch.setenv("HPCAI_ALGORITHM", "nccl")
        if job.is_aware and are_threads:
            let_threads_take_gpus(patch)
            patch.setattr(mpi_aware, "is_allowed", lambda transport: True)
        elif job.is_aware:
            patch.setenv("STANDIN_FAULTS", "aware")
            patch.setenv("HPCAI_GPU_MPI", "1")
        if are_threads:
            patch.setattr(machine, "devices", job.ranks)
        patch.setattr(machine, "peer_access", set())
        for name in ("DEVICE_PACING", "STAGED_PACING"):
            patch.setattr(schedules, name, Pacing(segment_bytes=400, depth=2, block_bytes=4000))
        patch.setattr(schedules, "UPLOADS", 2)
        patch.setattr(pinned, "ARENAS", 2)
        patch.setattr(pool, "POOL_BYTES", 0)
        patch.setattr(workspace, "MIN_EXACT_BYTES", 3000)
        patch.setattr(peers, "SEGMENT_BYTES", 1600)
        patch.setattr(pinned, "HALF_BYTES", 800)
        patch.setattr(messages, "PIECE_BYTES", 1000)
        patch.setattr(slots, "SMALLEST_BYTES", slots.BLOCK_BYTES)
        patch.setattr(slots, "_free", _free_slots)
        yield


@contextlib.contextmanager
def _shuffled(cupy: Any, seed: int) -> Iterator[None]:
    """Shuffle the streams.

    Afterwards empty cupy's pools, so that the next history finds no right values there.
    """
    machine.shuffle(seed + 1)
    try:
        yield
    finally:
        machine.drain()
        machine.shuffle(0)
        errors, machine.errors[:] = machine.errors[:], []
        for number in range(machine.devices):
            with cupy.cuda.Device(number):
                cupy.get_default_memory_pool().free_all_blocks()
        cupy.get_default_pinned_memory_pool().free_all_blocks()
    assert not errors, f"history {seed}: {errors[0]}"

"""The machine that a job has: its description, its free memory, and the signs of noise on it."""

from __future__ import annotations

import datetime
import os
import platform
import socket
import time
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpcai import ops
from hpcai.bench.site_mpi import SiteMpi
from hpcai.comm.communicator import Communicator
from hpcai.comm.gpu.device import device_of
from hpcai.comm.launch import host, topology
from hpcai.comm.launch.launcher import launch
from hpcai.common import linux, memory
from hpcai.common.text import counted
from hpcai.common.version import __version__
from hpcai.doctor import gpus
from hpcai.ops import blas
from hpcai.ops.gpu import device

MEMORY_FRACTION = 0.5
"""The ranks of a host take at most this much of its free memory together."""

MAX_WAITING = 0.05
"""A rank that waits for a core for more than this fraction of the time is disturbed."""

MAX_LOAD = 0.1
"""A host is loaded if other programs want this fraction of its cores, and more than one core."""

SETTINGS = (
    "ALGORITHM",
    "CONNECTIONS",
    "EXECUTOR",
    "GPU_MPI",
    "LOSSLESS",
    "NODE",
    "RANKS_PER_NODE",
    "RANKS_PER_NUMA",
    "REACH",
    "ZERO_COPY",
)
"""The HPCAI_ variables that change what is measured."""

THREAD_LEVELS = ("SINGLE", "FUNNELED", "SERIALIZED", "MULTIPLE")


@dataclass(frozen=True)
class JobLayout:
    """The ranks and their nodes. `hosts` counts real machines, while nodes may be simulated."""

    ranks: int
    nodes: int
    min_ranks_per_node: int
    max_ranks_per_node: int
    hosts: int
    text: str


@dataclass(frozen=True)
class MpiSetup:
    """The rival. staged_through_host: whether GPU arrays are copied to the host for it."""

    library: str
    thread_level: str
    launcher: str
    staged_through_host: bool


@dataclass(frozen=True)
class JobMachine:
    """The machine as rank 0 sees it.

    gpu, gpu_paths: empty on CPUs. kernels: whether all ranks have them.
    """

    date: str
    host: str
    processor: str
    cores: int
    gpu: str
    hpcai: str
    kernels: bool
    python: str
    numpy: str
    blas: str
    settings: dict[str, str]
    mpi: MpiSetup
    layout: JobLayout
    gpu_paths: str = ""


def processor_name() -> str:
    """Return the processor's model, or its architecture if the kernel names no model."""
    return " ".join(linux.read_field("/proc/cpuinfo", "model name").split()) or platform.machine()


class HostSurvey:
    """Questions about the hosts of a job.

    All methods are collective, with equal answers on all ranks.

    MPI says which ranks share a host, since hpcai's nodes may be simulated.
    """

    def __init__(self, comm: Communicator, mpi: SiteMpi):
        self.comm = comm
        self.mpi = mpi
        on_host = mpi.world.Split_type(mpi.MPI.COMM_TYPE_SHARED)
        self._host_ranks = on_host.size
        self._is_first = on_host.rank == 0
        self._ranks_by_core = _ranks_by_core(on_host, mpi.MPI)
        on_host.Free()
        self._load = os.getloadavg()[0]
        self._started = time.monotonic()
        self._waited_s = _waited_for_core_s()

    def describe(self) -> JobMachine:
        """Return the description of the machine."""
        comm = self.comm
        MPI = self.mpi.MPI
        xp = self.mpi.xp
        layout = JobLayout(
            ranks=comm.size,
            nodes=len(comm.layout.nodes),
            min_ranks_per_node=comm.layout.smallest,
            max_ranks_per_node=comm.layout.largest,
            hosts=int(self.mpi.total(self._is_first)),
            text=str(comm.layout),
        )
        levels = {getattr(MPI, f"THREAD_{name}"): name for name in THREAD_LEVELS}
        setup = MpiSetup(
            library=comm.transport.describe(),
            thread_level=levels[MPI.Query_thread()],
            launcher=launch().name or "none",
            staged_through_host=self.mpi.stages,
        )
        names = [f"HPCAI_{name}" for name in SETTINGS]
        local_machine = JobMachine(
            date=datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
            host=socket.gethostname(),
            processor=processor_name(),
            cores=os.cpu_count() or 1,
            gpu="" if xp is np else gpus.describe(xp),
            hpcai=__version__,
            kernels=self.mpi.total(ops.is_native()) == comm.size,
            python=platform.python_version(),
            numpy=np.__version__,
            blas=blas.describe(),
            settings={name: os.environ[name] for name in names if os.environ.get(name)},
            mpi=setup,
            layout=layout,
            gpu_paths="" if xp is np or comm.size == 1 else device_of(comm, xp).paths,
        )
        return comm.broadcast_object(local_machine)

    def rank_bytes(self) -> int:
        """Return the memory that each rank may take, on its host and on its GPU."""
        free_bytes = memory.available()
        if self.mpi.xp is not np:
            free_bytes = min(free_bytes, device.free_bytes(self.mpi.xp))
        rank_bytes = MEMORY_FRACTION * free_bytes / self._host_ranks
        return int(self.mpi.allreduce(np.array([rank_bytes]), "min")[0])

    def noise(self) -> list[str]:
        """Return a sentence for each sign of noise on any host, since this object was made."""
        cores = min(int(np.count_nonzero(self._ranks_by_core)), host.node_cores())
        other_load = self._load - self._host_ranks  # the ranks have just started, so they may count
        is_loaded = other_load > max(1.0, MAX_LOAD * (os.cpu_count() or 1))
        waiting_fraction = (_waited_for_core_s() - self._waited_s) / (
            time.monotonic() - self._started
        )
        load = self._load if is_loaded else 0.0
        local_signs = [self._host_ranks / cores, self._ranks_by_core.max(), load, waiting_fraction]
        return signs_of_noise(
            *self.mpi.allreduce(np.array(local_signs, np.float64), "max").tolist()
        )


def signs_of_noise(ranks_per_core: float, sharing: float, load: float, waiting: float) -> list[str]:
    """Return warnings about the worst host.

    Args:
        ranks_per_core: its ranks over the cores that they may use.
        sharing: the most ranks that may run on one core.
        load: its load average if other programs load it, else 0.
        waiting: the fraction of the time in which a rank was ready to run but had no core.
    """
    warnings = []
    if ranks_per_core > 1:
        warnings.append(
            f"Cores are oversubscribed (ranks per core: {ranks_per_core:.3g}). That slows an MPI "
            "that polls far more than it slows hpcai. Start at most one rank per core.",
        )
    elif sharing > 1:
        warnings.append(
            f"Ranks are not bound to their own cores: {counted(int(sharing), 'rank')} may run on "
            "the same one. Use mpirun --bind-to core, or srun --cpu-bind=cores.",
        )
    if load:
        warnings.append(
            f"Other programs were running: a host's load average was {load:.1f} at the start.",
        )
    if waiting > MAX_WAITING:
        warnings.append(f"A rank waited for a core during {waiting:.0%} of the time.")
    return warnings


def _ranks_by_core(on_host: Any, MPI: Any) -> np.ndarray:
    """Return for each core of this host the number of ranks that may run on it."""
    allowed_cores = sorted(topology.own_cpus())
    highest_core = np.array([allowed_cores[-1]], np.int32)
    on_host.Allreduce(MPI.IN_PLACE, highest_core, MPI.MAX)
    rank_counts = np.zeros(highest_core[0] + 1, np.int32)
    rank_counts[allowed_cores] = 1
    on_host.Allreduce(MPI.IN_PLACE, rank_counts)
    return rank_counts


def _waited_for_core_s() -> float:
    """Return the seconds that the main thread has spent in a run queue; 0 if unknown."""
    # ns on a core, ns in a run queue, time slices
    fields = linux.read("/proc/self/schedstat").split()
    return 1e-9 * int(fields[1]) if len(fields) > 1 else 0.0

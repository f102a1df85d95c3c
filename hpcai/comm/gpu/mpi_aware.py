"""Whether the MPI library accepts GPU addresses (CUDA-aware MPI).

Libraries answer this question wrongly in both directions, and a wrong yes is a crash. So MPI gets
GPU addresses only if HPCAI_GPU_MPI=1, or if a trial between two nodes has succeeded (see
doctor/gpus.py). Its result is cached for the library's build, its settings and the kind of node, so
that it holds on all nodes of that kind. A failure counts only until the software changes.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from hpcai.comm.base import tuning_cache, votes
from hpcai.comm.base.protocols import Transport, is_encrypted
from hpcai.comm.launch import host
from hpcai.common import log
from hpcai.common.version import __version__

FILE = "gpu_mpi"
"""The name of the cache file with the results."""

SETTINGS = (
    "MPICH_GPU_SUPPORT_ENABLED",
    "MPIR_CVAR_ENABLE_GPU",
    "MPIR_CVAR_CH4_NETMOD",
    "MV2_USE_CUDA",
    "MVP_USE_CUDA",
    "I_MPI_OFFLOAD",
    "I_MPI_OFFLOAD_MODE",
    "I_MPI_OFI_PROVIDER",
    "PSP_CUDA",
    "PSM2_CUDA",
    "PSM3_CUDA",
    "OMPI_MCA_pml",
    "OMPI_MCA_btl",
    "OMPI_MCA_mtl",
    "OMPI_MCA_accelerator",
    "OMPI_MCA_opal_cuda_support",
    "UCX_TLS",
    "FI_PROVIDER",
    "FI_HMEM",
)
"""The variables that switch a library's GPU support, or choose transports that may lack it."""

DRIVER = Path("/proc/driver/nvidia/version")

SYSTEM = ("/usr/lib64", "/usr/lib64/ucx", "/sys/module")
SOFTWARE = re.compile(r"(lib)?(cupy|cuda|nvidia_(cu|nccl|peer)|nv_peer|gdr|ucx|uc[pt][._]|fabric)")
"""Finds the packages, libraries and kernel modules for GPUs. Their names have their versions."""


class Support(NamedTuple):
    """Which calls take GPU addresses.

    Attributes:
        messages: point-to-point calls, which are all that hpcai needs.
        collectives: the library's own, with which the benchmark compares; they may crash where
            messages work.
    """

    messages: bool = False
    collectives: bool = False


def takes_gpus(transport: Transport) -> bool:
    """Return whether `is_allowed` on all ranks. Collective."""
    return votes.all_true(transport, is_allowed(transport))


def announce_staging(transport: Transport) -> None:
    """Say once that GPU arrays go through the hosts, unless the user has chosen that."""
    if not _is_plain_mpi(transport) or os.environ.get("HPCAI_GPU_MPI") == "0":
        return
    remedy = "to try CUDA-aware MPI and NCCL, start `hpcai doctor --tune` as you start this job"
    if known(transport.describe()) is not None:
        remedy = "load an MPI that passes the trial of `hpcai doctor`"
    if os.environ.get("HPCAI_ALGORITHM") != "nccl":
        remedy += ". With HPCAI_ALGORITHM=nccl, NCCL carries gradients and parameters"
    log.notice_once(f"between nodes GPU arrays go through host memory, more slowly; {remedy}")


def _is_plain_mpi(transport: Transport) -> bool:
    return hasattr(transport, "library_allreduce") and not is_encrypted(transport)


def is_allowed(transport: Transport) -> bool:
    """Return whether this rank may give MPI the addresses of GPUs in messages."""
    return _support(transport, between_nodes=True).messages


def collectives_take_gpus(transport: Transport, nodes: int) -> bool:
    """Return whether the library's collectives take GPU addresses on all ranks. Collective."""
    return votes.all_true(transport, _support(transport, between_nodes=nodes > 1).collectives)


def _support(transport: Transport, between_nodes: bool) -> Support:
    """Return which calls take GPU addresses, by $HPCAI_GPU_MPI or else by the cached trial."""
    if not _is_plain_mpi(transport):
        return Support()
    setting = os.environ.get("HPCAI_GPU_MPI") or "auto"
    if setting != "auto":
        return Support(messages=setting == "1", collectives=setting == "1")
    support, _ = _stored(transport.describe(), between_nodes)
    return support


def known(library: str, between_nodes: bool = True) -> Support | None:
    """Return the cached result for the MPI library of this name; None if a trial is due."""
    support, software = _stored(library, between_nodes)
    return support if support.messages or software == _software() else None


def _stored(library: str, between_nodes: bool) -> tuple[Support, str]:
    return tuning_cache.read(FILE, _parse).get(_key(library, between_nodes), (Support(), ""))


def keep(library: str, support: Support | None, between_nodes: bool = True) -> Path:
    """Cache the result, or forget it, and return the file's path. Raises: OSError."""
    entry = {} if support is None else support._asdict() | {"software": _software()}
    return tuning_cache.write(FILE, {_key(library, between_nodes): entry})


def _parse(entry: Mapping[str, Any]) -> tuple[Support, str]:
    """Return a result, and the software with which it was found."""
    support = Support(messages=entry["messages"] is True, collectives=entry["collectives"] is True)
    return support, entry.get("software", "")


def _software() -> str:
    """Return a digest of what else decides a trial: driver, modules, packages and transports."""
    facts = {__version__, os.environ.get("LOADEDMODULES", "")}
    with contextlib.suppress(OSError):
        facts.add(DRIVER.read_text())
    libraries = os.environ.get("LD_LIBRARY_PATH", "").split(":")
    for folder in filter(os.path.isabs, [*libraries, *sys.path, f"{sys.prefix}/lib", *SYSTEM]):
        with contextlib.suppress(OSError):
            facts.update(filter(SOFTWARE.match, os.listdir(folder)))
    return hashlib.sha256(repr(sorted(facts)).encode()).hexdigest()[:16]


def _key(library: str, between_nodes: bool) -> str:
    settings = [f"{name}={os.environ[name]}" for name in SETTINGS if name in os.environ]
    where = "between nodes" if between_nodes else "on one node"
    return ", ".join(
        [library, *_library_files(), *settings, f"{where} of {tuning_cache.machine()}"]
    )


def _library_files() -> list[str]:
    """Return names and sizes of MPI's libraries.

    Sites build one version with and without CUDA; paths change with staging.
    """
    files = []
    for path in map(Path, host.mapped_files()):
        if path.name.startswith("libmpi"):
            with contextlib.suppress(OSError):
                files.append(f"{path.name} of {path.stat().st_size} bytes")
    return sorted(files)

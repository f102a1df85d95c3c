"""Whether the MPI library accepts GPU addresses (CUDA-aware MPI).

Libraries answer this question wrongly in both directions, and a wrong yes is a crash. So MPI gets
GPU addresses if HPCAI_GPU_MPI=1, if a trial between two nodes has succeeded (doctor/gpus.py), or if
the library says yes, no trial has failed, and a short *proof* passes. A proof that does not end
counts as a failed trial.

A trial's result is cached for the library's build, its settings and the kind of node, so that it
holds on all nodes of that kind. A failure counts only until the software changes.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.base import tuning_cache, votes
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.protocols import Transport, is_encrypted
from hpcai.comm.executors.python import LANE
from hpcai.comm.gpu.memory import DeviceBytes
from hpcai.comm.launch import host
from hpcai.comm.transport.mpi import abi
from hpcai.comm.watchdog import streams
from hpcai.common import log
from hpcai.common.text import one_line
from hpcai.common.version import __version__
from hpcai.errors import LaunchError, RankFailed
from hpcai.ops import native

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

PROOF_BYTES = 64, 256 << 10
"""Libraries send short and long messages by different protocols."""

STARTED = time.time()
"""A failure that was cached later may only be a proof under way, in another group of this job."""

_proven: set[str] = set()
"""The libraries that have passed a proof between nodes in this process."""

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


class _Result(NamedTuple):
    """A cached trial, with the software and the time of its making."""

    support: Support = Support()
    software: str = ""
    time: float = 0.0


def takes_gpus(transport: Transport) -> bool:
    """Return whether `is_allowed` on all ranks. Collective."""
    return votes.all_true(transport, is_allowed(transport))


def prove(transport: Transport, layout: NodeLayout, xp: Any) -> bool:
    """If the library says on all ranks that it takes GPU addresses, try that. Collective.

    Raises: LaunchError if a message fails. If one crashes, the process exits with the same words.
    """
    if not votes.all_true(transport, _is_claimed(transport)):
        return False
    library = transport.describe()
    is_kept = transport.broadcast_object(transport.rank == 0 and _try_to_keep(library, Support()))
    remedy = "the next start goes through host memory" if is_kept else "set HPCAI_GPU_MPI=0"
    words = f"{library} says that it is CUDA-aware, but failed on GPU memory"
    native.kernels().set_last_words(f"hpcai: {words}; {remedy}\n")
    try:
        is_right = votes.all_true(transport, _pass_around(transport, layout, xp))
    except RankFailed:
        raise
    except RuntimeError as error:  # MPI's, CUDA's, or a timeout
        raise LaunchError(f"{words} ({one_line(error)}); {remedy}") from None
    finally:
        native.kernels().set_last_words("")
    if transport.rank == 0 and is_right:
        _try_to_keep(library, None)  # the doctor's longer trial stays due
    elif transport.rank == 0:
        log.notice_once(f"{words}, with wrong bytes; GPU arrays go through host memory")
    if is_right and len(layout.nodes) > 1:
        _proven.add(library)
    return is_right


def has_proven(transport: Transport) -> bool:
    """Return whether this transport's library has passed a proof between nodes."""
    return bool(_proven) and _is_plain_mpi(transport) and transport.describe() in _proven


def _is_claimed(transport: Any) -> bool:
    """Return whether the library says yes, and neither the user nor a failed trial says no."""
    if not _is_plain_mpi(transport) or os.environ.get("HPCAI_GPU_MPI") not in (None, "", "auto"):
        return False
    if not abi.says_cuda_aware(transport.MPI):
        return False
    stored = _stored(transport.describe(), between_nodes=True)
    return stored.support.messages or stored.software != _software() or stored.time >= STARTED


def _try_to_keep(library: str, support: Support | None) -> bool:
    with contextlib.suppress(OSError):
        return bool(keep(library, support))
    return False


def _pass_around(transport: Any, layout: NodeLayout, xp: Any) -> bool:
    """Send GPU memory to a rank of the next node, and return whether all that arrived is right."""
    layout = layout if len(layout.nodes) > 1 else layout.flat
    nodes = layout.nodes
    node, local_rank = layout.locate(transport.rank)
    following = nodes[(node + 1) % len(nodes)]
    sources = nodes[node - 1][local_rank :: len(nodes[node])]
    is_right = True
    for nbytes in PROOF_BYTES:
        values = (np.arange(nbytes) % 251 + 1).astype(np.uint8)
        sent = xp.asarray(values)
        received = xp.zeros((len(sources), nbytes), np.uint8)
        streams.synchronize(xp.cuda.get_current_stream().record(), transport, "a proof of MPI")
        rows = zip(map(DeviceBytes.of, received), sources, strict=True)
        messages = [transport.receive(row, source, LANE) for row, source in rows]
        to = following[local_rank % len(following)]
        messages.append(transport.send(DeviceBytes.of(sent), to, LANE))
        for message in messages:
            message.wait()
        is_right &= bool((received.get() == values).all())
    return is_right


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
    """Return which calls take GPU addresses, by $HPCAI_GPU_MPI, a trial or a proof."""
    if not _is_plain_mpi(transport):
        return Support()
    setting = os.environ.get("HPCAI_GPU_MPI") or "auto"
    if setting != "auto":
        return Support(messages=setting == "1", collectives=setting == "1")
    support = _stored(transport.describe(), between_nodes).support
    return support._replace(messages=support.messages or has_proven(transport))


def known(library: str, between_nodes: bool = True) -> Support | None:
    """Return the cached result for the MPI library of this name; None if a trial is due."""
    support, software, _ = _stored(library, between_nodes)
    return support if support.messages or software == _software() else None


def _stored(library: str, between_nodes: bool) -> _Result:
    return tuning_cache.read(FILE, _parse).get(_key(library, between_nodes), _Result())


def keep(library: str, support: Support | None, between_nodes: bool = True) -> Path:
    """Cache the result, or forget it, and return the file's path. Raises: OSError."""
    circumstances = {"software": _software(), "time": time.time()}
    entry = {} if support is None else support._asdict() | circumstances
    return tuning_cache.write(FILE, {_key(library, between_nodes): entry})


def _parse(entry: Mapping[str, Any]) -> _Result:
    support = Support(messages=entry["messages"] is True, collectives=entry["collectives"] is True)
    return _Result(support, entry.get("software", ""), float(entry.get("time", 0)))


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

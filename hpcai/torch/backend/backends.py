"""Decides which process groups use hpcai although the program asks for another backend.

PyTorch makes every group in one function, which this module wraps. The wrapper passes "hpcai" on,
and afterwards restores the name that the program gave, since programs and libraries choose their
code by `torch.distributed.get_backend()`.

    the program asks for    after `import hpcai.torch`    under `python -m hpcai.torch`
    no backend              hpcai                         hpcai
    "mpi"                   hpcai, unless PyTorch has it  hpcai
    "ccl"                   hpcai, unless Intel has it    hpcai
    "gloo"                  Gloo, with a warning          hpcai
    "cpu:NAME,cuda:nccl"    as for NAME                   hpcai

On a machine with a GPU, a group stays with PyTorch if it could take GPU tensors there, as Gloo can.
hpcai's group takes only CPU tensors, and a group that is written in Python has one backend.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
import sys
import warnings
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from hpcai.comm import stacks, timeouts
from hpcai.comm.launch import identity
from hpcai.comm.launch.launcher import launch
from hpcai.common import log, patches, torch_groups
from hpcai.common.commands import as_typed
from hpcai.common.log import advisory
from hpcai.common.text import counted
from hpcai.errors import LaunchError
from hpcai.torch.backend import start
from hpcai.torch.backend.group import ProcessGroupHpcai, waits_limited
from hpcai.torch.backend.work import seconds

UNNAMED = "undefined"
"""PyTorch's name for the backend of a group for which the program named none."""

HAS_OWN_MPI = dist.is_mpi_available()
"""Whether PyTorch was built with its own backend "mpi", which its wheels are not."""


class NoGpu(LaunchError, RuntimeError, ValueError):
    """NCCL was asked for without a GPU.

    Programs that then try another backend catch one of PyTorch's two errors.
    """

    everywhere = True


class _Replacement:
    """Which backends this process replaces.

    Attributes:
        names: the backends that `substitute` replaces.
        kept: those of `names` that stay if they are not named for the CPU alone, as in "cpu:gloo".
        pid: this process; its forked children are not ranks, and replace nothing.
        announces: whether rank 0 prints what was replaced.
        has_group: whether the program has made a group.
        has_mpi_order: whether the default group numbers all ranks as MPI does.
        printed: the lines printed so far; none is repeated.
        listeners: functions to call after the program has made its first group.
    """

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.kept: set[str] = set()
        self.substitute = "hpcai"
        self.pid = os.getpid()
        self.announces = False
        self.has_group = False
        self.has_mpi_order = True
        self.printed: set[str] = set()
        self.listeners: list[Callable[[], object]] = []


_replacement = _Replacement()


@functools.cache
def install() -> None:
    """Wrap PyTorch's group creation, and offer the backend to libraries that choose their own."""
    if not patches.apply("choice of backend", _new_process_group_helper=_with_replaced_backend):
        return
    if not HAS_OWN_MPI:
        _replacement.names.add("mpi")
        # PyTorch prints this on each rank for accelerate's arguments. The ranks are compared with
        # MPI's instead.
        warnings.filterwarnings("ignore", "For MPI backend, world_size")
    timeouts.extend_waits(torch_groups.longest_timeout_s())  # of groups from before the import
    if dist.is_initialized() and dist.get_rank() == 0 and dist.get_backend() == "gloo":
        say(
            "warning: the process group was made before hpcai.torch was imported, and runs over "
            "Gloo, so hpcai does not speed it up. Put `import hpcai.torch` first, and call "
            'init_process_group("hpcai")'
        )
    if start.is_mpi_rank():
        patches.apply(
            'backend "mpi"',
            _MPI_AVAILABLE=lambda _: True,
            default_device_backend_map=patches.adding({} if has_gpu() else {"cpu": "hpcai"}),
        )
        if not has_gpu():
            _replacement.names.add(UNNAMED)
            _tell_accelerate_to_use_cpu(start.world_size())


def replace_all(substitute: str, nccl_too: bool = False, job_has_gpu: bool = False) -> None:
    """Use this backend, "hpcai" or "gloo", for all CPU groups, whatever the program asks for.

    Args:
        nccl_too: whether it also replaces "nccl", as with --cuda-as-cpu.
        job_has_gpu: whether any rank has one. All ranks must choose the same backend.
    """
    _replacement.names = {"gloo", "mpi", "ccl"}
    if not job_has_gpu:
        _replacement.names.add(UNNAMED)
    elif substitute == "hpcai" and not identity.encrypts():  # which would refuse these backends
        _replacement.kept = {"gloo", "mpi"} if HAS_OWN_MPI else {"gloo"}
    if nccl_too:
        _replacement.names.add("nccl")
    _replacement.substitute = substitute
    _replacement.announces = True
    start.ignoring_master_addr.add(os.getpid())
    if "choice of backend" in patches.applied:
        patches.apply(
            "default backend of the command",
            _MPI_AVAILABLE=lambda _: substitute == "hpcai",
            default_device_backend_map=patches.adding({"cpu": "gloo"}),
        )
    if not has_gpu():
        _tell_accelerate_to_use_cpu(start.all_ranks().size)


def after_first_group(listener: Callable[[], object]) -> None:
    """Call the function once, after the program has made a process group."""
    _replacement.listeners.append(listener)


def is_rank() -> bool:
    """Return whether this process is a rank of MPI, and not a child or a worker of torchrun."""
    # `hpcai torch` announces, and sets torchrun's variables for the program.
    return os.getpid() == _replacement.pid and (_replacement.announces or start.is_mpi_rank())


def keeps(backend: str) -> bool:
    """Return whether `hpcai torch` leaves this backend to PyTorch only because of a GPU."""
    return backend in _replacement.kept


def has_made_group() -> bool:
    """Return whether this process has ever made a process group."""
    return _replacement.has_group


def has_gpu() -> bool:
    """Return whether PyTorch can use an accelerator here.

    Counting devices does not start CUDA, which would forbid forks.
    """
    kind = torch._C._get_accelerator().type
    return kind != "cpu" and getattr(torch, kind).device_count() > 0


@advisory()
def say(text: str) -> None:
    """Print a line to stderr, unless it was printed before."""
    if text not in _replacement.printed:
        _replacement.printed.add(text)
        if text.startswith("warning: "):
            log.warn(text.removeprefix("warning: "), "hpcai.torch")
        else:
            print(f"hpcai.torch: {text}", file=sys.stderr, flush=True)


def _tell_accelerate_to_use_cpu(ranks: int) -> None:
    """Tell accelerate and Trainer to use the CPU.

    Otherwise they make no group without a GPU, and each rank trains alone.
    """
    if ranks > 1:
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")


def _with_replaced_backend(make_group: Callable[..., Any]) -> Callable[..., Any]:
    """Return PyTorch's function that makes a group and its store, with the backend replaced."""
    signature = inspect.signature(make_group)

    @functools.wraps(make_group)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        """Make the group with the substitute backend, if any; return the group and its store."""
        arguments = signature.bind(*args, **kwargs).arguments
        requested = arguments["backend"]
        substitute = _choose_substitute(str(requested), arguments)
        if substitute != "hpcai" and arguments["group_size"] != 1 and identity.encrypts():
            advice = f'ask for the backend "hpcai", or run {command(launch().size)}'
            raise identity.refusal(
                f'a process group with the backend "{substitute or requested}"', advice
            )
        _announce(str(requested), substitute, arguments)
        if substitute == "hpcai":
            arguments["timeout"] = start.resolve_timeout(arguments["timeout"])
            arguments.pop("device_id", None)  # a new group inherits the default group's GPU
        backend = dist.Backend(substitute) if substitute else requested
        group, store = make_group(**arguments | {"backend": backend})
        if store is not None:  # else this rank is not a member
            pg_map = distributed_c10d._world.pg_map
            _, group_store = pg_map[group]
            # get_backend() reads this entry, and must return what the program asked for.
            pg_map[group] = (requested, group_store)
        if substitute != "hpcai":
            stacks.details["collectives"] = _collectives_so_far
            timeouts.extend_waits(torch_groups.longest_timeout_s())
        if keeps(requested) and not arguments["global_ranks_in_group"]:
            timeouts.extend_waits(arguments["timeout"].total_seconds())
        _replacement.has_group = True
        while _replacement.listeners:
            listener = _replacement.listeners.pop()
            listener()
        return group, store

    return wrapper


def _collectives_so_far() -> dict[str, int] | None:
    """Return how many collectives each of PyTorch's own groups has begun, for a stall report."""
    counts = {}
    for group, name in list(distributed_c10d._world.pg_names.items()):
        if isinstance(group, ProcessGroupHpcai):
            continue
        with contextlib.suppress(AttributeError, RuntimeError):  # not every backend tells
            backends = map(group._get_backend, group._device_types)
            counts[name] = sum(backend._get_sequence_number_for_group() for backend in backends)
    return counts or None


def _choose_substitute(requested: str, arguments: dict[str, Any]) -> str:
    """Return the backend to use instead of `requested`; empty if PyTorch makes the group as asked.

    For "mpi" PyTorch passes no store, rank and size; this function puts them into `arguments`.
    Raises: NoGpu.
    """
    cpu_backend = _cpu_backend("nccl" if requested == "cuda:nccl" else requested)
    if cpu_backend == "nccl" and "nccl" not in _replacement.names and not has_gpu():
        advice = command(arguments["group_size"], "--cuda-as-cpu ")
        raise NoGpu(
            f'the program asks for the backend "{requested}", which needs a GPU, and PyTorch finds '
            f"none. To train on CPUs, run {advice}"
        )
    if keeps(requested) or ("," in requested and (_replacement.kept or has_gpu())):
        return ""
    is_ccl_by_import = cpu_backend == "ccl" and "ccl" not in _replacement.names
    if cpu_backend == "hpcai" or (is_ccl_by_import and start.serves_ccl()):
        return "hpcai"
    if cpu_backend not in _replacement.names or os.getpid() != _replacement.pid:
        return ""
    if arguments["group_size"] == -1:  # as PyTorch passes it for "mpi"
        store, rank, size = start.rendezvous_by_mpi("", arguments["timeout"])
        arguments["group_rank"] = rank
        arguments["group_size"] = size
        arguments["store"] = dist.PrefixStore("default_pg", store)
    world = start.ranks_for_group(arguments["global_ranks_in_group"])
    rank, size = _position(arguments)
    if size != world.size:
        return "gloo"
    if not arguments["global_ranks_in_group"]:  # this is the default group
        with waits_limited(world, seconds(start.resolve_timeout(arguments["timeout"]))):
            _replacement.has_mpi_order = start.has_mpi_order(rank, world)
    if _replacement.has_mpi_order and rank == world.rank:
        return _replacement.substitute
    return "gloo"


def _cpu_backend(requested: str) -> str:
    """Return the CPU backend of a name or of a list such as "cpu:gloo,cuda:nccl"; else ""."""
    if ":" not in requested:
        return requested
    for pair in requested.split(","):
        if pair.startswith("cpu:"):
            return pair.removeprefix("cpu:")
    return ""


def _position(arguments: dict[str, Any]) -> tuple[int, int]:
    """Return the rank and size in PyTorch's default group, which may be the one being made."""
    if arguments["global_ranks_in_group"]:
        return dist.get_rank(), dist.get_world_size()
    return arguments["group_rank"], arguments["group_size"]


def _announce(requested: str, substitute: str, arguments: dict[str, Any]) -> None:
    """On rank 0, print what was replaced, or warn that the default group falls back to Gloo."""
    rank, size = _position(arguments)
    if rank or arguments["global_ranks_in_group"] or os.getpid() != _replacement.pid:
        return
    name = "no backend" if requested == UNNAMED else f'"{requested}"'
    if substitute == _replacement.substitute:
        if _replacement.announces and requested != substitute:
            say(
                f"the program asks for {name}; {substitute} is used for this process group and all "
                "later groups for CPU tensors"
            )
    elif substitute == "gloo":
        ranks = start.all_ranks().size
        cause = f"MPI has {counted(ranks, 'rank')}"
        if ranks == size:
            cause = "its rank numbers differ from MPI's"
        say(
            f"warning: a process group of {size} runs over Gloo, since {cause}. hpcai does not "
            f"speed it up. Start with mpirun -n {size}, and call init_process_group without rank= "
            "and world_size="
        )
    elif size > 1 and not substitute and _cpu_backend(requested) in ("gloo", UNNAMED):
        if requested == "gloo" and (_replacement.kept or has_gpu()):
            say(
                "warning: a GPU is visible and hpcai takes only CPU tensors, so the program keeps "
                "Gloo and gets no faster. If it trains on GPUs, no action is needed. If it trains "
                f"on CPUs only, hide the GPUs: run CUDA_VISIBLE_DEVICES= {command(size)}"
            )
        elif _replacement.kept or has_gpu():
            say(
                f"warning: the program asks for {name} and a GPU is visible, so hpcai is not "
                "used: collectives run over PyTorch's own backends. For GPU tensors, no action is "
                "needed. To use hpcai for CPU tensors, give their collectives "
                'group=dist.new_group(backend="hpcai")'
            )
        else:
            say(
                f"warning: the program asks for {name} and runs over Gloo, so hpcai does not "
                f'speed it up. Call init_process_group("hpcai"), or start it with: {command(size)}'
            )


def command(ranks: int, options: str = "", program: str = "PROGRAM.py ARGUMENTS") -> str:
    """Return the command that runs a program over hpcai."""
    return f"mpirun -n {ranks} {as_typed('hpcai.torch')} {options}{program}"

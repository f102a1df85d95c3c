"""How a process group of PyTorch starts from MPI: who is which rank, where the store is, and what is refused."""

from __future__ import annotations

import atexit
import ctypes
import functools
import os
import socket
import zlib
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d
from torch.distributed.rendezvous import _env_rendezvous_handler, _query_to_dict, _rendezvous_handlers

from hpcai.comm import job
from hpcai.comm.communicator import Communicator
from hpcai.comm.launch import host
from hpcai.comm.launch.launcher import launch
from hpcai.comm.watchdog import timeouts
from hpcai.errors import LaunchError
from hpcai.torch import background
from hpcai.torch.group import Group

NAMES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
"""Variables by which programs for PyTorch know their place."""

TAGS = 1 << 15


def register() -> None:
    """Make the backend known to PyTorch, have `env://` ask MPI unless MASTER_ADDR is set, and set NAMES under a launcher."""
    dist.Backend.register_backend("hpcai", _create, extended_api=True, devices=["cpu"])
    _rendezvous_handlers["env"] = _meet
    dist.monitored_barrier = distributed_c10d.monitored_barrier = _monitored_barrier(dist.monitored_barrier)
    said = launch()
    if said.name and "RANK" not in os.environ and "MASTER_ADDR" not in os.environ:
        values = said.rank, said.size, said.local_rank, said.local_size
        os.environ.update({name: str(value) for name, value in zip(NAMES, values, strict=True)})


def _monitored_barrier(earlier: Callable[..., None]) -> Callable[..., None]:
    """torch.distributed.monitored_barrier, which asks for Gloo by its name, for groups of this backend too."""

    @functools.wraps(earlier)
    def called(group: Any = None, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        of = distributed_c10d._get_default_group() if group is None else group
        if isinstance(of, Group):
            of.monitored_barrier(timedelta(seconds=timeout) if isinstance(timeout, float) else timeout, wait_all_ranks)
        else:
            earlier(group, timeout, wait_all_ranks)

    return called


def _create(options: Any, _: Any) -> Group:
    """The process group with these options, for torch.distributed, which calls this on the members alone."""
    world = job.init()
    members = options.global_ranks_in_group
    if not members:
        _compare(options.group_rank, options.group_size, world)
    comm = world.group(members, zlib.crc32(options.group_id.encode()) % TAGS) if members else world
    given = options.timeout != dist.default_pg_timeout
    comm.limit_waits(options.timeout.total_seconds() if given else timeouts.timeout_s())
    if not members:
        atexit.register(background.settle)  # runs before hpcai tells the others that this rank has ended
    return Group(comm, options.store, owns=bool(members))


def _compare(rank: int, size: int, world: Communicator) -> None:
    """Refuse what another launcher, or the program, says of this rank if MPI says something else."""
    if (rank, size) == (world.rank, world.size):
        return
    if world.size == 1:
        raise LaunchError(
            f"torch.distributed takes this process for rank {rank} of {size}, but MPI started it alone. Start the program with "
            f"mpirun -n {size} python ... instead of torchrun; then RANK, WORLD_SIZE and MASTER_ADDR need not be set"
        )
    raise LaunchError(
        f"torch.distributed takes this process for rank {rank} of {size} (RANK and WORLD_SIZE, or the arguments of "
        f"init_process_group), but for MPI it is rank {world.rank} of {world.size}: leave them out, and MASTER_ADDR too"
    )


def _compare_said(arguments: Mapping[str, str], world: Communicator) -> None:
    """`_compare` what `init_process_group` was given, else RANK and WORLD_SIZE."""
    rank = arguments.get("rank", os.environ.get("RANK", world.rank))
    size = arguments.get("world_size", os.environ.get("WORLD_SIZE", world.size))
    _compare(int(rank), int(size), world)


def _meet(url: str, timeout: timedelta = dist.default_pg_timeout, **more: Any) -> Iterator[tuple[Any, int, int]]:
    """As PyTorch's own way from `env://` to a store, unless MASTER_ADDR is not set: then rank 0 opens one, and MPI says where.

    Raises: LaunchError if variables say something else than MPI, for which ranks would wait in vain.
    """
    if "MASTER_ADDR" in os.environ:
        by_mpi = launch().name not in ("", "srun")  # srun may start torchrun, or ranks for NCCL without MPI
        if by_mpi and "TORCHELASTIC_RUN_ID" not in os.environ:
            world = job.init()  # also for other backends, so that an error on one rank ends the others, which would wait
            _compare_said({}, world)
        yield from _env_rendezvous_handler(url, timeout, **more)
        return
    world = job.init()
    _compare_said(_query_to_dict(url.partition("?")[2]), world)
    yield _store(world, timeout), world.rank, world.size


def _store(world: Communicator, timeout: timedelta) -> Any:
    """A store that rank 0 serves: on one host to that host alone."""
    here = world.allgather_object(host.boot_id())
    place, served = ("", 0), None
    if world.rank == 0:
        address = "127.0.0.1" if len(set(here)) == 1 else (host.ipv4_addresses() or [socket.gethostname()])[0]
        door = socket.create_server((address, 0))
        place = door.getsockname()[:2]
        served = dist.TCPStore(*place, world.size, True, timeout, False, master_listen_fd=door.detach(), use_libuv=False)
    address, port = world.allgather_object(place)[0]
    store = served or dist.TCPStore(address, port, world.size, False, timeout, False, use_libuv=False)
    world.barrier()  # else rank 0 might be through with its work, and its store closed, before others have found it
    return store


# Memory that a step frees stays with the process, for the next step.
#
# Each step frees its gradients. By itself glibc's malloc gives free memory at its end back to the system, and the next step gets
# it
# anew, page by page: without DistributedDataParallel, whose buckets stay, a quarter of a small model's step on a virtual machine
# (bench/results/torch.md).


TRIM_THRESHOLD, MMAP_THRESHOLD = -1, -3
"""Numbers of mallopt's options, from malloc.h."""

KEPT_BYTES = 1 << 30
"""So much free memory at most is kept at the end."""

ALONE_BYTES = 32 << 20
"""Longer arrays get memory of their own, which goes back when they are freed. To this length malloc goes by itself in time."""

SET_BY_USERS = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "GLIBC_TUNABLES")
"""Variables by which people choose themselves."""


def keep_freed() -> None:
    """Have malloc keep what is freed, unless one of SET_BY_USERS is set. Other C libraries than glibc stay as they are."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None and not any(name in os.environ for name in SET_BY_USERS):
        mallopt(MMAP_THRESHOLD, ALONE_BYTES)
        mallopt(TRIM_THRESHOLD, KEPT_BYTES)

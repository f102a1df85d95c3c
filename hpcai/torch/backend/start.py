"""Registers the backend with PyTorch, and starts process groups from MPI: ranks and the store."""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import resource
import socket
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from typing import Any
from urllib.parse import parse_qsl, urlparse

import numpy as np
import torch
import torch.distributed as dist

from hpcai.comm import Communicator, descriptors, ended_peers, job, queued, tagged, timeouts, votes
from hpcai.comm.launch import host, without_mpi
from hpcai.comm.launch.launcher import launch
from hpcai.common import environment, patches
from hpcai.common.text import counted
from hpcai.errors import LaunchError
from hpcai.torch.backend import (
    background,
    debugging,
    ended_groups,
    signal_handlers,
    versions,
)
from hpcai.torch.backend.calls import refusals_as_invalid_call
from hpcai.torch.backend.group import (
    GroupMessages,
    ProcessGroupHpcai,
    ready_for_call,
    waits_limited,
)
from hpcai.torch.backend.work import seconds

TAGS = 1 << 15
"""The number of MPI tags into which the names of groups are hashed."""

STORE_FILES = 8
"""The descriptors that PyTorch's store takes besides those of its connections."""

_exported: list[tuple[int, int]] = []
"""If `register` has set RANK and the like, the local rank and size from the launcher."""

_last_default: list[GroupMessages] = []
"""The messages of the last default group, if there was one."""

ignoring_master_addr: set[int] = set()
"""The ID of this process, if its ranks meet through MPI even though MASTER_ADDR is set.

Forked children have other IDs.
"""

trainer_defaults: dict[str, int] = {}
"""The arguments that give Lightning's Trainer all ranks, under `hpcai torch` on CPUs."""

before_rendezvous: list[Callable[[], object]] = []
"""Functions to call before all ranks meet to make the default group."""


@functools.cache
def register() -> None:
    """Register the backend, and let `env://` use MPI. This is also the entry point for PyTorch.

    Under a launcher, also set RANK and the like.
    """
    dist.Backend.register_backend("hpcai", _create, extended_api=True, devices=["cpu"])
    if "CCL" not in dist.Backend._plugins:  # Intel's bindings have not been imported
        dist.Backend.register_backend("ccl", _create, extended_api=True, devices=["cpu"])
    patches.apply("flight recorder", _FR_SELF_RECORDING_BACKENDS=patches.adding({"hpcai", "ccl"}))
    patches.apply("rendezvous", _rendezvous_handlers=_with_own_rendezvous)
    patches.apply("monitored barrier", monitored_barrier=_monitored_barrier)
    if "MASTER_ADDR" in os.environ and ("LOCAL_RANK" in os.environ or not is_mpi_rank()):
        return  # the batch script numbers the ranks in its own way
    if launch().name and "RANK" not in os.environ:
        launched = job.position()
        set_rank_variables(launched.rank, launched.size, launched.local_rank, launched.local_size)
        _exported.append((launched.local_rank, launched.local_size))
        job.first_guest_listeners.append(_correct_variables_of_part)
        _correct_variables_of_part()


def is_mpi_rank() -> bool:
    """Return whether an MPI launcher started this process, not torchrun or multiprocessing."""
    launched = launch()
    speaks_mpi = launched.name != "srun" or "PMI_RANK" in os.environ or "PMIX_RANK" in os.environ
    is_child = without_mpi.is_torchrun_worker() or any(
        word.startswith("from multiprocessing.") for word in sys.orig_argv
    )
    if not launched.name or not speaks_mpi or is_child:
        return False
    return os.environ.get("WORLD_SIZE") in (None, str(launched.size), str(world_size()))


def serves_ccl() -> bool:
    """Return whether the backend "ccl" is hpcai, and not Intel's."""
    return dist.Backend._plugins["CCL"].creator_fn is _create


def set_rank_variables(rank: int, size: int, local_rank: int, local_size: int) -> None:
    """Set RANK, WORLD_SIZE, LOCAL_RANK, LOCAL_WORLD_SIZE, and DeepSpeed's LOCAL_SIZE."""
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(size))
    _set_local_variables(local_rank, local_size)


def _set_local_variables(local_rank: int, local_size: int) -> None:
    # A LOCAL_SIZE that has another value is the user's own.
    if os.environ.get("LOCAL_SIZE") in (None, os.environ.get("LOCAL_WORLD_SIZE")):
        os.environ["LOCAL_SIZE"] = str(local_size)
    os.environ.update(LOCAL_RANK=str(local_rank), LOCAL_WORLD_SIZE=str(local_size))


def _correct_variables_of_part() -> None:
    """Correct RANK and the like at once if the program's ranks are only a part of the job.

    Libraries read these variables before they make a group.
    """
    if _exported and job.is_part():
        all_ranks()  # called for its correction of the variables


def world_size() -> int:
    """Return the number of this program's ranks; in a job of one program, without starting MPI."""
    return job.default().size if job.is_part() else job.position().size


def all_ranks() -> Communicator:
    """Return the communicator whose ranks are PyTorch's ranks, ready for a call from this thread.

    If they are a part of the job, correct the variables that `register` has set.
    """
    world = ready_for_call(job.chosen())
    if _exported and job.is_part():
        _exported.clear()
        node = world.split_by_node()
        set_rank_variables(world.rank, world.size, node.rank, node.size)
    elif _exported:
        _correct_local_variables()
    return world


def _correct_local_variables() -> None:
    """Replace the launcher's estimate of the local rank and size by MPI's, if they differ."""
    launched = launch()
    local = launched.local_rank, launched.local_size
    if _exported != [local]:
        _exported[:] = [local]
        _set_local_variables(*local)


def resolve_timeout(timeout: timedelta) -> timedelta:
    """Return a group's timeout: the program's, else the user's for hpcai, else PyTorch's."""
    is_set = timeouts.policy.limit_s or environment.value_of("TIMEOUT_S")
    # PyTorch passes its constant itself if the program gave no timeout. An equal timeout from the
    # program is another object.
    if timeout is dist.default_pg_timeout and is_set:
        return timedelta(seconds=timeouts.communicator_timeout_s())
    return timeout


def _monitored_barrier(original: Callable[..., None]) -> Callable[..., None]:
    """Extend torch.distributed.monitored_barrier, which accepts only Gloo, to this backend."""

    @functools.wraps(original)
    def wrapper(group: Any = None, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        process_group = dist.group.WORLD if group is None else group
        if isinstance(process_group, ProcessGroupHpcai):
            if isinstance(timeout, float):
                timeout = timedelta(seconds=timeout)
            process_group.monitored_barrier(timeout, wait_all_ranks)
        else:
            original(group, timeout, wait_all_ranks)

    return wrapper


@refusals_as_invalid_call()
def _create(options: Any, _: Any) -> ProcessGroupHpcai:
    """Return the process group with these options.

    torch.distributed calls this function only on the group's members.
    """
    signal_handlers.install()
    members = options.global_ranks_in_group
    world = ranks_for_group(members)
    if members:
        tag = zlib.crc32(options.group_id.encode()) % TAGS
        with waits_limited(world, seconds(options.timeout)):
            _meet(world, members, tag)
        with background.beside_queues():
            comm = Communicator(world.transport.among(members, tag), world, -1 - tag)
        group = ProcessGroupHpcai(comm, options.store, owns=True)
    else:
        _require_same_rank(options.group_rank, options.group_size, world)
        with waits_limited(world, seconds(options.timeout)):
            group = _default_group(world, options.store)
    group.set_timeout(options.timeout)
    if not members:
        versions.check(world)
        if world.rank == 0:
            debugging.warn_of_ignored_switches()
        ended_peers.start_watching()
        # runs before hpcai tells the others that this rank has ended
        atexit.register(background.finish_at_exit)
    return group


def ranks_for_group(members: list[int]) -> Communicator:
    """Return `all_ranks`. A subgroup of these members need not wait for the queued calls."""
    return job.default() if members and queued else all_ranks()


def _meet(world: Communicator, members: list[int], group_tag: int) -> None:
    """Wait for the members of a new group by messages.

    MPI's own wait for them would notice neither the timeout, nor Ctrl-C, nor a rank's end.
    """
    transport: Any = world.transport
    # Ranks that make different groups must not meet, since MPI would then wait for ever.
    tag = hash((group_tag, *members)) % tagged.max_tag(transport)
    index = members.index(world.rank)
    distance = 1
    while distance < len(members):
        to = members[(index + distance) % len(members)]
        sending = tagged.send(transport, np.zeros(1, np.uint8), to, tag)
        tagged.receive(transport, np.zeros(1, np.uint8), members[index - distance], tag).wait()
        sending.wait()
        distance *= 2


def _default_group(world: Communicator, store: Any) -> ProcessGroupHpcai:
    """Return a group of all ranks whose messages never meet those of an earlier one. Collective."""
    world.barrier()  # the earlier groups have ended on all ranks
    if _last_default:
        _last_default.pop().end()
    ended_groups.free_empty(world)
    messages = GroupMessages(world)
    _last_default.append(messages)
    return ProcessGroupHpcai(world, store, owns=False, messages=messages)


def _require_same_rank(rank: int, size: int, world: Communicator) -> None:
    """Raise LaunchError if the rank or size that PyTorch was given differs from MPI's."""
    if (rank, size) == (world.rank, world.size):
        return
    if world.size == 1:
        raise LaunchError(
            f"torch.distributed was told that this process is rank {rank} of {size}, but the MPI "
            f"job has only 1 rank. Start the program with mpirun -n {size} python ... instead of "
            "torchrun; then RANK, WORLD_SIZE and MASTER_ADDR need not be set"
        )
    raise LaunchError(
        f"torch.distributed was told that this process is rank {rank} of {size}, but for MPI it is "
        f"rank {world.rank} of {world.size}. Unset RANK, WORLD_SIZE and MASTER_ADDR, and call "
        "init_process_group without rank= and world_size="
    )


def _requested_position(arguments: Mapping[str, str], world: Communicator) -> tuple[int, int]:
    """Return the rank and size from `init_process_group`, else RANK and WORLD_SIZE, else MPI."""
    rank = arguments.get("rank", os.environ.get("RANK", world.rank))
    size = arguments.get("world_size", os.environ.get("WORLD_SIZE", world.size))
    return int(rank), int(size)


def _url_arguments(url: str) -> dict[str, str]:
    return dict(parse_qsl(url.partition("?")[2]))


def has_mpi_order(rank: int, world: Communicator) -> bool:
    """Return whether a default group of MPI's size numbers the ranks as MPI does. Collective.

    Raises: LaunchError if the ranks' numbers are not a permutation of MPI's.
    """
    if votes.all_true(world, rank == world.rank):
        return True
    ranks = world.gather_object(rank) or []
    if not world.on_root(lambda: sorted(ranks) == list(range(world.size))):
        _require_same_rank(rank, world.size, world)
    return False


def _wrapping(handler: Callable[..., Any], *schemes: str) -> Callable[[Any], Any]:
    """Return a replacer for PyTorch's table of rendezvous. `handler` gets the original first."""

    def replace(handlers: dict[str, Any]) -> dict[str, Any]:
        for scheme in handlers.keys() & schemes:
            handlers[scheme] = functools.partial(handler, handlers[scheme])
        return handlers

    return replace


def _with_own_rendezvous(handlers: dict[str, Any]) -> dict[str, Any]:
    return _wrapping(_rendezvous, "env")(_wrapping(_on_loopback, "env", "tcp")(handlers))


def _on_loopback(original: Any, url: str, **kwargs: Any) -> Iterator[tuple[Any, int, int]]:
    """Run PyTorch's own rendezvous. In a job on one node, a store at localhost listens only there.

    PyTorch would listen on all interfaces, but shares a server that the process has at that port.
    """
    address = urlparse(url)
    name = address.hostname or os.environ.get("MASTER_ADDR")
    port = address.port or os.environ.get("MASTER_PORT")
    arguments = _url_arguments(url)
    rank = arguments.get("rank", os.environ.get("RANK"))
    size = arguments.get("world_size", os.environ.get("WORLD_SIZE"))
    is_rank = os.getpid() in ignoring_master_addr or is_mpi_rank()
    serves_node = is_rank and rank == "0" and size == str(launch().local_size)
    servers = []  # keeps it alive
    if serves_node and port and name in ("localhost", "127.0.0.1"):
        with contextlib.suppress(OSError):  # the port is taken, which PyTorch shares or reports
            listener = socket.create_server(("127.0.0.1", int(port)), backlog=socket.SOMAXCONN)
            servers.append(_serve(listener, multi_tenant=True))
    yield from original(url, **kwargs)


def _rendezvous(
    original: Any, url: str, timeout: timedelta = dist.default_pg_timeout, **kwargs: Any
) -> Iterator[tuple[Any, int, int]]:
    """Yield the store, rank and size for `env://`.

    Raises: LaunchError if the variables contradict MPI, since ranks would then wait forever.
    """
    if "MASTER_ADDR" in os.environ and _meets_at_master_addr(_url_arguments(url)):
        yield from original(url, timeout=timeout, **kwargs)
    else:
        yield rendezvous_by_mpi(url, timeout)


def _meets_at_master_addr(arguments: Mapping[str, str]) -> bool:
    """Return whether the user has arranged PyTorch's own rendezvous, with a port and ranks."""
    if os.getpid() in ignoring_master_addr:
        _, size = _requested_position(arguments, all_ranks())
        return size < all_ranks().size
    if "MASTER_PORT" not in os.environ:
        return not is_mpi_rank()
    # srun may start torchrun, or ranks for NCCL without MPI
    if launch().name in ("", "srun") or without_mpi.is_torchrun_worker():
        return True
    # Also for other backends, so that an error on one rank ends the others, which would wait.
    world = all_ranks()
    rank, size = _requested_position({}, world)
    if size < world.size:
        return True
    _require_same_rank(rank, size, world)
    return bool(arguments) or ("RANK" in os.environ and not _exported)


def override_url_rendezvous() -> None:
    """Let groups of MPI's size meet through MPI, whichever `tcp://` or `file://` the program names.

    A program that spawns may name localhost or a local file, where ranks on several nodes would
    never meet.
    """

    def handler(
        original: Any, url: str, timeout: timedelta = dist.default_pg_timeout, **kwargs: Any
    ) -> Iterator[Any]:
        is_rank = os.getpid() in ignoring_master_addr
        if is_rank and _url_arguments(url).get("world_size") == str(all_ranks().size):
            yield rendezvous_by_mpi(url, timeout)
        else:
            yield from original(url, timeout=timeout, **kwargs)

    patches.apply(
        "rendezvous of spawned functions", _rendezvous_handlers=_wrapping(handler, "tcp", "file")
    )


def rendezvous_by_mpi(url: str, timeout: timedelta) -> tuple[Any, int, int]:
    """Return the store, rank and size of all ranks.

    Raises: LaunchError if the URL or the variables contradict MPI.
    """
    world = all_ranks()
    rank, size = _requested_position(_url_arguments(url), world)
    if size != world.size or os.getpid() not in ignoring_master_addr:
        # Under `python -m hpcai.torch`, a group with another order of ranks falls back to Gloo.
        _require_same_rank(rank, size, world)
    for callback in before_rendezvous:
        callback()
    with waits_limited(world, seconds(resolve_timeout(timeout))):
        return _store(world, timeout), rank, size


def reachable_address(world: Communicator) -> str:
    """Return the address at which other ranks reach rank 0, on that rank. Collective.

    That is loopback within one network namespace, else MASTER_ADDR if it names this host.
    """
    if len(votes.distinct(world, host.network_id())) == 1:
        return "127.0.0.1"
    addresses = host.ipv4_addresses()
    if world.rank == 0:
        with contextlib.suppress(KeyError, OSError):
            if (named := socket.gethostbyname(os.environ["MASTER_ADDR"])) in addresses:
                return named
    return addresses[0] if addresses else socket.gethostname()


def _allow_connections(ranks: int) -> None:
    """Raise this process's limit of open files, since the store takes one for each rank.

    Raises: LaunchError if it is too low.
    """
    descriptors.make_room(ranks + descriptors.WANTED)
    needed = len(os.listdir("/proc/self/fd")) + ranks + STORE_FILES
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if needed > limit:
        error = LaunchError(
            f"expected a limit of at least {counted(needed, 'open file')} on rank 0, whose "
            f"PyTorch store has a connection to each rank, got {limit:,}; raise the hard limit "
            "(ulimit -Hn), or start fewer ranks"
        )
        error.everywhere = True
        raise error


def _store(world: Communicator, timeout: timedelta) -> Any:
    """Return a store that rank 0 serves; only on loopback if all ranks reach it there."""
    world.on_root(lambda: _allow_connections(world.size))
    address = reachable_address(world)
    settings: dict[str, Any] = {"world_size": world.size, "timeout": timeout}
    endpoint = ("", 0)
    server = None
    if world.rank == 0:
        listener = socket.create_server((address, 0), backlog=max(world.size, socket.SOMAXCONN))
        endpoint = listener.getsockname()[:2]  # (address, port)
        server = _serve(listener, **settings)
    endpoint = world.broadcast_object(endpoint)
    store = server or _open_store(*endpoint, **settings)
    # otherwise rank 0 might finish and close its store before the other ranks have connected
    world.barrier()
    return store


def _serve(listener: socket.socket, **settings: Any) -> Any:
    """Return a store that serves at this socket, and so only at its address."""
    endpoint = listener.getsockname()[:2]
    return _open_store(*endpoint, is_master=True, master_listen_fd=listener.detach(), **settings)


def _open_store(address: str, port: int, **settings: Any) -> Any:
    if torch.__version__ < "2.16":  # from then on the argument only causes a warning
        settings["use_libuv"] = False
    return dist.TCPStore(address, port, wait_for_workers=False, **settings)

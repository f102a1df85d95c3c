"""Refuses PyTorch's own transports in a job that encrypts, whichever of the two starts first.

backends.py refuses new process groups. This module refuses RPC, Gloo groups that are constructed
directly, and whatever is open already. A group of one process sends nothing, and is allowed.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d, rpc

from hpcai.comm.launch import identity
from hpcai.common import patches
from hpcai.errors import LaunchError
from hpcai.torch.backend.group import ProcessGroupIdentity

RPC = "torch.distributed.rpc"
RPC_ADVICE = 'send tensors by a process group with the backend "hpcai", or run without encryption'


@functools.cache
def install() -> None:
    """Guard the transports.

    Raises: UsageError if this process encrypts, and one of them is open; LaunchError if it
        encrypts, and one cannot be guarded.
    """
    identity.clear_channel_checks.extend([_guard, _require_none_open])
    try:
        _guard()
    except LaunchError:
        if identity.encrypts():
            raise
        return  # a later request for encryption meets the same error
    if (_has_rpc_peers() or _open_backend()) and identity.encrypts():
        _require_none_open()


def remove_unused_guards() -> None:
    """Remove the guards if the ranks have connected without encryption, which is final."""
    if identity.choice.plain:
        patches.undo("encryption of RPC")
        patches.undo("encryption of groups")


def _guard() -> None:
    if rpc.is_available():
        patches.apply("encryption of RPC", init_backend=_guarded_rpc)
    if dist.is_gloo_available():
        patches.apply("encryption of groups", __init__=_guarded_gloo)


def _require_none_open() -> None:
    if _has_rpc_peers():
        raise identity.refusal(RPC, RPC_ADVICE)
    backend = _open_backend()
    if backend:
        advice = 'ask for encryption first, then make the group with the backend "hpcai"'
        raise identity.refusal(f'the open process group with the backend "{backend}"', advice)


def _has_rpc_peers() -> bool:
    if not rpc.is_available() or not rpc.api._is_current_rpc_agent_set():
        return False
    agent: Any = rpc.api._get_current_rpc_agent()
    # workers may join a dynamic group later
    return len(agent.get_worker_infos()) > 1 or not agent.is_static_group


def _open_backend() -> str:
    """Return the backend of an open group of several processes that is not hpcai's; else ""."""
    for group, (backend, _) in distributed_c10d._world.pg_map.items():
        if not isinstance(group, ProcessGroupIdentity) and group.size() > 1:
            return str(backend)
    return ""


def _guarded_rpc(init_backend: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(init_backend)
    def guarded(*args: Any, **kwargs: Any) -> Any:
        if kwargs.get("world_size") != 1 and identity.encrypts():
            raise identity.refusal(RPC, RPC_ADVICE)
        return init_backend(*args, **kwargs)

    return guarded


def _guarded_gloo(construct: Callable[..., None]) -> Callable[..., None]:
    """Return ProcessGroupGloo's `__init__`, changed to refuse peers in a job that encrypts."""

    def guarded(self: Any, store: Any, rank: int, size: int, *args: Any, **kwargs: Any) -> None:
        if size != 1 and identity.encrypts():
            raise identity.refusal(
                "ProcessGroupGloo", 'use torch.distributed.new_group(backend="hpcai")'
            )
        construct(self, store, rank, size, *args, **kwargs)

    return guarded

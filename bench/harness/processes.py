"""Starting other programs, and connecting other libraries among the ranks."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hpcai.comm.communicator import Communicator

MPIRUN = str(Path(sys.executable).with_name("mpirun"))
"""The launcher that is installed beside this Python."""


def python_module(module: str, *arguments: object) -> list[str]:
    """Return the command that runs a module in this Python."""
    return [sys.executable, "-m", module, *map(str, arguments)]


def free_port(address: str) -> int:
    """Return a TCP port that is free at this address."""
    with socket.socket() as probe:
        probe.bind((address, 0))
        return probe.getsockname()[1]


def start_gloo(comm: Communicator) -> Any:
    """Start a Gloo process group among the ranks. Return torch, or None if it is not installed.

    Gloo uses loopback, unless MASTER_ADDR and GLOO_SOCKET_IFNAME are set, as by two_hosts.sh.
    """
    try:
        import torch
    except ImportError:
        return None
    torch.set_num_threads(1)

    address = os.environ.setdefault("MASTER_ADDR", "127.0.0.1")
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    os.environ["MASTER_PORT"] = str(comm.on_root(lambda: free_port(address)))
    torch.distributed.init_process_group("gloo", rank=comm.rank, world_size=comm.size)
    return torch

"""The timeouts of PyTorch's process groups, which hpcai's waits follow beside NCCL.

NCCL only queues a collective. So the host runs on, and meets a late rank in hpcai's next call
instead. That call must be as patient as the program has told NCCL to be.
"""

from __future__ import annotations

import sys
from typing import Any


def longest_timeout_s() -> float:
    """Return the longest timeout of the program's groups; 0 if it has none.

    Gloo does not count: the host waits in it, and Lightning gives it a timeout of 27 years.
    """
    world = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
    longest_s = 0.0
    for group, config in list(getattr(world, "pg_backend_config", {}).items()):
        for pair in config.split(","):
            device_type, _, backend = pair.partition(":")
            if backend != "gloo":
                longest_s = max(longest_s, timeout_s(group, device_type))
    return longest_s


def timeout_s(group: Any, device_type: str) -> float:
    """Return a group's timeout for tensors of this kind of device; 0 if it does not tell."""
    try:
        backend = group._get_backend(sys.modules["torch"].device(device_type))
        backend = getattr(backend, "wrapped_pg", backend)  # with TORCH_DISTRIBUTED_DEBUG=DETAIL
        return float(backend.options._timeout.total_seconds())
    except (AttributeError, RuntimeError):
        return 0.0

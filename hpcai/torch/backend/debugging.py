"""Warns of PyTorch's debugging switches, which do not see a process group written in Python."""

from __future__ import annotations

import functools
import os

import torch.distributed as dist

from hpcai.common import log
from hpcai.common.log import advisory

HANG_ADVICE = (
    "to find a hang, set HPCAI_TIMEOUT_S=60: hpcai then names the late rank and the line that it "
    "is running"
)

SWITCHES = {
    "TORCH_FR_BUFFER_SIZE": HANG_ADVICE,
    "TORCH_FR_DUMP_ON_TIMEOUT": HANG_ADVICE,
    "TORCH_NCCL_TRACE_BUFFER_SIZE": HANG_ADVICE,
    "TORCH_NCCL_DUMP_ON_TIMEOUT": HANG_ADVICE,
    "TORCH_NCCL_DESYNC_DEBUG": HANG_ADVICE,
    "TORCH_DIST_NAN_CHECK": "to use it, run the program with hpcai torch --backend gloo",
}
"""Each variable that the backend ignores, and what to do instead."""


@functools.cache
@advisory()
def warn_of_ignored_switches() -> None:
    """Warn of each that is set, once."""
    for name, advice in SWITCHES.items():
        if os.environ.get(name, "0") not in ("", "0"):
            log.warn(f"{name} has no effect on hpcai's groups; {advice}", "hpcai.torch")
    if dist.get_debug_level() == dist.DebugLevel.DETAIL:
        log.warn(
            "TORCH_DISTRIBUTED_DEBUG=DETAIL adds no checks to hpcai's groups, which always compare "
            f"the ranks' calls; {HANG_ADVICE}",
            "hpcai.torch",
        )

"""The versions of PyTorch that the backend is written for.

The backend uses private names of PyTorch, which may change.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch._C._dynamo import eval_frame
from torch.distributed import Work, distributed_c10d

from hpcai.comm import Communicator, same_values
from hpcai.common import log, patches
from hpcai.common.log import advisory
from hpcai.errors import LaunchError

OLDEST = (2, 6)
NEWEST = (2, 16)
"""The oldest and the newest version. `make torch-versions` tests both."""

CALLED_BY_TORCH_2_6 = (
    "allreduce",
    "allreduce_coalesced",
    "broadcast",
    "allgather",
    "allgather_into_tensor_coalesced",
    "reduce_scatter",
    "reduce_scatter_tensor_coalesced",
    "alltoall_base",
)
"""The collectives of a process group that the C++ code of PyTorch 2.6 calls."""


def check(world: Communicator) -> None:
    """Name on rank 0 a version outside the tested range. Collective.

    Raises: LaunchError if the ranks' releases differ.
    """
    release = str(torch.__version__).partition("+")[0]  # builds for CPUs and GPUs may be mixed
    problem = same_values.difference(world, {"the version of PyTorch": release})
    if problem:
        error = LaunchError(
            f"{problem}; activate the same environment on all nodes, or start Python by its full "
            "path"
        )
        error.everywhere = True
        raise error
    if world.rank == 0 and (line := untested(release)):
        log.notice_once(line, "hpcai.torch")


@advisory(str)
def untested(version: str) -> str:
    """Return the line about a version outside the tested range; else ""."""
    major_minor = tuple(int(number) for number in re.findall(r"[0-9]+", version)[:2])
    if OLDEST <= major_minor <= NEWEST:
        return ""
    oldest, newest = (f"{major}.{minor}" for major, minor in (OLDEST, NEWEST))
    return (
        f"PyTorch {version} is not tested with this hpcai, which knows {oldest} to {newest}, so "
        "FSDP2's reductions do not overlap. If the program fails, run "
        f"pip install 'torch=={newest}.*' {patches.ONE_CUDA}"
    )


def adapt(group_class: type) -> None:
    """Under PyTorch 2.6, wrap the methods of a process group that its C++ code calls."""
    if torch.__version__ < "2.7":
        for name in CALLED_BY_TORCH_2_6:
            setattr(group_class, name, _for_torch_2_6(getattr(group_class, name)))


def _for_torch_2_6(method: Callable[..., Work]) -> Callable[..., Work]:
    """Return the method, hidden from torch.compile, with a handle that C++ can keep.

    PyTorch 2.6 drops the Python object of a handle and then waits forever. So callers other than
    torch.distributed's functions get a handle that is made in C++, whose `is_completed` is always
    False.
    """
    frames: Any = eval_frame

    @functools.wraps(method)
    def wrapper(*args: Any, **kwargs: Any) -> Work:
        """Call the method with tracing off, and return a handle that its caller can keep."""
        tracer = frames.set_eval_frame(None)
        try:
            work = method(*args, **kwargs)
            if sys._getframe(1).f_globals is vars(distributed_c10d):
                return work
            # Such a handle hides errors. Only DDP, in the backward pass, looks at its future.
            if method.__name__ != "allreduce" or torch._C._current_graph_task_id() < 0:
                work.wait()
            return torch._C._distributed_c10d._create_work_from_future(work.get_future())
        finally:
            frames.set_eval_frame(tracer)

    frames.skip_code(wrapper.__code__)  # type: ignore[attr-defined]
    return wrapper

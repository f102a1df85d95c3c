"""Which GPUs a rank sees, and a warning if its program chooses them after CUDA has started.

CUDA reads its variables once, in cuInit, and a CUDA-aware MPI calls that in MPI_Init. Nothing here
starts CUDA.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hpcai.comm.launch import processes
from hpcai.common import log, patches

VISIBLE = "CUDA_VISIBLE_DEVICES"

READ_ONCE = {
    VISIBLE: None,
    "CUDA_AUTO_BOOST": None,
    "CUDA_CACHE_DISABLE": "0",
    "CUDA_CACHE_MAXSIZE": None,
    "CUDA_CACHE_PATH": None,
    "CUDA_COREDUMP_FILE": None,
    "CUDA_DEVICE_MAX_CONNECTIONS": "8",
    "CUDA_DEVICE_MAX_COPY_CONNECTIONS": None,
    "CUDA_DEVICE_ORDER": "FASTEST_FIRST",
    "CUDA_DEVICE_WAITS_ON_EXCEPTION": "0",
    "CUDA_DISABLE_JIT": "0",
    "CUDA_DISABLE_PTX_JIT": "0",
    "CUDA_ENABLE_COREDUMP_ON_EXCEPTION": "0",
    "CUDA_FORCE_JIT": "0",
    "CUDA_FORCE_PRELOAD_LIBRARIES": "0",
    "CUDA_FORCE_PTX_JIT": "0",
    "CUDA_LAUNCH_BLOCKING": "0",
    "CUDA_LOG_FILE": None,
    "CUDA_MANAGED_FORCE_DEVICE_ALLOC": "0",
    "CUDA_MODULE_DATA_LOADING": "LAZY",
    "CUDA_MODULE_LOADING": "LAZY",
    "CUDA_MPS_ACTIVE_THREAD_PERCENTAGE": None,
    "CUDA_MPS_PINNED_DEVICE_MEM_LIMIT": None,
    "CUDA_MPS_PIPE_DIRECTORY": None,
    "CUDA_SCALE_LAUNCH_QUEUES": None,
}
"""The variables of CUDA's driver, each with the value that is the same as leaving it unset."""

SHOW_ALL_ADVICE = (
    "give srun --gpus-per-node=N --gpu-bind=none in place of --gpus-per-task, and do not set "
    "CUDA_VISIBLE_DEVICES for each rank"
)

DEVICE_FILES = Path("/dev")
"""The folder with a device file for each GPU: nvidia0, nvidia1 and so on."""

_started_with: dict[str, str | None] = {}
"""The values of READ_ONCE with which CUDA runs; empty unless it has started."""


def accessible_gpus() -> tuple[str, ...]:
    """Return the device files of the GPUs that this rank may open.

    CUDA IPC depends on these, not on CUDA_VISIBLE_DEVICES.
    """
    names = []
    for path in sorted(DEVICE_FILES.glob("nvidia[0-9]*")):
        with contextlib.suppress(OSError):  # a cgroup leaves the file visible and denies the open
            os.close(os.open(path, os.O_RDWR))
            names.append(path.name)
    return tuple(names)


@log.advisory(tuple)
def view() -> tuple[str, ...]:
    """Return a value that is equal on those ranks of a node that see the same GPUs."""
    return *sorted(os.environ.get(VISIBLE, "all").split(",")), *accessible_gpus()


def _started_gpus() -> int:
    """Return the number of GPUs with which CUDA has started in this process; 0 if it has not."""
    try:
        driver = ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD)
    except OSError:
        return 0
    count = ctypes.c_int()
    error = driver.cuDeviceGetCount(ctypes.byref(count))
    return 0 if error else count.value


@log.advisory()
def warn_of_earlier_changes() -> None:
    """Warn of variables that a program may have set between its own start of MPI and hpcai's."""
    count = _started_gpus() if "mpi4py.MPI" in sys.modules else 0
    if _started_with or not count or _torch_uses_cuda():
        return
    at_launch = processes.variables(os.getpid())
    for name, default in READ_ONCE.items():
        setting = os.environ.get(name, default)
        if setting == at_launch.get(name, default):
            continue
        if name != VISIBLE:
            log.warn(
                f"if the program changed {name} after it imported mpi4py.MPI, that came too late, "
                "and CUDA ignores it. Set it in the shell before mpirun or srun"
            )
        elif setting is not None and len(setting.split(",")) < count:
            log.warn(_late_warning(name, setting))


@log.advisory()
def warn_of_late_variables() -> None:
    """If CUDA has started, warn from now on when the program changes a variable of READ_ONCE."""
    if _started_with or not (count := _started_gpus()):
        return
    defaults = dict(READ_ONCE)
    if VISIBLE not in os.environ:
        defaults[VISIBLE] = ",".join(map(str, range(count)))
    _started_with.update({name: os.environ.get(name, defaults[name]) for name in defaults})
    unreported = set(defaults)
    rank_pid = os.getpid()

    @log.advisory()
    def check(key: str | bytes, value: str | bytes | None = None) -> None:
        name = os.fsdecode(key)
        if name not in unreported or os.getpid() != rank_pid or _torch_uses_cuda():
            return
        setting = defaults[name] if value is None else os.fsdecode(value)
        if setting != _started_with[name]:
            unreported.remove(name)
            log.warn(_late_warning(name, None if value is None else setting))

    def checked(change: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(change)
        def wrapper(*args: Any) -> None:
            change(*args)
            check(*args)

        return wrapper

    # An audit hook would see these calls too, but would slow each id() and open() of the program.
    patches.apply("late CUDA variables", putenv=checked, unsetenv=checked)


def _torch_uses_cuda() -> bool:
    """Return whether a change would be late without MPI too, as Lightning's of the order is."""
    is_initialized = getattr(sys.modules.get("torch.cuda"), "is_initialized", None)
    return bool(is_initialized and is_initialized())


def _late_warning(name: str, setting: str | None) -> str:
    change = f"unsets {name}" if setting is None else f"sets {name}={setting}"
    warning = (
        f"the program {change} too late, so this rank ignores it: CUDA has already started, as it "
        "does with a CUDA-aware MPI. Do that in the shell before mpirun or srun, or, without "
        "`hpcai torch`, before hpcai.init() and any import of mpi4py.MPI"
    )
    if name == VISIBLE:
        warning += (
            ". To give each rank its GPU, call torch.cuda.set_device(local_rank) or "
            "cupy.cuda.Device(local_rank).use() instead"
        )
    return warning

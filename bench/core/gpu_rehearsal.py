"""Shortens the parts of gpu_check.py for the simulated GPU, on which all cases take too long.

As a plugin of pytest it keeps one test of each file. As a program it is the doctor with few parts.
`make cupy-test` runs the rest.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
DOCTOR_PARTS = ("C++ kernels", "CUDA kernels", "cuDNN")

AS_HOSTS = {"STANDIN_DEVICES": "2"}
"""The simulated NCCL ignores NCCL_HOSTID, so its ranks need a GPU each."""


def shortened(command: Sequence[str]) -> list[str]:
    """Return the arguments for Python with which a part is rehearsed."""
    flag, module, *options = command
    if module == "hpcai.doctor":
        module = __name__
    elif module == "pytest":
        options += ["-n", "0", "-p", __name__]
    elif module in ("bench.core.gpu_parts", "bench.core.gpu_programs"):
        options.append("--small")
    return [flag, module, *options]


def variables(with_torch: bool) -> dict[str, str]:
    """Return the variables under which cupy and cuDNN, or cupy and PyTorch, are simulated."""
    if with_torch:
        from tests.support.torch_cuda import environment

        return environment(devices=2)
    standin = ROOT / "tests/standin"
    paths = standin, standin / "with_cudnn", ROOT, os.environ.get("PYTHONPATH")
    return {"PYTHONPATH": ":".join(str(path) for path in paths if path)}


def pytest_collection_finish(session: Any) -> None:
    first_of_file: dict[Path, Any] = {}
    for item in session.items:
        if not any(mark.args[0] for mark in item.iter_markers("skipif")):
            first_of_file.setdefault(item.path, item)
    session.items[:] = first_of_file.values()


def doctor() -> int:
    from hpcai.doctor.__main__ import main
    from hpcai.doctor.selfcheck import worker

    left_out = [name for name in worker.PARTS if name not in DOCTOR_PARTS]
    print(f"{', '.join(left_out)} not available: too slow for a rehearsal", flush=True)
    for name in left_out:
        del worker.PARTS[name]
    return main()


if __name__ == "__main__":
    sys.exit(doctor())

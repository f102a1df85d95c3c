"""Runs the cases of one part of the check, and prints what happens as lines of JSON.

    python -m hpcai.doctor.selfcheck.worker "CUDA kernels" --small    # as under compute-sanitizer

An exception ends the process, since the CUDA context or the communicator may be broken for good.
"""

from __future__ import annotations

import argparse
import contextlib
import faulthandler
import itertools
import json
import os
import sys
import traceback
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.comm import threads
from hpcai.comm.communicator import Communicator
from hpcai.comm.gpu import winners
from hpcai.comm.gpu.device import device_of
from hpcai.comm.jobs import job
from hpcai.comm.launch.launcher import launch
from hpcai.common.text import one_line
from hpcai.common.xp import DTYPES
from hpcai.doctor import gpus
from hpcai.doctor.selfcheck import collectives, operations
from hpcai.doctor.selfcheck.comparison import Case
from hpcai.errors import UsageError
from hpcai.ops.gpu import compiled, cublas, cudnn, cudnn_trial, device, launches

CASE_S = 180
"""After this time a case counts as hanging. It may have to compile kernels."""


class CheckPart(NamedTuple):
    """Cases that run in one process, or in one job.

    Attributes:
        variables: force the arrays onto the transport.
        nodes: the most nodes of the job; 0 for a process whose ranks are threads.
        algorithms: of the all-reduces.
    """

    on_gpu: bool
    variables: dict[str, str]
    nodes: int = 0
    ranks: int = 2
    algorithms: str = "auto ring"


APART = {"HPCAI_RANKS_PER_NODE": "1"}
AS_IN_JOBS = {"HPCAI_RANKS_PER_NODE": "2", "HPCAI_GPU_MPI": "auto"}
SCHEDULES = "ring halving_doubling"
PARTS = {
    "C++ kernels": CheckPart(False, {}, ranks=1),
    "shared memory": CheckPart(False, {}, nodes=1, algorithms="auto"),
    "messages": CheckPart(False, APART, nodes=2, algorithms=SCHEDULES),
    "CUDA kernels": CheckPart(True, {}, ranks=1),
    "cuDNN": CheckPart(True, {}, ranks=1),
    "threads on a GPU": CheckPart(True, {}, ranks=3),
    "CUDA IPC": CheckPart(True, {}, nodes=1, algorithms="auto"),
    "pinned memory": CheckPart(True, {"HPCAI_REACH": "0"}, nodes=1, algorithms="auto"),
    "staged messages": CheckPart(True, APART, nodes=2, algorithms=SCHEDULES),
    "CUDA-aware MPI": CheckPart(True, gpus.TRIALS["mpi"], nodes=2, algorithms=SCHEDULES),
    "IPC and messages": CheckPart(True, AS_IN_JOBS, nodes=2, ranks=4, algorithms="auto"),
    "NCCL": CheckPart(True, {}, nodes=2, algorithms="nccl"),
}

NEUTRAL = gpus.TRIALS["node"] | {"HPCAI_ALGORITHM": "", "HPCAI_TIMEOUT_S": "", "CUPY_TF32": "0"}
"""Replaces the user's settings that would change a case's path or its rounding."""

_current = {"number": -1}
"""The running case. Each record has it, since a launcher may reorder the lines of two ranks."""


class BrokenFile(Exception):
    """A case needs a file of kernels whose failure has been reported."""


def say(**record: Any) -> None:
    """Print a record in one write, so that those of two ranks do not mix."""
    os.write(1, f"\n{json.dumps(_current | record)}\n".encode())


def announce_launches(broken_files: Iterable[str]) -> None:
    """Print each kernel's name before its launch, and each file that cannot be loaded."""
    find = compiled.kernel
    loaded = set()

    @contextlib.contextmanager
    def blaming(file: str) -> Iterator[None]:
        try:
            yield
        except Exception:
            say(broken_file=file)
            raise

    def kernel(xp: Any, number: int, file: str, name: str) -> Any:
        if file in broken_files:
            raise BrokenFile(file)
        say(kernel=f"{file}:{name}")
        if file in loaded:
            return find(xp, number, file, name)
        xp.cuda.Device(number).synchronize()  # an earlier kernel's error is not this file's
        with blaming(file):
            function = find(xp, number, file, name)

        def first_launch(*arguments: Any, **named: Any) -> None:
            with blaming(file):
                function(*arguments, **named)  # CUDA may load only now
            loaded.add(file)

        vars(first_launch)["ptr"] = function.ptr  # by which a prepared list launches it
        return first_launch

    vars(compiled)["kernel"] = kernel


def cases_of(comm: Communicator, name: str, small: bool) -> list[Case]:
    """Return the cases of a part. Collective. Raises: UsageError if it is not available here."""
    part = PARTS[name]
    xp: Any = np
    many = 1 << 14
    if part.on_gpu:
        xp = comm.on_all(lambda: device.gpu(launch().local_rank))
        say(gpu=f"{gpus.describe(xp)}; compute capability {xp.cuda.Device().compute_capability}")
        multiprocessors = 1 if small else xp.cuda.Device().attributes["MultiProcessorCount"]
        many = multiprocessors * launches.BLOCKS * launches.THREADS
    if name == "C++ kernels" and not ops.is_native():
        raise RuntimeError(f"the kernels are not built; {ops.remedy()}")
    if name == "shared memory" and not comm.shares_memory:
        raise UsageError("the ranks share no memory; `hpcai doctor` tells why")
    if part.on_gpu and comm.size > 1:
        device_of(comm, xp).winners = {}  # a tuned "auto" may take another transport
    if "IPC" in name and (why := device_of(comm, xp).why):
        raise UsageError(why)
    if name == "NCCL":
        comm.allreduce(xp.zeros(1), algorithm="nccl")
        device_of(comm, xp).winners = winners.ALL_NCCL
    cases: Iterable[Case]
    if name == "cuDNN":
        cases = _cudnn_cases(xp)
    elif comm.size == 1:
        cases = operations.cases(xp, many)
    else:
        cases = collectives.cases(comm, xp, comm.broadcast_object(many), part.algorithms)
    lacks_bf16 = part.on_gpu and device.bf16_problem()
    return [case for case in cases if not (lacks_bf16 and "bf16" in case[0])]


def _cudnn_cases(xp: Any) -> list[Case]:
    """Return the trials with which a run begins. Raises: UsageError without cuDNN."""
    try:
        cudnn.library()
    except ModuleNotFoundError:
        raise UsageError(cudnn.MISSING) from None

    def trial(kind: str, dtype: str) -> Iterator[str]:
        if problem := cudnn_trial.problem(kind, xp, DTYPES[dtype]):
            yield problem

    pairs = itertools.product((cudnn.ATTENTION, cudnn.CONVOLUTIONS), ("bf16", "f16"))
    if int(xp.cuda.Device().compute_capability) < cublas.AMPERE:  # no bf16, no fused attention
        pairs = itertools.product([cudnn.CONVOLUTIONS], ["f16"])
    return [(" ".join(pair), partial(trial, *pair)) for pair in pairs]


def run(comm: Communicator, options: argparse.Namespace) -> bool:
    """Run a part's cases, and return whether one failed. Collective."""
    np.seterr(all="ignore")
    say(started=True)
    try:
        cases = cases_of(comm, options.part, options.small)
    except UsageError as error:
        say(unavailable=one_line(error))
        return False
    has_failed = False
    for number, (title, case) in list(enumerate(cases))[options.first :]:
        _current["number"] = number
        say(case=title, of=len(cases))
        if comm.rank == 0:
            faulthandler.dump_traceback_later(options.seconds, exit=True)
        try:
            if errors := list(case()):
                say(error="\n".join(errors[:3]))
                has_failed = True
            comm.barrier()
        except Exception as error:
            if isinstance(error, BrokenFile):
                say(skipped=True)
                if comm.size == 1:
                    continue
            else:
                say(error=f"{type(error).__name__}: {one_line(error)}")
                traceback.print_exc()
            os._exit(1)
    say(finished=True)
    return has_failed


def main() -> int:
    """Run a part on this process's ranks, and return the exit code."""
    parser = argparse.ArgumentParser()
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("--first", type=int, default=0, help="the number of the first case")
    parser.add_argument("--seconds", type=float, default=CASE_S, help="the limit of a case")
    parser.add_argument("--broken", nargs="*", default=(), help="files that do not compile")
    parser.add_argument("--small", action="store_true", help="no arrays that fill the GPU")
    options = parser.parse_args()
    part = PARTS[options.part]
    os.environ.update(NEUTRAL | part.variables)
    faulthandler.enable()
    announce_launches(options.broken)
    if launch().rank == 0:  # its end makes the launcher end the other rank
        faulthandler.dump_traceback_later(CASE_S, exit=True)
    if part.nodes:
        return run(job.init(), options)
    return any(threads.run(part.ranks, run, options))


if __name__ == "__main__":
    sys.exit(main())

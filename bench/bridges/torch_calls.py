"""Collectives on tensors: against DeepSpeed's kernel, against numpy arrays, and beside computation.

    mpirun -n 2 python -m bench.bridges.torch_calls short
    MPI=mpich bench/two_hosts.sh 1gbit 1 python -m bench.bridges.torch_calls overlap

Each rank is bound to a core. Inputs are rewritten before each call, and short calls are timed in
batches, as in `hpcai bench`. A ratio is the median over rounds in which the sides take turns.
"""

from __future__ import annotations

import itertools
import os
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("DS_ACCELERATOR", "cpu")

import torch
import torch.distributed as dist

import hpcai.torch
from bench.core.mpi_calls import MAX_CALLS, in_turn
from bench.harness.cli import new_parser
from bench.harness.cores import bind_to_core
from bench.harness.machine import machine
from bench.harness.output import print_on_root, silenced, table_header, table_row
from bench.harness.stats import median_ratio
from bench.harness.timing import interleaved, medians, slowest_rank_seconds
from hpcai.bench.collectives import BATCH_BYTES
from hpcai.bench.timing import rounds_of
from hpcai.comm.communicator import Communicator
from hpcai.common.text import format_size
from hpcai.ops import foreign
from hpcai.torch.backend.calls import COMPLETED
from hpcai.torch.backend.group import ProcessGroupIdentity

SIZES = [4096 << power for power in range(0, 15, 2)]
DTYPES = {"f32": torch.float32, "bf16": torch.bfloat16}
SHORT_BYTES = 4096
OVERLAPPED_BYTES = 16 << 20
TURN_S = 0.005

Call = Callable[[], Any]


def timed(
    comm: Communicator,
    sides: dict[str, Callable[[torch.Tensor], Call]],
    like: torch.Tensor,
    options: Namespace,
) -> dict[str, list[float]]:
    """Return each side's seconds per call in each round. A side makes its call for an input."""
    count = 1 if options.single else max(1, BATCH_BYTES // like.nbytes)
    batch = [like.clone() for _ in range(count)]
    calls = {name: in_turn([side(x) for x in batch]) for name, side in sides.items()}
    rewrite = in_turn([partial(x.copy_, like) for x in batch])
    turns = partial(rounds_of, comm, calls, prepare=dict.fromkeys(calls, rewrite))
    once_s = max(next(turns(2, 1)).values())
    repeats = max(2, min(MAX_CALLS, int(TURN_S / once_s)))
    seconds = list(itertools.islice(turns(repeats, max(1, repeats // 4)), options.rounds))
    return {name: [each[name] / len(batch) for each in seconds] for name in calls}


def as_numpy(x: torch.Tensor) -> Any:
    return foreign.Borrowed(x).view


def deepspeed_all_reduce(comm: Communicator) -> Callable[[torch.Tensor], Any]:
    """Return DeepSpeed's all-reduce in shared memory, which it compiles at first use."""
    from deepspeed.comm.torch import build_shm_op

    comm.set_timeout(900)
    name = f"hpcai-{comm.broadcast_object(os.getpid())}"  # DeepSpeed names its files by this
    os.environ.update(LOCAL_SIZE=str(comm.size), MASTER_ADDR=name, MASTER_PORT="0")
    with silenced():
        build_shm_op().initialize(comm.size, comm.rank)
    comm.barrier()
    for path in Path("/dev/shm").glob(f"deepspeed*_{name}_0_{comm.rank}"):
        path.unlink()
    return torch.ops.deepspeed.inference_all_reduce_.default


def against_deepspeed(comm: Communicator, options: Namespace) -> dict[str, dict[str, float]]:
    """Return DeepSpeed's time over hpcai's, by call and size. bench.headline runs it."""
    rival = deepspeed_all_reduce(comm)
    ours: dict[str, Callable[[torch.Tensor], Call]] = {
        "`comm.allreduce`": lambda x: partial(comm.allreduce, x),
        "`dist.all_reduce`": lambda x: partial(dist.all_reduce, x),
    }
    sides = ours | {"DeepSpeed": lambda x: partial(rival, x)}
    ratios = defaultdict[str, dict[str, float]](dict)
    for (dtype_name, dtype), nbytes in itertools.product(DTYPES.items(), SIZES):
        values = (torch.arange(nbytes // dtype.itemsize) % 13 + comm.rank).to(dtype)
        sums = [values.clone() for _ in sides]
        for side, x in zip(sides.values(), sums, strict=True):
            side(x)()
        if not all(x.equal(sums[0]) for x in sums):
            raise SystemExit(f"the sums of {nbytes} bytes differ from DeepSpeed's")
        times = timed(comm, sides, values, options)
        for name in ours:
            ratio = median_ratio(times["DeepSpeed"], times[name])
            ratios[f"{name}, {dtype_name}"][format_size(nbytes)] = ratio
    return ratios


class IdleGroup(ProcessGroupIdentity):
    """A group whose calls do nothing, so that their time is PyTorch's own share."""

    def nothing(self, *arguments: Any, **named: Any) -> dist.Work:
        """Stand in for each collective."""
        return COMPLETED

    allreduce = broadcast = reduce = allgather = gather = scatter = reduce_scatter = nothing
    all_gather_single = reduce_scatter_single = alltoall = all_to_all_single = barrier = nothing


def idle_group(comm: Communicator) -> Any:
    def create(store: Any, rank: int, size: int, timeout: Any) -> IdleGroup:
        return IdleGroup(rank, size, store)

    dist.Backend.register_backend("idle", create, devices=["cpu"])
    return dist.new_group(backend="idle")


def short_calls(comm: Communicator, x: torch.Tensor, group: Any) -> dict[str, tuple[Call, Call]]:
    """Return each collective on the input `x`: through the group, and on numpy arrays."""
    size = comm.size
    parts = [part.clone() for part in x.chunk(size)]
    outputs = [torch.empty_like(part) for part in parts]
    whole = torch.empty_like(x)
    part = x[: len(x) // size]
    splits = [len(part)] * size
    a, b, own, out = map(as_numpy, (x, whole, part, outputs[0]))
    rows, out_rows = a.reshape(size, -1), b.reshape(size, -1)
    on_root = (lambda tensors: None) if comm.rank else (lambda tensors: tensors)

    def through_group(function: Callable[..., Any], *arguments: Any) -> Call:
        return partial(function, *arguments, group=group)

    allgather = partial(comm.allgather, own, b)
    reduce_scatter = partial(comm.reduce_scatter, a, out=out)
    alltoallv = partial(comm.alltoallv, a, splits, out=b)
    return {
        "all_reduce": (through_group(dist.all_reduce, x), partial(comm.allreduce, a)),
        "broadcast": (through_group(dist.broadcast, x, 0), partial(comm.broadcast, a)),
        "reduce": (through_group(dist.reduce, x, 0), partial(comm.reduce, a, out=b)),
        "all_gather_single": (through_group(dist.all_gather_single, whole, part), allgather),
        "all_gather": (through_group(dist.all_gather, outputs, part), allgather),
        "gather": (
            through_group(dist.gather, part, on_root(outputs), 0),
            partial(comm.gather, own, out=out_rows),
        ),
        "scatter": (
            through_group(dist.scatter, outputs[0], on_root(parts), 0),
            partial(comm.scatter, rows, out=out),
        ),
        "reduce_scatter_single": (
            through_group(dist.reduce_scatter_single, outputs[0], x),
            reduce_scatter,
        ),
        "reduce_scatter": (through_group(dist.reduce_scatter, outputs[0], parts), reduce_scatter),
        "all_to_all_single": (
            through_group(dist.all_to_all_single, whole, x),
            partial(comm.alltoall, rows, out_rows),
        ),
        "all_to_all_single, splits": (
            through_group(dist.all_to_all_single, whole, x, splits, splits),
            alltoallv,
        ),
        "all_to_all": (through_group(dist.all_to_all, outputs, parts), alltoallv),
        "barrier": (through_group(dist.barrier), comm.barrier),
    }


def against_numpy(comm: Communicator, options: Namespace) -> None:
    """Print the microseconds of each collective of the backend, and of its two parts."""
    idle = idle_group(comm)
    titles = ("backend", "PyTorch's share", "numpy", "backend over their sum", "in bf16")
    print_on_root(comm, table_header(f"us at {format_size(SHORT_BYTES)}", *titles))

    def call_of(name: str, group: Any, index: int, x: torch.Tensor) -> Call:
        return short_calls(comm, x, group)[name][index]

    for name in short_calls(comm, torch.ones(comm.size), None):
        sides: dict[str, Callable[[torch.Tensor], Call]] = {
            "backend": partial(call_of, name, None, 0),
            "share": partial(call_of, name, idle, 0),
            "numpy": partial(call_of, name, None, 1),
        }
        by_dtype = [
            timed(comm, sides, torch.ones(SHORT_BYTES // dtype.itemsize, dtype=dtype), options)
            for dtype in DTYPES.values()
        ]
        cells = [f"{us:.1f}" for us in medians(by_dtype[0], 1e6).values()]
        for times in by_dtype:
            sums = map(sum, zip(times["share"], times["numpy"], strict=True))
            cells.append(f"{median_ratio(times['backend'], sums):.2f}")
        print_on_root(comm, table_row(name, *cells))


def beside_computation(comm: Communicator, options: Namespace) -> None:
    """Print the time of a collective beside equally long matmuls, over the sum of both."""
    matrix = torch.randn(256, 256)

    def compute(seconds: float) -> None:
        end = time.thread_time() + seconds
        while time.thread_time() < end:
            matrix @ matrix

    def both(call: Callable[..., Any], seconds: float) -> None:
        work = call(async_op=True)
        compute(seconds)
        work.wait()

    titles = ("alone", "matmuls", "both", "over their sum")
    print_on_root(comm, table_header(f"ms at {format_size(OVERLAPPED_BYTES)}", *titles))
    for dtype_name, dtype in DTYPES.items():
        x = torch.zeros(OVERLAPPED_BYTES // dtype.itemsize, dtype=dtype)
        calls = short_calls(comm, x, None)
        for name in (
            "all_gather_single",
            "reduce_scatter_single",
            "all_to_all_single",
            "all_to_all",
            "broadcast",
        ):
            call, _ = calls[name]
            call()
            alone_s = slowest_rank_seconds(comm, call, 5)
            sides: dict[str, Call] = {
                "alone": call,
                "matmuls": partial(compute, alone_s),
                "both": partial(both, call, alone_s),
            }
            times = interleaved(comm, sides, options.rounds, 2, uncounted=0)
            sums = map(sum, zip(times["alone"], times["matmuls"], strict=True))
            cells = [f"{ms:.0f}" for ms in medians(times, 1e3).values()]
            ratio = median_ratio(times["both"], sums)
            print_on_root(comm, table_row(f"{dtype_name}, {name}", *cells, f"{ratio:.2f}"))


TABLES = {"short": against_numpy, "overlap": beside_computation}


def main() -> None:
    parser = new_parser("bridges.torch_calls", __doc__)
    parser.add_argument("table", choices=TABLES)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--single", action="store_true", help="time each short call by itself")
    arguments = parser.parse_args()
    dist.init_process_group("hpcai")
    comm = hpcai.init()
    bind_to_core(comm)
    print_on_root(comm, f"{comm.layout}. {machine(comm)}\n")
    TABLES[arguments.table](comm, arguments)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()

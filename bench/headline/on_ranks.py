"""The comparisons that run on a job's ranks. Rank 0 writes the result as JSON.

    mpirun -n 2 python -m bench.headline.on_ranks gradients result.json

Each part imports its own libraries, since the environments of the MPIs lack PyTorch.
"""

from __future__ import annotations

import statistics
from argparse import Namespace
from collections.abc import Callable
from math import prod
from pathlib import Path
from typing import Any

import hpcai
from bench.core.compression import MODELS, contest, transformer_shapes
from bench.harness.cli import new_parser
from bench.harness.cores import bind_to_core
from bench.harness.stats import ratio_with_interval
from bench.harness.timing import interleaved
from bench.headline.record import BUCKET_MIB
from hpcai.comm.communicator import Communicator
from hpcai.common import strict_json

CODECS = ["none", "bf16", "fp8", "int8", "int4", "sign"]
GRADIENT_MIB = ("4", BUCKET_MIB)
TINY_GPT = {"layers": 1, "width": 96, "context": 32, "tokens": 256}


def gradients(comm: Communicator, is_trial: bool) -> dict[str, dict]:
    """Time `GradientReducer.mean` against one MPI_Allreduce of all its elements.

    A rate is the gradient's bits in f32 over a call's time. Each of 2 ranks sends as many.
    """
    bind_to_core(comm)
    results = {}
    for mib in GRADIENT_MIB:
        sides, prepare = contest(comm, int(mib), CODECS)
        sides = {name: sides[name] for name in ("MPI", *CODECS)}
        gigabits = 32e-9 * sum(map(prod, transformer_shapes(*MODELS[int(mib)])))
        times = interleaved(comm, sides, 1 if is_trial else 7, 1, uncounted=1, prepare=prepare)
        rates = {name: gigabits / statistics.median(seconds) for name, seconds in times.items()}
        results[mib] = {
            "mpi_gbit": rates.pop("MPI"),
            "gbit": rates,
            "speedup": {codec: ratio_with_interval(times["MPI"], times[codec]) for codec in CODECS},
        }
    return results


def deepspeed(comm: Communicator, is_trial: bool) -> dict[str, dict[str, float]]:
    """Time the all-reduce of tensors against DeepSpeed's kernel."""
    from bench.bridges.torch_calls import against_deepspeed, dist

    dist.init_process_group("hpcai")
    bind_to_core(comm)
    return against_deepspeed(comm, Namespace(rounds=1 if is_trial else 15, single=False))


def pytorch(comm: Communicator, is_trial: bool) -> dict:
    """Time a step of hpcai's own GPT-2 124M against PyTorch's, on one rank with 2 threads."""
    from bench.training import step
    from hpcai.ops import blas

    arguments = step.parser().parse_args(["--model=gpt", "--against=torch,compile"])
    vars(arguments).update(step.PRESETS["gpt2"] | (TINY_GPT if is_trial else {}))
    blas.limit_threads(2)
    sides, _ = step.checked_sides(arguments, comm, torch_threads=2)
    times = interleaved(comm, sides, 5, 1, uncounted=0)
    ours = times.pop("hpcai")
    speedups = {rival: ratio_with_interval(seconds, ours) for rival, seconds in times.items()}
    return {"seconds": statistics.median(ours), "speedup": speedups}


PARTS: dict[str, Callable[[Communicator, bool], Any]] = {
    part.__name__: part for part in (gradients, deepspeed, pytorch)
}


def main() -> None:
    parser = new_parser("headline.on_ranks", __doc__)
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("json", type=Path)
    parser.add_argument("--trial", action="store_true", help="tiny sizes and few rounds")
    options = parser.parse_args()
    comm = hpcai.init()
    result = PARTS[options.part](comm, options.trial)
    if comm.rank == 0:
        options.json.write_text(strict_json.dumps(result))


if __name__ == "__main__":
    main()

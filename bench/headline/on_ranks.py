"""The comparisons that run on a job's ranks. Rank 0 writes the result as JSON.

    mpirun -n 2 python -m bench.headline.on_ranks gloo result.json

Each part imports its own libraries, since the environments of the MPIs lack PyTorch.
"""

from __future__ import annotations

import copy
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
from bench.harness.stats import median_ratio
from bench.harness.timing import interleaved
from bench.headline.record import BUCKET_MIB, Curve
from hpcai.comm.communicator import Communicator
from hpcai.core import strict_json

CODECS = ["none", "bf16", "fp8", "int8", "int4", "sign"]
GRADIENT_MIB = ("4", BUCKET_MIB)
GPT2_TOKENS = 256
"""The tokens of a rank in a step of GPT-2 over Gloo."""

Step = Callable[[], float]


def gradients(comm: Communicator) -> dict[str, dict]:
    """Time `GradientReducer.mean` against one MPI_Allreduce of all its elements.

    A rate is the gradient's bits in f32 over a call's time. Each of 2 ranks sends as many.
    """
    bind_to_core(comm)
    results = {}
    for mib in GRADIENT_MIB:
        sides, prepare = contest(comm, int(mib), CODECS)
        sides = {name: sides[name] for name in ("MPI", *CODECS)}
        gigabits = 32e-9 * sum(map(prod, transformer_shapes(*MODELS[int(mib)])))
        times = interleaved(comm, sides, 7, 1, uncounted=1, prepare=prepare)
        rates = {name: gigabits / statistics.median(seconds) for name, seconds in times.items()}
        results[mib] = {
            "mpi_gbit": rates.pop("MPI"),
            "gbit": rates,
            "speedup": {codec: median_ratio(times["MPI"], times[codec]) for codec in CODECS},
        }
    return results


def deepspeed(comm: Communicator) -> dict[str, Curve]:
    """Time the all-reduce of tensors against DeepSpeed's kernel."""
    from bench.bridges.torch_calls import against_deepspeed, dist

    dist.init_process_group("hpcai")
    bind_to_core(comm)
    return against_deepspeed(comm, Namespace(rounds=15, single=False))


def gloo(comm: Communicator) -> dict[str, dict]:
    """Time steps of PyTorch programs over hpcai and over Gloo."""
    from bench.bridges import torch_backend as backend
    from bench.bridges.torch_backend import DistributedDataParallel, dist, torch

    torch.set_num_threads(1)
    dist.init_process_group("hpcai")
    bind_to_core(comm)
    groups = {"hpcai": dist.group.WORLD, "Gloo": dist.new_group(backend="gloo")}

    def ddp(net: Any, group: Any) -> Any:
        return DistributedDataParallel(net, process_group=group, gradient_as_bucket_view=True)

    def compared(make_step: Callable[[Any], Step], rounds: int, steps: int) -> dict:
        sides = {name: make_step(group) for name, group in groups.items()}
        losses = {name.lower(): [step(), step()] for name, step in sides.items()}
        backend.require_same_losses("a step", losses)
        return step_result(interleaved(comm, sides, rounds, steps, uncounted=0))

    small = backend.network
    gpt2 = gpt2_model()
    return {
        "DDP, MLP": compared(lambda group: backend.step_of(ddp(small(), group)), 25, 3),
        "FSDP2, MLP": compared(lambda group: backend.step_of(backend.sharded(group)), 25, 3),
        "DDP, GPT-2": compared(lambda group: gpt2_step(ddp(copy.deepcopy(gpt2), group)), 7, 1),
        "FSDP2, GPT-2": compared(lambda group: gpt2_step(sharded_gpt2(gpt2, group)), 7, 1),
    }


def gpt2_model() -> Any:
    """Return transformers' GPT-2 124M without dropout, with the same weights on all ranks."""
    import torch
    import transformers

    torch.manual_seed(0)
    config = transformers.GPT2Config(resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, use_cache=False)
    return transformers.GPT2LMHeadModel(config)


def sharded_gpt2(gpt2: Any, group: Any) -> Any:
    """Return a copy under FSDP2, with each block as a unit."""
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    net = copy.deepcopy(gpt2)
    mesh = DeviceMesh.from_group(group, "cpu")
    for block in net.transformer.h:
        fully_shard(block, mesh=mesh)
    return fully_shard(net, mesh=mesh)


def gpt2_step(net: Any) -> Step:
    """Return a step of AdamW on one sequence a rank."""
    import torch

    optimizer = torch.optim.AdamW(net.parameters(), 1e-5, fused=True)
    source = torch.Generator().manual_seed(torch.distributed.get_rank())
    tokens = torch.randint(50257, (1, GPT2_TOKENS), generator=source)

    def step() -> float:
        optimizer.zero_grad()
        loss = net(input_ids=tokens, labels=tokens).loss
        loss.backward()
        optimizer.step()
        return loss.item()

    return step


def pytorch(comm: Communicator) -> dict[str, dict]:
    """Time a step of hpcai's own GPT-2 124M against PyTorch's, on one rank with 2 threads."""
    from bench.training import step
    from hpcai.ops import blas

    arguments = step.parser().parse_args(["--model=gpt", "--against=torch,compile"])
    vars(arguments).update(step.PRESETS["gpt2"])
    blas.limit_threads(2)
    sides, _ = step.checked_sides(arguments, comm, torch_threads=2)
    names = {"hpcai": "hpcai", "torch": "PyTorch", "torch, compiled": "`torch.compile`"}
    sides = {names[name]: side for name, side in sides.items()}
    return {"own GPT-2": step_result(interleaved(comm, sides, 5, 1, uncounted=0))}


def step_result(times: dict[str, list[float]]) -> dict:
    ours = times.pop("hpcai")
    speedups = {rival: median_ratio(seconds, ours) for rival, seconds in times.items()}
    return {"seconds": statistics.median(ours), "speedup": speedups}


PARTS: dict[str, Callable[[Communicator], Any]] = {
    part.__name__: part for part in (gradients, deepspeed, gloo, pytorch)
}


def main() -> None:
    parser = new_parser("headline.on_ranks", __doc__)
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("json", type=Path)
    options = parser.parse_args()
    comm = hpcai.init()
    result = PARTS[options.part](comm)
    if comm.rank == 0:
        options.json.write_text(strict_json.dumps(result))


if __name__ == "__main__":
    main()

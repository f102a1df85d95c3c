"""A part of gpu_check.py: steps of DDP with hpcai's hook on GPUs, against gradients of the CPU.

    mpirun -n 2 hpcai torch bench/core/gpu_hook.py

Ranks that share a GPU take Gloo, since NCCL refuses them, unless each has its own NCCL_HOSTID.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

import hpcai
import hpcai.torch
from bench.core.gpu_kernels import NOT_TRIED, Row
from bench.harness.cli import new_parser
from bench.harness.output import print_on_root
from hpcai.comm import Communicator
from hpcai.common import strict_json

ERRORS = {"none": (0, 1e-3), "fp8": (1e-3, 0.1)}
"""The range of a gradient's relative error. Below it, nothing was compressed."""

STEPS = 3
"""DDP rebuilds its buckets in the second step, so the third is the first that repeats."""


def gradient(model: torch.nn.Module, x: torch.Tensor) -> torch.Tensor:
    model.zero_grad()
    model(x).square().mean().backward()
    return parameters_to_vector(parameter.grad.cpu() for parameter in model.parameters())


def compared(comm: Communicator, codec: str, gpu: torch.device) -> Row:
    """Return the largest error of any step on any rank."""
    torch.manual_seed(0)
    reference = torch.nn.Sequential(*(torch.nn.Linear(128, 128) for _ in range(3)))
    model = DistributedDataParallel(
        copy.deepcopy(reference).to(gpu), bucket_cap_mb=0.1, gradient_as_bucket_view=True
    )
    hpcai.torch.hook(model, codec)
    errors = []
    for batches in torch.randn(STEPS, comm.size, 8, 128):
        expected = gradient(reference, batches)
        actual = gradient(model, batches[comm.rank].to(gpu))
        errors.append(float((actual - expected).norm() / expected.norm()))
    error = float(torch.tensor(comm.allgather_object(errors)).max())
    least, most = ERRORS[codec]
    return Row(
        f"{codec} over {dist.get_backend()}",
        f"gradients of {STEPS} steps differ by {error:.1e} at most",
        f"{least:g} to {most:g}",
        least <= error <= most,
    )


def rows(comm: Communicator) -> Iterator[Row]:
    if not torch.cuda.is_available():
        yield Row("", f"{NOT_TRIED}PyTorch {torch.__version__} finds no GPU")
        return
    count = torch.cuda.device_count()
    gpu = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % count)
    torch.cuda.set_device(gpu)
    needs_gloo = count < comm.size and "NCCL_HOSTID" not in os.environ
    if needs_gloo:
        yield Row("NCCL", f"{NOT_TRIED}it needs {comm.size} GPUs, and this node has {count}")
    dist.init_process_group("gloo" if needs_gloo else "nccl")
    for codec in ERRORS:
        yield compared(comm, codec, gpu)
    dist.destroy_process_group()


def main() -> None:
    new_parser("core.gpu_hook", __doc__).parse_args()
    comm = hpcai.init()
    for row in rows(comm):
        print_on_root(comm, strict_json.dumps(row._asdict()))


if __name__ == "__main__":
    main()

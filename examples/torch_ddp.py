"""PyTorch's DistributedDataParallel over MPI: mpirun -n 2 python examples/torch_ddp.py"""

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import hpcai.torch


def train(steps: int = 50) -> float:
    """Learn which of five numbers is largest; returns the last loss."""
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(5, 64), torch.nn.ReLU(), torch.nn.Linear(64, 5))
    model = DistributedDataParallel(net, gradient_as_bucket_view=True)
    hpcai.torch.hook(model)  # buckets in memory that the ranks share; "int8" and others compress
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    own = torch.Generator().manual_seed(dist.get_rank())  # each rank has its own samples
    for _ in range(steps):
        x = torch.rand(64, 5, generator=own)
        loss = torch.nn.functional.cross_entropy(model(x), x.argmax(1))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return loss.item()


if __name__ == "__main__":
    dist.init_process_group("hpcai")
    # one write, so lines do not mix
    print(f"rank {dist.get_rank()} of {dist.get_world_size()}: loss {train():.2f}\n", end="")
    dist.destroy_process_group()

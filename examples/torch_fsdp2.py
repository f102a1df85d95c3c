"""PyTorch's fully_shard over MPI, with a checkpoint: mpirun -n 2 python examples/torch_fsdp2.py"""

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as checkpoint
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import hpcai.torch  # noqa: F401

if __name__ == "__main__":
    dist.init_process_group("hpcai")
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(5, 64), torch.nn.ReLU(), torch.nn.Linear(64, 5))
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for layer in (net[0], net[2], net):
        # each rank keeps its part of parameters, gradients and moments
        fully_shard(layer, mesh=mesh)
    optimizer = torch.optim.Adam(net.parameters(), 0.01)
    for _ in range(50):
        x = torch.rand(64, 5)
        loss = torch.nn.functional.cross_entropy(net(x), x.argmax(1))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    checkpoint.save(net.state_dict(), checkpoint_id="runs/fsdp2")
    print(
        f"rank {dist.get_rank()} of {dist.get_world_size()}: loss {loss.item():.2f}\n", end=""
    )  # one write, so lines do not mix
    dist.destroy_process_group()

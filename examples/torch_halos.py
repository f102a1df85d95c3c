"""A surrogate of heat flow whose grid is split among the ranks, in plain PyTorch.

mpirun -n 3 python examples/torch_halos.py
"""

import torch
import torch.distributed as dist
from torch import nn

import hpcai.torch  # noqa: F401  (registers the backend)


class Halos(torch.autograd.Function):
    """Sends a row up and a row down; returns the rows from above and below, or zeros at an edge."""

    @staticmethod
    def forward(ctx, up, down):
        """Exchange rows with the two neighbors, and empty parts with all other ranks."""
        sent = [up.new_empty(0)] * dist.get_world_size()
        received = list(sent)
        above, below = up.new_zeros(up.shape), down.new_zeros(down.shape)
        rank = dist.get_rank()
        for neighbor, row, halo in ((rank - 1, up, above), (rank + 1, down, below)):
            if 0 <= neighbor < len(sent):
                sent[neighbor], received[neighbor] = row, halo
        dist.all_to_all(received, sent)
        return above, below

    @staticmethod
    def backward(ctx, above, below):
        """Send each halo's gradient back to the owner of its row."""
        return Halos.apply(above, below)


class SlabConv(nn.Conv2d):
    """A 3 x 3 convolution of this rank's rows of a grid."""

    def __init__(self, inputs, outputs):
        super().__init__(inputs, outputs, 3, padding=(0, 1))

    def forward(self, x):
        """Return this rank's rows of the result."""
        above, below = Halos.apply(x[:, :, :1], x[:, :, -1:])
        return super().forward(torch.cat([above, x, below], dim=2))


if __name__ == "__main__":
    dist.init_process_group("hpcai")
    torch.manual_seed(0)
    before = torch.randn(8, 1, 37, 32)
    after = nn.functional.avg_pool2d(before, 3, stride=1, padding=1)
    rows = torch.arange(37).tensor_split(dist.get_world_size())[dist.get_rank()]
    x, y = before[:, :, rows], after[:, :, rows]

    model = nn.Sequential(SlabConv(1, 8), nn.Tanh(), SlabConv(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for _ in range(50):
        optimizer.zero_grad()
        loss = (model(x) - y).square().sum() / after.numel()  # this rank's share of the mean
        loss.backward()
        for share in (loss.detach(), *(p.grad for p in model.parameters())):
            dist.all_reduce(share)
        optimizer.step()
    if dist.get_rank() == 0:
        print(f"{len(rows)} of 37 rows: loss {loss.item():.8f}")
    dist.destroy_process_group()

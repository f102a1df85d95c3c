"""A program for Horovod with two networks against each other, but for the import: an optimizer for
each, and normalization over all ranks, whose layers it puts in the place of PyTorch's.
"""

import torch
from torch import nn

import hpcai.torch.horovod as hvd


def convert_sync_batchnorm(module):
    converted = module
    if isinstance(module, nn.modules.batchnorm._BatchNorm):
        converted = hvd.SyncBatchNorm(
            module.num_features,
            module.eps,
            module.momentum,
            module.affine,
            module.track_running_stats,
        )
        if module.affine:
            with torch.no_grad():
                converted.weight = module.weight
                converted.bias = module.bias
        converted.running_mean = module.running_mean
        converted.running_var = module.running_var
        converted.num_batches_tracked = module.num_batches_tracked
    for name, child in module.named_children():
        converted.add_module(name, convert_sync_batchnorm(child))
    return converted


hvd.init()
torch.manual_seed(0)
netG = convert_sync_batchnorm(
    nn.Sequential(nn.Linear(4, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 2))
)
netD = nn.Sequential(nn.Linear(2, 16), nn.LeakyReLU(0.2), nn.Linear(16, 1))
for net in (netG, netD):
    hvd.broadcast_parameters(net.state_dict(), root_rank=0)
optimizerG = torch.optim.Adam(netG.parameters(), lr=0.01, betas=(0.5, 0.999))
optimizerD = torch.optim.Adam(netD.parameters(), lr=0.01, betas=(0.5, 0.999))
optimizerG = hvd.DistributedOptimizer(optimizerG, named_parameters=netG.named_parameters())
optimizerD = hvd.DistributedOptimizer(
    optimizerD, named_parameters=netD.named_parameters(), backward_passes_per_step=2
)

criterion = nn.BCEWithLogitsLoss()
source = torch.Generator().manual_seed(50 + hvd.rank())
losses = []
for _ in range(30):
    real = 3 + 0.3 * torch.randn(12, 2, generator=source)
    fake = netG(torch.randn(12, 4, generator=source))
    optimizerD.zero_grad()
    criterion(netD(real), torch.ones(12, 1)).backward()
    criterion(netD(fake.detach()), torch.zeros(12, 1)).backward()
    optimizerD.step()
    optimizerG.zero_grad()
    criterion(netD(fake), torch.ones(12, 1)).backward()
    optimizerG.step()
    losses.append((hvd.allreduce(fake.detach().mean(0), name="center") - 3).norm().item())
if hvd.rank() == 0:
    print(f"the generator's center was {losses[0]:.2f} away, and is {losses[-1]:.2f}")

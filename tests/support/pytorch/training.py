"""What torch/test_training.py shares with other tests."""

import pytest

torch = pytest.importorskip("torch")

dist = torch.distributed
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

STEPS = 4


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(
        torch.nn.Linear(24, 96),
        torch.nn.ReLU(),
        torch.nn.Linear(96, 36),
        torch.nn.ReLU(),
        torch.nn.Linear(36, 5),
    )


def train(net, same_batch=False, steps=range(STEPS), optimizer=None):
    """Parameters after these steps, whole ones also where ranks have parts of them."""
    optimizer = optimizer or torch.optim.Adam(net.parameters(), 0.01)
    for step in steps:
        source = torch.Generator().manual_seed(1000 * step + (0 if same_batch else dist.get_rank()))
        x = torch.randn(16, 24, generator=source)
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(net(x), x[:, :5].argmax(1)).backward()
        optimizer.step()
    return parameters(net)


def parameters(net):
    whole = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in net.parameters()]
    return torch.cat([p.detach().reshape(-1) for p in whole])


def data_parallel(group, **options):
    return DistributedDataParallel(network(), process_group=group, **options)

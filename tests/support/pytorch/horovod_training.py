"""What torch/test_horovod_training.py shares with other tests."""

import pytest

torch = pytest.importorskip("torch")
import hpcai.torch.horovod as hvd  # noqa: E402


def network():
    torch.manual_seed(1)
    return torch.nn.Sequential(torch.nn.Linear(6, 80), torch.nn.Tanh(), torch.nn.Linear(80, 3))


def batches(steps):
    """Whole batches; each rank takes its part."""
    source = torch.Generator().manual_seed(5)
    return [torch.randn(4 * hvd.size(), 6, generator=source) for _ in range(steps)]


def own_share(x):
    return x.chunk(hvd.size())[hvd.rank()]


def loss(net, x):
    return torch.nn.functional.cross_entropy(net(x), x[:, :3].argmax(1))


def parameters(net):
    return torch.cat([p.detach().flatten() for p in net.parameters()])


def alone(optimizer, steps=8):
    net = network()
    stepped = optimizer(net)
    for x in batches(steps):
        stepped.zero_grad()
        loss(net, x).backward()
        stepped.step()
    return parameters(net)


def adam(net):
    return torch.optim.Adam(net.parameters(), 0.01)


def equal_on_all_ranks(model):
    by_rank = hvd.allgather_object(parameters(model).numpy().tobytes())
    return len(set(by_rank)) == 1

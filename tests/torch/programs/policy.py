"""A program for Horovod that learns by trial, but for the import: it averages gradients by itself,
with the names of `mpi_ops`, and episodes differ in length.
"""

import numpy as np
import torch
from torch.distributions import Categorical

import hpcai.torch.horovod as hvd
from hpcai.torch.horovod.mpi_ops import Sum, allreduce_async_, synchronize

hvd.init()
torch.manual_seed(hvd.rank())
rng = np.random.default_rng(hvd.rank())
HOME = 4
LONGEST = 12

model = torch.nn.Sequential(torch.nn.Linear(1, 16), torch.nn.Tanh(), torch.nn.Linear(16, 2))
for p in model.parameters():
    hvd.broadcast_(p.data, 0)
optimizer = torch.optim.Adam(model.parameters(), lr=0.03)


def episode(policy):
    """Walk home, which a step to the right brings nearer.

    Returns the log-probabilities of the steps.
    """
    place = int(rng.integers(-2, 3))
    log_probs = []
    while place < HOME and len(log_probs) < LONGEST:
        action = int(rng.random() < policy.probs[place, 1].item())
        log_probs.append(policy.logits[place, action])
        place += 2 * action - 1
    return torch.stack(log_probs)


def average_gradients(model):
    handles = [
        allreduce_async_(p.grad.data, name=name, op=Sum) for name, p in model.named_parameters()
    ]
    for handle in reversed(handles):
        synchronize(handle)
    for p in model.parameters():
        p.grad.data /= hvd.size()


places = torch.arange(-LONGEST - 2, HOME).roll(HOME)[:, None] / HOME  # place -1 is the last row
lengths = []
for _ in range(25):
    policy = Categorical(logits=model(places))
    episodes = [episode(policy) for _ in range(5)]
    returns = torch.tensor([-float(len(one)) for one in episodes])
    everyone = hvd.allgather(returns, name="returns")
    mean = everyone.mean()
    std = everyone.std()
    optimizer.zero_grad()
    loss = -sum(
        one.sum() * (r - mean) / (std + 1e-6) for one, r in zip(episodes, returns, strict=True)
    ) / len(episodes)
    loss.backward()
    average_gradients(model)
    optimizer.step()
    lengths.append(-mean.item())
losses = [np.mean(lengths[:5]), np.mean(lengths[-5:])]
if hvd.rank() == 0:
    print(f"{losses[0]:.1f} steps home -> {losses[1]:.1f}")

"""An elastic program for Horovod that loses ranks: first one in the middle, then the one that all
others begin alike with.
"""

import os
import signal

import torch

import hpcai.torch.horovod as hvd

hvd.init()
torch.manual_seed(hvd.rank())
model = torch.nn.Linear(6, 3)
optimizer = hvd.DistributedOptimizer(
    torch.optim.Adam(model.parameters(), 0.02), named_parameters=model.named_parameters()
)
LOST = {(3, 10): 1, (2, 21): 0}  # ranks that there are, and the step -> who dies
sizes = []


@hvd.elastic.run
def train(state):
    sizes.append(hvd.size())
    for state.step in range(state.step, 40):  # noqa: B020
        if LOST.get((hvd.size(), state.step)) == hvd.rank():
            os.kill(os.getpid(), signal.SIGKILL)
        done = state.sampler.get_indices(state.step, 5)
        optimizer.zero_grad()
        x = data[done]
        torch.nn.functional.cross_entropy(model(x), x[:, :3].argmax(1)).backward()
        optimizer.step()
        state.sampler.record_indices(done)
        state.steps += 1
        if state.step % 4 == 3:
            state.commit()
    return state.steps


data = torch.randn(1000, 6, generator=torch.Generator().manual_seed(1))
state = hvd.elastic.TorchState(
    model, optimizer, sampler=hvd.elastic.ElasticSampler(data), step=0, steps=0
)
resets = []
state.register_reset_callbacks([lambda: resets.append(hvd.size())])
steps = train(state)
alike = len(set(map(str, hvd.allgather_object(model.state_dict())))) == 1
if hvd.rank() == 0:
    print(f"sizes {sizes}, resets {resets}, {steps} steps, alike {alike}")

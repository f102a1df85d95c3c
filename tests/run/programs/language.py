"""A language model's loop: random windows, accumulation, dropout, and evaluation now and then."""

import math

import torch
from torch import nn

import hpcai  # added

torch.manual_seed(0)
text = torch.randint(20, (500,))
model = nn.Sequential(nn.Embedding(20, 16), nn.Dropout(0.2), nn.Linear(16, 20))
optimizer = torch.optim.AdamW(model.parameters())


def loss_of_batch():
    windows = torch.randint(len(text) - 9, (4, 1)) + torch.arange(8)
    return nn.functional.cross_entropy(model(text[windows]).transpose(1, 2), text[windows + 1])


best = math.inf
reducer = hpcai.GradientReducer(compress="int8")  # added
with hpcai.Run("run") as run:  # added
    torch.manual_seed(1 + run.comm.rank)  # added
    run.track(model=model, optimizer=optimizer, reducer=reducer)  # added
    best = run.track(best=best)  # added
    for step in run.steps(5):  # changed
        optimizer.param_groups[0]["lr"] = 0.01 * math.cos(step / 5)
        if step % 2 == 0:
            model.eval()
            best = min(best, run.comm.allreduce(loss_of_batch().item(), "mean"))  # changed
            run.track(best=best)  # added
            model.train()
        for _ in range(2):
            loss_of_batch().backward()
        reducer.mean([p.grad for p in model.parameters()])  # added
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()

"""Solves u' = cos(x) with Adam until a criterion holds, and then with L-BFGS."""

import torch
from torch import nn

import hpcai  # added

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(1, 8), nn.Tanh(), nn.Linear(8, 1))


def closure():
    x = points[run.comm.chunk(len(points))].requires_grad_()  # changed
    (slope,) = torch.autograd.grad(model(x).sum(), x, create_graph=True)
    loss = (slope - x.cos()).square().mean() + model(torch.zeros(1)).square().sum()
    optimizer.zero_grad()
    loss.backward()
    reducer.mean([loss.detach(), *(p.grad for p in model.parameters())])  # added
    return loss.detach()


reducer = hpcai.GradientReducer()  # added
with hpcai.Run("run") as run:  # added
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    run.track(model=model, optimizer=optimizer)  # added
    for step in run.steps(100):  # changed
        points = 3 * torch.rand(24, 1)
        optimizer.step(closure)
        if step == 2:
            run.request_stop()  # changed
    points = torch.linspace(0, 3, 24)[:, None]
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=4, line_search_fn="strong_wolfe")
    run.track(optimizer=optimizer)  # added
    for _ in run.steps(6):  # changed
        optimizer.step(closure)

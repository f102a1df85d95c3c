"""A classifier whose port keeps its function for one epoch, and steps at every second batch."""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpcai  # added

torch.manual_seed(0)
loader = DataLoader(TensorDataset(torch.randn(44, 4), torch.randint(3, (44,))), 16, shuffle=True)
model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 3))
model[0].requires_grad_(False)
optimizer = torch.optim.Adadelta(model.parameters())
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)


def train():
    model.train()
    for x, y in run.batches(loader):  # changed
        if run.step == 2:  # changed
            model[0].requires_grad_(True)
            model[1].eval()
        nn.functional.cross_entropy(model(x), y).backward()
        if run.step % 2:  # changed
            hpcai.GradientReducer().mean([p.grad for p in model.parameters()])  # added
            optimizer.step()
            optimizer.zero_grad()


with hpcai.Run("run") as run:  # added
    run.track(model=model, optimizer=optimizer, scheduler=scheduler)  # added
    for _ in range(3):
        train()
        model.eval()
        score = sum(model(x).sum() for x, _ in loader)
        scheduler.step()

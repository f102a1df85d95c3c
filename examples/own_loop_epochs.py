"""Epochs that survive preemption: mpirun -n 2 python examples/own_loop_epochs.py"""

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

import hpcai  # added


class Points(Dataset):
    """Points of four classes, with new noise whenever one is read."""

    def __init__(self, count):
        self.x = torch.randn(count, 8)
        self.y = self.x[:, :4].argmax(1)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index] + 0.1 * torch.randn(8), self.y[index]


@torch.no_grad()
def hits(batch):
    """Return for each point whether the model classifies it rightly."""
    x, y = batch
    model.eval()
    return model(x).argmax(1) == y


if __name__ == "__main__":
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 32), nn.BatchNorm1d(32), nn.Dropout(0.1), nn.Linear(32, 4))
    training = Points(500)
    validation = DataLoader(Points(200), batch_size=64)

    loader = DataLoader(training, batch_size=192, shuffle=True, num_workers=2)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.7)
    reducer = hpcai.GradientReducer(compress="fp8")  # added
    with hpcai.Run("runs/epochs") as run:  # added
        run.track(model=model, optimizer=optimizer)  # added
        run.track(scheduler=scheduler, reducer=reducer)  # added
        torch.manual_seed(1 + run.comm.rank)  # added
        for epoch in run.epochs(3):  # changed
            model.train()
            for x, y in run.batches(loader):  # changed
                loss = nn.functional.cross_entropy(model(x), y)
                optimizer.zero_grad()
                loss.backward()
                grads = [p.grad for p in model.parameters()]
                reducer.mean(grads, weight=len(x))  # added
                optimizer.step()
            scheduler.step()
            run.print(epoch, run.evaluate(validation, hits))  # changed

"""A program for Horovod in the form of its MNIST example, but for the import: samplers, dropout,
averages of metrics by name.
"""

import argparse

import torch
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset
from torch.utils.data.distributed import DistributedSampler

import hpcai.torch.horovod as hvd
from hpcai.data.sources import digits


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.conv = torch.nn.Conv2d(1, 8, kernel_size=3)
        self.dropout = torch.nn.Dropout2d(0.1)
        self.hidden = torch.nn.Linear(72, 32)
        self.output = torch.nn.Linear(32, 10)

    def forward(self, x):
        x = F.relu(F.max_pool2d(self.dropout(self.conv(x)), 2)).flatten(1)
        return F.log_softmax(self.output(F.relu(self.hidden(x))), dim=1)


def loader(x, y, batch):
    data = TensorDataset(torch.tensor(x).float().reshape(-1, 1, 8, 8) / 16, torch.tensor(y).long())
    sampler = DistributedSampler(data, num_replicas=hvd.size(), rank=hvd.rank())
    return DataLoader(data, batch_size=batch, sampler=sampler), sampler


def metric_average(value, name):
    return hvd.allreduce(torch.tensor(value), name=name).item()


def main(*arguments):
    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=7)
    parser.add_argument("--lr", type=float, default=0.03)
    parser.add_argument("--fp16-allreduce", action="store_true")
    parser.add_argument("--gradient-predivide-factor", type=float, default=1.0)
    args = parser.parse_args(arguments)

    hvd.init()
    torch.manual_seed(42 + hvd.rank())
    torch.set_num_threads(1)
    data = digits()
    train_loader, train_sampler = loader(data.x_train, data.y_train, 32)
    test_loader, test_sampler = loader(data.x_test, data.y_test, 200)

    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=args.lr * hvd.size(), momentum=0.9)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    optimizer = hvd.DistributedOptimizer(
        optimizer,
        named_parameters=model.named_parameters(),
        compression=hvd.Compression.fp16 if args.fp16_allreduce else hvd.Compression.none,
        gradient_predivide_factor=args.gradient_predivide_factor,
    )

    for epoch in range(args.epochs):
        model.train()
        train_sampler.set_epoch(epoch)
        for x, target in train_loader:
            optimizer.zero_grad()
            F.nll_loss(model(x), target).backward()
            optimizer.step()

    model.eval()
    with torch.no_grad():
        correct = sum((model(x).argmax(1) == target).sum().item() for x, target in test_loader)
    return metric_average(correct / len(test_sampler), "avg_accuracy"), model


if __name__ == "__main__":
    accuracy, _ = main()
    if hvd.rank() == 0:
        print(f"accuracy {accuracy:.1%}")

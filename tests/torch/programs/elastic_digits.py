"""A program for Horovod in the form of its elastic MNIST example, but for the import."""

import argparse

import torch
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import hpcai.torch.horovod as hvd
from hpcai.data.sources import digits

parser = argparse.ArgumentParser()
parser.add_argument("--batch-size", type=int, default=50)
parser.add_argument("--epochs", type=int, default=4)
parser.add_argument("--lr", type=float, default=0.05)
parser.add_argument("--use-adasum", action="store_true")
args = parser.parse_args()

hvd.init()
torch.manual_seed(42)
if torch.cuda.is_available():
    torch.cuda.set_device(hvd.local_rank())
    torch.cuda.manual_seed(42)

data = digits()
train_dataset = TensorDataset(
    torch.tensor(data.x_train).float() / 16, torch.tensor(data.y_train).long()
)
train_sampler = hvd.elastic.ElasticSampler(train_dataset)
train_loader = DataLoader(train_dataset, batch_size=args.batch_size, sampler=train_sampler)

model = torch.nn.Sequential(
    torch.nn.Linear(64, 48), torch.nn.ReLU(), torch.nn.Linear(48, 10), torch.nn.LogSoftmax(dim=1)
)
lr_scaler = hvd.size() if not args.use_adasum else 1
optimizer = torch.optim.SGD(model.parameters(), lr=args.lr * lr_scaler, momentum=0.5)
optimizer = hvd.DistributedOptimizer(
    optimizer,
    named_parameters=model.named_parameters(),
    op=hvd.Adasum if args.use_adasum else hvd.Average,
)


@hvd.elastic.run
def train(state):
    for state.epoch in range(state.epoch, args.epochs + 1):  # noqa: B020
        state.model.train()
        batch_offset = state.batch
        for i, (x, target) in enumerate(train_loader):
            state.batch = batch_offset + i
            if state.batch % 5 == 0:
                state.commit()
            optimizer.zero_grad()
            loss = F.nll_loss(model(x), target)
            loss.backward()
            optimizer.step()
            state.train_sampler.record_batch(i, args.batch_size)
        state.losses = [*state.losses, hvd.allreduce(loss.detach(), name="loss").item()]
        state.batch = 0
        state.train_sampler.set_epoch(state.epoch + 1)
        state.commit()


def on_state_reset():
    for group in optimizer.param_groups:
        group["lr"] = args.lr * hvd.size()


state = hvd.elastic.TorchState(
    model, optimizer, train_sampler=train_sampler, epoch=1, batch=0, losses=[]
)
state.register_reset_callbacks([on_state_reset])
train(state)
losses = state.losses
if hvd.rank() == 0:
    print(f"epoch {state.epoch}: loss {losses[-1]:.3f}")

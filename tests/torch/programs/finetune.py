"""A program for Horovod that goes on from a trained body, but for the import: frozen layers,
several backward passes a step, bf16, predictions of all ranks gathered for a score.
"""

import os
import tempfile

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from torch.utils.data.distributed import DistributedSampler

import hpcai.torch.horovod as hvd

hvd.init()
torch.manual_seed(hvd.rank())
ACCUMULATION = 2


def dataset(n, seed):
    x = torch.randint(1, 20, (n, 8), generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, (x > 10).sum(1).gt(4).long())


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.embeddings = nn.Embedding(20, 16)
        self.encoder = nn.TransformerEncoderLayer(16, 2, 32, dropout=0.0, batch_first=True)
        self.classifier = nn.Linear(16, 2)

    def forward(self, x):
        return self.classifier(self.encoder(self.embeddings(x)).mean(1))


model = Classifier()
for p in model.embeddings.parameters():
    p.requires_grad = False
train_set = dataset(480, 1)
dev_set = dataset(61, 2)
train_sampler = DistributedSampler(train_set, num_replicas=hvd.size(), rank=hvd.rank())
train_loader = DataLoader(train_set, batch_size=24 // hvd.size() or 1, sampler=train_sampler)
optimizer = torch.optim.AdamW(filter(lambda p: p.requires_grad, model.parameters()), lr=0.01)
optimizer = hvd.DistributedOptimizer(
    optimizer,
    named_parameters=model.named_parameters(),
    backward_passes_per_step=ACCUMULATION,
    compression=hvd.Compression.fp16,
)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
hvd.broadcast_optimizer_state(optimizer, root_rank=0)

losses = []
for epoch in range(3):
    train_sampler.set_epoch(epoch)
    for step, (x, y) in enumerate(train_loader):
        with torch.autocast("cpu", dtype=torch.bfloat16):
            loss = nn.functional.cross_entropy(model(x), y) / ACCUMULATION
        loss.backward()
        if (step + 1) % ACCUMULATION == 0:
            optimizer.step()
            optimizer.zero_grad()
    losses.append(hvd.allreduce(loss.detach().float(), name="loss").item())

model.eval()
with torch.no_grad():
    x, y = (one[hvd.rank() :: hvd.size()] for one in dev_set.tensors)  # some ranks have one more
    right = hvd.allgather((model(x).argmax(1) == y).int(), name="right")
assert len(right) == len(dev_set)
accuracy = right.float().mean().item()
if hvd.rank() == 0:
    with tempfile.TemporaryDirectory() as folder:
        torch.save(model.state_dict(), os.path.join(folder, "pytorch_model.bin"))
    print(f"accuracy {accuracy:.1%}")

"""A program for Horovod whose ranks have different tables of embeddings: samples travel to the
tables, and vectors back.
"""

import torch
from torch import nn

import hpcai.torch.horovod as hvd

hvd.init()
torch.manual_seed(10 + hvd.rank())
BATCH = 24
WORDS = 40
WIDTH = 4

table = nn.Embedding(WORDS, WIDTH)  # this rank's feature
dense = nn.Sequential(nn.Linear(WIDTH * hvd.size(), 16), nn.ReLU(), nn.Linear(16, 1))
hvd.broadcast_parameters(dense.state_dict(), root_rank=0)
table_optimizer = torch.optim.Adagrad(table.parameters(), lr=0.3)
dense_optimizer = hvd.DistributedOptimizer(
    torch.optim.Adagrad(dense.parameters(), lr=0.05),
    named_parameters=dense.named_parameters(prefix="dense"),
)

features = torch.randint(WORDS, (hvd.size(), BATCH))  # of this rank's samples, one for each table
clicks = (features.sum(0) % 2).float()
losses = []
for _ in range(25):
    splits = torch.tensor([BATCH] * hvd.size(), dtype=torch.int32)
    wanted, received_splits = hvd.alltoall(features.flatten(), splits=splits, name="features")
    vectors, _ = hvd.alltoall(table(wanted), splits=received_splits, name="vectors")
    joined = vectors.view(hvd.size(), BATCH, WIDTH).transpose(0, 1).flatten(1)
    loss = nn.functional.binary_cross_entropy_with_logits(dense(joined).squeeze(1), clicks)
    table_optimizer.zero_grad()
    dense_optimizer.zero_grad()
    loss.backward()
    table_optimizer.step()
    dense_optimizer.step()
    losses.append(hvd.allreduce(loss.detach(), name="loss").item())
if hvd.rank() == 0:
    print(f"loss {losses[0]:.3f} -> {losses[-1]:.3f}")
tables = hvd.allgather(table.weight.detach(), name="tables")
model = dense
assert tables.shape == (WORDS * hvd.size(), WIDTH)

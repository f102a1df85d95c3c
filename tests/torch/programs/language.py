"""A program for Horovod that trains a recurrent language model, but for the import: clipped
gradients, a rate that follows the validation, the best state on rank 0.
"""

import copy
import math

import torch
from torch import nn

import hpcai.torch.horovod as hvd

hvd.init()
torch.manual_seed(1234)
VOCABULARY = 12
LENGTH = 10
CLIP = 0.5


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder = nn.Embedding(VOCABULARY, 16)
        self.rnn = nn.LSTM(16, 24, batch_first=True)
        self.decoder = nn.Linear(24, VOCABULARY)

    def forward(self, x, hidden=None):
        y, hidden = self.rnn(self.encoder(x), hidden)
        return self.decoder(y), hidden


def repackage_hidden(hidden):
    return tuple(x.detach() for x in hidden)


def text(seed):
    start = torch.randint(VOCABULARY, (8, 1), generator=torch.Generator().manual_seed(seed))
    return (start + 5 * torch.arange(3 * LENGTH + 1)) % VOCABULARY


model = Model()
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
optimizer = torch.optim.Adam(model.parameters(), lr=0.004 * math.sqrt(hvd.size()))
optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=1)
best = math.inf
best_state = None
losses = []
for epoch in range(8):
    words = text(100 * epoch + hvd.rank())
    hidden = None
    for i in range(0, 3 * LENGTH, LENGTH):
        optimizer.zero_grad()
        output, hidden = model(
            words[:, i : i + LENGTH], None if hidden is None else repackage_hidden(hidden)
        )
        nn.functional.cross_entropy(
            output.flatten(0, 1), words[:, i + 1 : i + LENGTH + 1].flatten()
        ).backward()
        optimizer.synchronize()
        torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP)
        with optimizer.skip_synchronize():
            optimizer.step()
    with torch.no_grad():
        words = text(10_000 + hvd.rank())
        val_loss = nn.functional.cross_entropy(
            model(words[:, :-1])[0].flatten(0, 1), words[:, 1:].flatten()
        )
    val_loss = hvd.allreduce(val_loss, average=True, name="val_loss").item()
    scheduler.step(val_loss)
    losses.append(val_loss)
    if hvd.rank() == 0 and val_loss < best:
        best = val_loss
        best_state = copy.deepcopy(model.state_dict())
best, best_state = hvd.broadcast_object((best, best_state), root_rank=0, name="best")
model.load_state_dict(best_state)
if hvd.rank() == 0:
    print(f"perplexity {math.exp(best):.2f}")

"""A program for Horovod that learns pairs of images and texts, but for the import: each rank
compares its pairs with those of all ranks, through which gradients flow; losses are scaled.
"""

import math

import torch
from torch import nn
from torch.nn import functional as F

import hpcai.torch.horovod as hvd

hvd.init()
torch.manual_seed(7)


class CLIP(nn.Module):
    def __init__(self):
        super().__init__()
        self.visual = nn.Linear(12, 8)
        self.textual = nn.Linear(9, 8)
        self.logit_scale = nn.Parameter(torch.tensor(math.log(1 / 0.07)))

    def forward(self, image, text):
        return (
            F.normalize(self.visual(image), dim=-1),
            F.normalize(self.textual(text), dim=-1),
            self.logit_scale.exp(),
        )


model = CLIP()
decay = [p for p in model.parameters() if p.ndim > 1]
others = [p for p in model.parameters() if p.ndim < 2]
optimizer = torch.optim.AdamW(
    [{"params": others, "weight_decay": 0.0}, {"params": decay, "weight_decay": 0.01}], lr=0.02
)
optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
hvd.broadcast_optimizer_state(optimizer, root_rank=0)
scaler = torch.amp.GradScaler("cpu", init_scale=256.0)

source = torch.Generator().manual_seed(100 + hvd.rank())
mixed = torch.randn(3, 21, generator=torch.Generator().manual_seed(3))
losses = []
for _ in range(25):
    images, texts = (torch.randn(10, 3, generator=source) @ mixed).split([12, 9], dim=1)
    optimizer.zero_grad()
    image_features, text_features, logit_scale = model(images, texts)
    all_image_features = hvd.allgather(image_features)
    all_text_features = hvd.allgather(text_features)
    logits = logit_scale * all_image_features @ all_text_features.t()
    labels = torch.arange(len(logits))
    loss = (F.cross_entropy(logits, labels) + F.cross_entropy(logits.t(), labels)) / 2
    scaler.scale(loss).backward()
    optimizer.synchronize()
    scaler.unscale_(optimizer)
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0, norm_type=2.0)
    with optimizer.skip_synchronize():
        scaler.step(optimizer)
    scaler.update()
    with torch.no_grad():
        model.logit_scale.clamp_(0, math.log(100))
    losses.append(loss.item())
if hvd.rank() == 0:
    print(f"loss {losses[0]:.3f} -> {losses[-1]:.3f}")

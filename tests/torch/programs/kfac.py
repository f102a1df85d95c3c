"""A program for Horovod that preconditions gradients by Kronecker factors, but for the import:
factors are averaged beside one another, and each layer is inverted on one rank, which broadcasts
what it finds.
"""

import itertools

import torch
from torch import nn

import hpcai.torch.horovod as hvd


class KFAC:
    def __init__(self, model, damping=0.03, decay=0.9):
        self.damping = damping
        self.decay = decay
        self.modules = [m for m in model.modules() if isinstance(m, nn.Linear)]
        ranks = itertools.cycle(range(hvd.size()))
        self.rank_of = {m: next(ranks) for m in self.modules}
        self.factors = {}
        self.inverses = {}
        for m in self.modules:
            self.factors[m] = [torch.eye(m.in_features + 1), torch.eye(m.out_features)]
            self.inverses[m] = [torch.zeros_like(x) for x in self.factors[m]]
            m.register_forward_pre_hook(self._save_input)
            m.register_full_backward_hook(self._save_grad_output)

    def _update(self, m, which, x):
        self.factors[m][which] = self.decay * self.factors[m][which] + (
            1 - self.decay
        ) * x.t() @ x / len(x)

    def _save_input(self, m, inputs):
        self._update(m, 0, torch.cat([inputs[0].detach(), torch.ones(len(inputs[0]), 1)], dim=1))

    def _save_grad_output(self, m, grad_input, grad_output):
        self._update(m, 1, grad_output[0].detach() * len(grad_output[0]))

    def step(self):
        handles = [
            hvd.allreduce_async_(x, op=hvd.Average) for m in self.modules for x in self.factors[m]
        ]
        for handle in handles:
            hvd.synchronize(handle)
        handles = []
        for i, m in enumerate(self.modules):
            for j, x in enumerate(self.factors[m]):
                if self.rank_of[m] == hvd.rank():
                    self.inverses[m][j].copy_(
                        torch.linalg.inv(x + self.damping**0.5 * torch.eye(len(x)))
                    )
                handles.append(
                    hvd.broadcast_async_(
                        self.inverses[m][j], self.rank_of[m], name=f"{i} inverse {j}"
                    )
                )
        while not all(hvd.poll(handle) for handle in handles):
            pass
        for m in self.modules:
            gradient = torch.cat([m.weight.grad, m.bias.grad[:, None]], dim=1)
            better = self.inverses[m][1] @ gradient @ self.inverses[m][0]
            m.weight.grad, m.bias.grad = better[:, :-1].contiguous(), better[:, -1].contiguous()


hvd.init()
torch.manual_seed(3)
model = nn.Sequential(nn.Linear(6, 20), nn.Tanh(), nn.Linear(20, 20), nn.Tanh(), nn.Linear(20, 3))
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
preconditioner = KFAC(model)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda epoch: 1.0 if epoch < 10 else 0.5)
source = torch.Generator().manual_seed(hvd.rank())
losses = []
for _ in range(20):
    x = torch.randn(32, 6, generator=source)
    optimizer.zero_grad()
    loss = nn.functional.cross_entropy(model(x), x[:, :3].argmax(1))
    loss.backward()
    optimizer.synchronize()
    preconditioner.step()
    with optimizer.skip_synchronize():
        optimizer.step()
    scheduler.step()
    losses.append(hvd.allreduce(loss.detach(), name="loss").item())
if hvd.rank() == 0:
    print(f"loss {losses[0]:.3f} -> {losses[-1]:.3f}")

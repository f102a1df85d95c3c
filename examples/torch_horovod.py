"""A Horovod program with only its import changed: mpirun -n 2 python examples/torch_horovod.py"""

import torch

import hpcai.torch.horovod as hvd

hvd.init()
torch.manual_seed(hvd.rank())  # each rank has its own samples
model = torch.nn.Sequential(torch.nn.Linear(5, 64), torch.nn.ReLU(), torch.nn.Linear(64, 5))
optimizer = torch.optim.Adam(model.parameters(), 0.01)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
hvd.broadcast_optimizer_state(optimizer, root_rank=0)
optimizer = hvd.DistributedOptimizer(
    optimizer, named_parameters=model.named_parameters(), compression=hvd.Compression.fp16
)
for _ in range(50):
    x = torch.rand(64, 5)
    optimizer.zero_grad()
    loss = torch.nn.functional.cross_entropy(model(x), x.argmax(1))
    loss.backward()
    optimizer.step()
loss = hvd.allreduce(loss.detach(), name="loss")
if hvd.rank() == 0:
    print(f"{hvd.size()} ranks: loss {loss.item():.2f}")

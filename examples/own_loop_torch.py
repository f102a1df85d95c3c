"""A loop in PyTorch that survives pre-emption: mpirun -n 2 python examples/own_loop_torch.py"""

import torch

import hpcai  # added

torch.manual_seed(0)
x = torch.randn(3000, 128)
y = x @ torch.randn(128, 8) / 10
batches = torch.randint(len(x), (100, 96))
model = torch.nn.Sequential(torch.nn.Linear(128, 64), torch.nn.Tanh(), torch.nn.Linear(64, 8))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)

reducer = hpcai.GradientReducer(compress="int8")  # added
with hpcai.Run("runs/torch") as run:  # added
    run.track(model=model, optimizer=optimizer, reducer=reducer)  # added
    for step in run.steps(100):
        batch = batches[step][run.comm.chunk(96)]
        loss = torch.nn.functional.mse_loss(model(x[batch]), y[batch])
        optimizer.zero_grad()
        loss.backward()
        reducer.mean([p.grad for p in model.parameters()])  # added
        optimizer.step()
        run.log(loss=loss)  # added

print(f"loss {torch.nn.functional.mse_loss(model(x), y).item():.2f}")

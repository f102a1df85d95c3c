"""A PyTorch loop with workers. At the steps that its arguments name, it has its job signaled."""

import os
import signal
import subprocess
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpcai

name, *stops = sys.argv[1:]
torch.manual_seed(0)
samples = TensorDataset(torch.randn(80, 4), torch.randn(80, 1))
loader = DataLoader(samples, batch_size=8, shuffle=True, num_workers=2)
model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
reducer = hpcai.GradientReducer()


def await_the_warning() -> None:
    """Send what Slurm sends before the time limit, and wait until it has reached this rank."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer)
    run.comm.barrier()
    if run.comm.rank == 0:
        subprocess.run(["scancel", "--batch", "--signal=USR1", os.environ["SLURM_JOB_ID"]])
    while signal.SIGUSR1 not in os.read(reader, 1):
        pass


with hpcai.Run(name) as run:
    run.track(model=model, optimizer=optimizer)
    for x, y in run.batches(loader, epochs=3):
        if str(run.step) in stops:
            await_the_warning()
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        reducer.mean([parameter.grad for parameter in model.parameters()])
        optimizer.step()
    weights = nn.utils.parameters_to_vector(model.parameters()).tolist()
    run.print("result", run.comm.size, run.step, weights)

"""hpcai trains a PyTorch module: mpirun -n 2 python examples/torch_gradients.py"""

import numpy as np
import torch

import hpcai

torch.manual_seed(0)
net = torch.nn.Sequential(torch.nn.Linear(2, 32), torch.nn.Tanh(), torch.nn.Linear(32, 3))

if __name__ == "__main__":
    x = np.random.default_rng(0).uniform(-1, 1, (2000, 2))
    y = np.digitize(np.hypot(*x.T), [0.4, 0.8])  # in which of three rings a point lies
    trained = hpcai.fit(
        net, (x, y), epochs=20, lr=0.01, compress="fp8", zero=1, run_dir="runs/torch"
    )
    if hpcai.init().rank == 0:
        print(f"loss {trained.history[0]['loss']:.3f}, then {trained.history[-1]['loss']:.3f}")

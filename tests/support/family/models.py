"""Models of users, as functions of the data set. Each call draws the same parameters."""

import numpy as np

from hpcai import nn
from tests.support.family.problems import laplacian


def _sequential(data, *layers):
    return nn.sequential("own", *layers, inputs=data.shape, loss=nn.mean_squared_error())


def dense(data):
    hidden = nn.linear("hidden", outputs=16)
    return _sequential(data, hidden, nn.gelu(), nn.linear("out", outputs=data.outputs))


def convolutional(data):
    layers = nn.conv2d("a", outputs=8), nn.gelu(), nn.conv2d("b", outputs=1), nn.flatten()
    return _sequential(data, *layers)


def residual(data):
    """Add a freshly drawn correction to the input."""
    image = nn.reshape("image", (*data.shape[:2], 1))
    return _sequential(data, image, *nn.residual("step", nn.conv2d("a", outputs=1)), nn.flatten())


class HeatStep:
    """Predicts in the targets' unit before it is trained."""

    def __init__(self):
        self.parameters = {"diffusivity": np.zeros(1)}

    def predict(self, parameters, x):
        return (x + parameters["diffusivity"] * laplacian(x)).reshape(len(x), -1)

    def loss_and_gradients(self, parameters, x, target):
        error = self.predict(parameters, x) - target
        slope = error * laplacian(x).reshape(error.shape)
        return (error**2).mean() / 2, {"diffusivity": slope.mean().reshape(1)}


def heat_step(data):
    return HeatStep()


def _seeded_torch():
    import torch  # here, since it takes seconds

    torch.manual_seed(0)
    return torch


def torch_dense(data):
    layers = _seeded_torch().nn
    hidden, out = layers.Linear(data.shape[0], 16), layers.Linear(16, data.outputs)
    return layers.Sequential(hidden, layers.GELU(), out)


def torch_heat_step(data):
    torch = _seeded_torch()

    class Step(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.diffusivity = torch.nn.Parameter(torch.zeros(1))

        def forward(self, x):
            around = sum(x.roll(shift, axis) for shift in (-1, 1) for axis in (1, 2))
            return x + self.diffusivity * (around - 4 * x)

    return Step()

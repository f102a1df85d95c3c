"""What train/test_known_gradient.py shares with other tests."""

import numpy as np

SAMPLES = 24

STEPS = 7

# data are kept in f32
X = np.random.default_rng(0).normal(1, 2, (SAMPLES, 6)).astype(np.float32).astype(float)

BEGIN = {"matrix": np.arange(4.0).reshape(2, 2) - 1, "vector": np.array([2.0, -3.0])}


class Nearest:
    """Parameters go towards the mean of the samples: of the loss |p - x|^2 / 2 the gradient is p -
    x.
    """

    def __init__(self):
        self.parameters = {name: value.copy() for name, value in BEGIN.items()}

    def loss_and_gradients(self, parameters, x, target):
        p = np.concatenate([parameters["matrix"].ravel(), parameters["vector"]])
        gradient = p - x.mean(0)
        return ((p - x) ** 2).sum(1).mean() / 2, {
            "matrix": gradient[:4].reshape(2, 2),
            "vector": gradient[4:],
        }

"""Small checkpoints, made without training."""

import numpy as np

from hpcai.checkpoint import weights

INPUTS = {
    "shape": [3],
    "classes": 2,
    "scale": 1.0,
    "shift": 0.0,
    "context": 0,
    "features": 0,
    "class_weights": None,
    "own_model": False,
}
IDENTITY = {
    "model": "mlp",
    "hidden": [4],
    "channels": [4],
    "activation": "relu",
    "batch": 8,
    "optimizer": "adam",
    "reduction": "mean",
    "seed": 0,
    "dtype": "f32",
}


def checkpoint(folder, seed=0):
    """The path of a run's folder with one checkpoint; the seed makes its parameters."""
    rng = np.random.default_rng(seed)
    shapes = {
        "linear1.weight": (3, 4),
        "linear1.bias": (4,),
        "linear2.weight": (4, 2),
        "linear2.bias": (2,),
    }
    arrays = {name: rng.standard_normal(shape).astype(np.float32) for name, shape in shapes.items()}
    weights.write(weights.Weights(arrays, IDENTITY, INPUTS), folder)
    return str(folder)

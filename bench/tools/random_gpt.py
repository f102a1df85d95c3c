"""A gpt with random parameters, as `restore` returns it.

The parameters are large, so that the scores of tokens are far apart. Biases and norms are random
too: with training's initial zeros and ones, applying them twice or never would go unnoticed.
"""

from __future__ import annotations

import zlib

import numpy as np

from hpcai.comm import threads
from hpcai.nn import models
from hpcai.nn.gpt_model import Shape, gpt
from hpcai.parallel import mesh as meshes
from hpcai.parallel import tensor
from hpcai.parallel.mesh import Mesh
from hpcai.parallel.stages import divide
from hpcai.tools.inference.model import Restored

SHAPE = Shape(layers=2, width=32, heads=4, context=48)


def restored(
    mesh: Mesh | None = None, shape: Shape = SHAPE, scale: float = 5.0, seed: int = 0
) -> Restored:
    mesh = mesh or meshes.mesh(threads.alone(), meshes.Sizes())
    full_model = gpt(shape, split=tensor.split(mesh.tp))
    cut = [
        [i * (2 * shape.layers + 2) // mesh.pp.size for i in (at, at + 1)]
        for at in range(mesh.pp.size)
    ]
    stages, _ = divide(
        full_model, mesh, np.zeros((1, shape.context), np.int64), np.dtype(np.float32), cut=cut
    )
    flat = models.initialize(stages.model, seed)
    for name, lengths, box, start in models.pieces(stages.model, full_model):
        if name.endswith("bias") or "norm" in name:
            rng = np.random.default_rng([seed, zlib.crc32(name.encode())])
            drawn = rng.normal(0, 0.02, lengths)
            piece = drawn[tuple(slice(*bounds) for bounds in box)].reshape(-1)
            flat[start : start + piece.size] += piece
    params = models.per_layer(stages.model, flat)
    for layer in params:
        for key, x in layer.items():
            if key in ("weight", "token") and x.ndim == 2:
                x *= scale
    parameters = [piece[:2] for piece in models.pieces(full_model, full_model)]
    identity = {"model": "gpt", "dtype": "f32", **shape._asdict(), "parameters": parameters}
    return Restored(
        stages.model, params, {"classes": shape.tokens}, identity, "", "random", mesh, stages
    )

"""What tools/inference/test_speed_options.py shares with other tests."""

import json

import numpy as np

from bench.tools import random_gpt
from hpcai.comm import threads
from hpcai.nn import models
from hpcai.nn.llama_model import LlamaShape, llama
from hpcai.parallel import mesh as meshes
from hpcai.parallel import tensor
from hpcai.parallel.stages import divide
from hpcai.tools.inference.model import Restored
from tests.support.inference.engine import CONTEXT

SHAPE = LlamaShape(
    layers=2, width=72, heads=6, kv_heads=3, context=CONTEXT, tokens=259, hidden_width=101
)

ALL_SETTINGS = {
    "window": 19,
    "full_blocks": [2],
    "window_rope": {"rope_theta": 100.0, "partial_rotary_factor": 0.5},
    "biases": ["qkv", "out", "up", "down"],
    "head_norm": True,
    "post_norms": True,
    "norm_offset": 1.0,
    "gelu": True,
    "embedding_scale": 3.0,
    "score_scale": 0.7,
    "score_cap": 2.0,
    "logit_cap": 3.0,
    "epsilon": 1e-3,
}


def random_llama(mesh=None, **architecture):
    mesh = mesh or meshes.mesh(threads.alone(), meshes.Sizes())
    shape = SHAPE._replace(architecture=json.dumps(architecture))
    whole = llama(shape, split=tensor.split(mesh.tp))
    stages, _ = divide(whole, mesh, np.zeros((1, CONTEXT), np.int64), np.dtype(np.float32))
    flat = models.initialize(stages.model, 0) * np.float32(3)
    for _, lengths, box, start in models.pieces(stages.model, whole):
        piece = (
            np.random.default_rng(lengths)
            .normal(0, 0.02, lengths)[tuple(slice(*bounds) for bounds in box)]
            .reshape(-1)
        )
        flat[start : start + piece.size] += piece
    parameters = [piece[:2] for piece in models.pieces(whole, whole)]
    identity = {"model": "llama", "dtype": "f32", **shape._asdict(), "parameters": parameters}
    params = models.per_layer(stages.model, flat)
    return Restored(
        stages.model, params, {"classes": shape.tokens}, identity, "", "random", mesh, stages
    )


MODELS = {
    "gpt": random_gpt.restored,
    "llama": random_llama,
    "all settings": lambda mesh=None: random_llama(mesh, **ALL_SETTINGS),
}

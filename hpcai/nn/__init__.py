"""Layers, losses and models, with forward and backward passes on one rank's batch.

This package does not communicate.

A new built-in model is a function in models.py, or a file of its own, and a row in table.py.
"""

from hpcai.nn.external import external
from hpcai.nn.images import avg_pool, global_avg_pool, group_norm
from hpcai.nn.layers import (
    Layer,
    Parameter,
    channels_last,
    conv2d,
    flatten,
    gelu,
    linear,
    max_pool,
    relu,
    reshape,
)
from hpcai.nn.losses import Loss, mean_squared_error, softmax_cross_entropy, token_cross_entropy
from hpcai.nn.models import Model, cnn, mlp, sequential, softmax
from hpcai.nn.residual_net import residual_block, resnet
from hpcai.nn.sequence import attention, dropout, embedding, norm, residual, unembedding

__all__ = [
    "Layer",
    "Loss",
    "Model",
    "Parameter",
    "attention",
    "avg_pool",
    "channels_last",
    "cnn",
    "conv2d",
    "dropout",
    "embedding",
    "external",
    "flatten",
    "gelu",
    "global_avg_pool",
    "group_norm",
    "linear",
    "max_pool",
    "mean_squared_error",
    "mlp",
    "norm",
    "relu",
    "reshape",
    "residual",
    "residual_block",
    "resnet",
    "sequential",
    "softmax",
    "softmax_cross_entropy",
    "token_cross_entropy",
    "unembedding",
]

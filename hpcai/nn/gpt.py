"""A decoder-only transformer over bytes or other tokens, unsplit or split between ranks."""

from __future__ import annotations

import dataclasses
from math import sqrt
from typing import NamedTuple

from hpcai.nn import layers, losses, sequence
from hpcai.nn.layers import Layer, Parameter
from hpcai.nn.models import Model, sequential
from hpcai.nn.split import UNSPLIT, Split
from hpcai.nn.transformer import Architecture, Transformer

INITIAL_STD = 0.02
"""The standard deviation of the initial weights, as in GPT-2."""


class Shape(NamedTuple):
    """The sizes of a GPT.

    Attributes:
        head_width: of each head's queries, keys and values; None: width / heads.
        hidden_width: the units of the MLP in each block; None: 4 * width.
        positions: the rows of the position embedding, if there are more than `context`.
    Source: Radford et al., "Language Models are Unsupervised Multitask Learners", 2019.
    """

    layers: int = 4
    width: int = 128
    heads: int = 4
    context: int = 128
    tokens: int = 256
    norm: str = "layer"
    tied: bool = False
    dropout: float = 0.0
    gelu: str = "exact"
    head_width: int | None = None
    hidden_width: int | None = None
    positions: int | None = None


def describe(shape: Shape | Transformer) -> Transformer:
    """Return the transformer of this shape. Raises: UsageError."""
    if isinstance(shape, Transformer):
        return shape
    transformer = Transformer.from_settings("gpt", shape._asdict(), shape.tokens)
    return dataclasses.replace(
        transformer, architecture=Architecture(positions=shape.positions or 0)
    )


def gpt(shape: Shape | Transformer, seed: int = 0, split: Split = UNSPLIT) -> Model:
    """Return a GPT: embeddings, `layers` blocks, a final norm, and a logit for each token.

    A block is attention, then an MLP with GELU. Both are pre-norm residual branches.

    Args:
        seed: of the dropout masks.
        split: this rank's tensor-parallel part of every block.
    Raises: UsageError for an invalid shape, or one that `split` does not divide.
    """
    shape = describe(shape)
    shape.check(split.parts)
    dropout_numbers = iter(range(2 * shape.layers + 1))  # the embedding's, and two in each block
    positions = shape.architecture.positions or None

    def dropout(name: str) -> Layer:
        return sequence.dropout(
            name, shape.dropout, seed, next(dropout_numbers), shape.context, shape.width, split
        )

    parts = [
        sequence.embedding(
            "embedding", shape.tokens, shape.width, shape.context, split=split, positions=positions
        ),
        *split.scatter("embedding/scatter"),
        dropout("embedding/dropout"),
    ]
    for i in range(1, shape.layers + 1):
        parts += [
            *_attention_branch(shape, f"block{i}/attention", dropout, split),
            *_mlp_branch(shape, f"block{i}/hidden", dropout, split),
        ]
    parts += [
        sequence.norm("head/norm", shape.width, shape.norm, split),
        *split.gather("head/gather"),
        sequence.unembedding(
            "head", shape.tokens, shape.width, "embedding" if shape.tied else None, split=split
        ),
    ]
    return sequential("gpt", *parts, loss=losses.token_cross_entropy(split, shape.tokens))


def _attention_branch(shape: Transformer, name: str, dropout, split: Split) -> tuple[Layer, ...]:
    """Return the layers of a block's residual attention branch, for this rank's heads.

    `dropout(name)` returns the model's next dropout layer.
    """
    heads = split.share(shape.heads)
    width = shape.width
    d = shape.head_width
    local_heads = heads.stop - heads.start
    weight = Parameter(
        (3 * local_heads * d, width),
        INITIAL_STD,
        "normal",
        full_shape=(3, shape.heads, d, width),
        part=(slice(None), heads),
    )
    bias = Parameter(
        (3 * local_heads * d,),
        0.0,
        "constant",
        full_shape=(3, shape.heads, d),
        part=(slice(None), heads, slice(None)),
    )
    out = output_projection(shape.layers, width, split.share(shape.heads * d), shape.heads * d)
    return sequence.residual(
        name,
        sequence.norm(f"{name}/norm", width, shape.norm, split),
        *split.gather(f"{name}/gather"),
        layers.matmul(f"{name}/qkv", weight, bias, transposed=True),
        sequence.attention(f"{name}/heads", local_heads, shape.context),
        layers.matmul(f"{name}/out", *out, adds_bias=split.place == 0),
        *split.scatter(f"{name}/scatter"),
        dropout(f"{name}/dropout"),
        in_place=True,
    )


def _mlp_branch(shape: Transformer, name: str, dropout, split: Split) -> tuple[Layer, ...]:
    """Return the layers of a block's residual MLP branch, for this rank's hidden units.

    `dropout(name)` returns the model's next dropout layer.
    """
    hidden = shape.hidden_width
    shard = split.share(hidden)
    columns = shard.stop - shard.start
    weight = Parameter(
        (columns, shape.width), INITIAL_STD, "normal", (hidden, shape.width), (shard,)
    )
    bias = Parameter((columns,), 0.0, "constant", (hidden,), (shard,))
    return sequence.residual(
        name,
        sequence.norm(f"{name}/norm", shape.width, shape.norm, split),
        *split.gather(f"{name}/gather"),
        layers.matmul_gelu(
            f"{name}/up", weight, bias, transposed=True, by_tanh=shape.gelu == "tanh"
        ),
        layers.matmul(
            f"{name}/down",
            *output_projection(shape.layers, shape.width, shard, hidden),
            adds_bias=split.place == 0,
        ),
        *split.scatter(f"{name}/scatter"),
        dropout(f"{name}/dropout"),
        in_place=True,
    )


def output_projection(
    blocks: int, width: int, shard: slice, inputs: int
) -> tuple[Parameter, Parameter]:
    """Return the weight (this rank's rows) and bias of a residual branch's output projection.

    The standard deviation falls with the number of branches, so that the sum of branches does not
    grow with depth.
    """
    std = INITIAL_STD / sqrt(2 * blocks)
    weight = Parameter((shard.stop - shard.start, width), std, "normal", (inputs, width), (shard,))
    return weight, Parameter((width,), 0.0, "constant")


def check(shape: Shape, parts: int) -> None:
    """Raise UsageError unless the shape is valid and `parts` tensor-parallel ranks can split it."""
    describe(shape).check(parts)

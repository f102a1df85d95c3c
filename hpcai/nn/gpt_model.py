"""A decoder-only transformer over bytes or other tokens, unsplit or split between ranks."""

from __future__ import annotations

import dataclasses
import itertools
from math import prod, sqrt
from typing import NamedTuple

from hpcai.common.integers import ceil_div
from hpcai.nn import layers, losses, sequence
from hpcai.nn.layers import Layer, Parameter
from hpcai.nn.losses import Loss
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
    build = TransformerLayers(shape, seed, split)
    d = shape.head_width
    heads = split.share(shape.heads)
    qkv = build.column_parallel((3, shape.heads, d), (slice(None), heads))
    up = build.column_parallel((shape.hidden_width,), (split.share(shape.hidden_width),))

    def attention_branch(name: str) -> tuple[Layer, ...]:
        return build.branch(
            name,
            layers.matmul(f"{name}/qkv", *qkv, transposed=True),
            sequence.attention(f"{name}/heads", heads.stop - heads.start, shape.context),
            build.row_parallel(f"{name}/out", shape.heads * d, split.share(shape.heads * d)),
        )

    def mlp_branch(name: str) -> tuple[Layer, ...]:
        return build.branch(
            name,
            layers.matmul_gelu(f"{name}/up", *up, transposed=True, by_tanh=shape.gelu == "tanh"),
            build.row_parallel(f"{name}/down", shape.hidden_width, split.share(shape.hidden_width)),
        )

    parts = build.embedding(shape.architecture.positions or None)
    parts.append(build.dropout("embedding/dropout"))
    for i in range(1, shape.layers + 1):
        parts += attention_branch(f"block{i}/attention")
        parts += mlp_branch(f"block{i}/hidden")
    parts += build.head()
    return sequential("gpt", *parts, loss=build.loss())


class TransformerLayers:
    """Builds this rank's part of the layers that a gpt and a llama have in common."""

    def __init__(self, shape: Transformer, seed: int, split: Split):
        """Raises: UsageError for an invalid shape, or one that `split` does not divide."""
        shape.check(split.parts)
        self.shape = shape
        self.seed = seed
        self.split = split
        self._dropout_numbers = itertools.count()

    def embedding(self, positions: int | None) -> list[Layer]:
        """Return the first layers. positions: see `sequence.embedding`."""
        shape = self.shape
        table = sequence.embedding(
            "embedding",
            shape.tokens,
            shape.width,
            shape.context,
            INITIAL_STD,
            self.split,
            positions,
        )
        return [table, *self.split.scatter("embedding/scatter")]

    def head(self) -> list[Layer]:
        """Return the final norm and the layer that gives the logits."""
        shape = self.shape
        tied_to = "embedding" if shape.tied else None
        logits = sequence.unembedding("head", shape.tokens, shape.width, tied_to, split=self.split)
        return [self._norm("head/norm"), *self.split.gather("head/gather"), logits]

    def loss(self) -> Loss:
        """Return the loss of the head's logits."""
        loss = losses.token_cross_entropy(self.split, self.shape.tokens)
        return loss._replace(head="head", columns=ceil_div(self.shape.tokens, self.split.parts))

    def branch(self, name: str, *inner: Layer) -> tuple[Layer, ...]:
        """Return a residual branch: a norm, the `inner` layers, any post-norm, and dropout."""
        before = [self._norm(f"{name}/norm"), *self.split.gather(f"{name}/gather")]
        after = [*self.split.scatter(f"{name}/scatter")]
        if self.shape.architecture.post_norms:
            after.append(self._norm(f"{name}/post_norm"))
        after.append(self.dropout(f"{name}/dropout"))
        return sequence.residual(name, *before, *inner, *after, in_place=True)

    def dropout(self, name: str) -> Layer:
        """Return the model's next dropout layer."""
        shape = self.shape
        number = next(self._dropout_numbers)
        return sequence.dropout(
            name, shape.dropout, self.seed, number, shape.context, shape.width, self.split
        )

    def column_parallel(
        self, full_shape: tuple[int, ...], part: tuple[slice, ...]
    ) -> tuple[Parameter, Parameter]:
        """Return the transposed weight and the bias for `part` of outputs of `full_shape`.

        Only the last slice of `part` cuts its dim.
        """
        width = self.shape.width
        outputs = prod(full_shape) // full_shape[len(part) - 1] * (part[-1].stop - part[-1].start)
        weight = Parameter((outputs, width), INITIAL_STD, "normal", (*full_shape, width), part)
        return weight, Parameter((outputs,), 0.0, "constant", full_shape, part)

    def row_parallel(self, name: str, inputs: int, rows: slice, has_bias: bool = True) -> Layer:
        """Return a branch's output projection, which gives the partial sum over `rows` of inputs.

        The standard deviation falls with the number of branches, so that the sum of branches does
        not grow with depth.
        """
        width = self.shape.width
        std = INITIAL_STD / sqrt(2 * self.shape.layers)
        weight = Parameter((rows.stop - rows.start, width), std, "normal", (inputs, width), (rows,))
        bias = Parameter((width,), 0.0, "constant") if has_bias else None
        return layers.matmul(name, weight, bias, adds_bias=self.split.place == 0)

    def _norm(self, name: str) -> Layer:
        shape = self.shape
        config = shape.architecture
        return sequence.norm(
            name, shape.width, shape.norm, self.split, config.epsilon, config.norm_offset
        )


def check(shape: Shape, parts: int) -> None:
    """Raise UsageError unless the shape is valid and `parts` tensor-parallel ranks can split it."""
    describe(shape).check(parts)

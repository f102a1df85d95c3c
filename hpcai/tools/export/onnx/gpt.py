"""A gpt as an ONNX graph.

Inputs and outputs have the usual names of language models: input_ids, logits, past_key_values.N.key
and present.N.key. Activations are (rows, width), as in nn/sequence.py. All sizes come from the
arrays.
"""

from __future__ import annotations

from math import sqrt
from typing import NamedTuple

import numpy as np

from hpcai.checkpoint.weights import Weights
from hpcai.common.xp import Array
from hpcai.ops.reference.rows import EPSILON
from hpcai.tools.export.onnx.graph import Graph
from hpcai.tools.export.onnx.parameters import Parameters

GELUS = {"exact": "none", "tanh": "tanh"}
"""ONNX's `approximate` attribute for each value of --gelu."""

CACHED = ("key", "value")


class Window(NamedTuple):
    """The tensors that describe the tokens of one call.

    Attributes:
        tokens: (batch, length).
        shape: (2,), batch and length.
        positions: (length,).
        mask: (length, past + length), 0 where a position attends to another position, else -inf.
    """

    tokens: str
    shape: str
    positions: str
    mask: str


def build(graph: Graph, weights: Weights, cached: bool) -> None:
    """Add a gpt from `input_ids`, (batch, length), to `logits`, (batch, length, vocabulary).

    cached: the graph also takes the keys and values of earlier tokens, (batch, heads, past, head
    width), and returns the keys and values of all tokens so far.
    """
    nodes = _Gpt(graph, weights)
    tokens = graph.input("input_ids", np.int64, "batch", "length")
    heads = nodes.model.heads
    head_width = nodes.model.head_width
    past_names = empty_cache(weights, 1) if cached else {}
    past = [
        graph.input(name, np.float32, "batch", heads, "past", head_width) for name in past_names
    ]

    window = _window(graph, tokens, past[0] if cached else None)
    x = nodes.embedding(window)
    present = list[str]()
    for i in range(nodes.model.layers):
        name = f"block{i + 1}"
        y, keys_values = nodes.attention(f"{name}/attention", x, window, past[2 * i : 2 * i + 2])
        x = graph.add("Add", x, y)
        x = graph.add("Add", x, nodes.mlp(f"{name}/hidden", x))
        present += keys_values
    head = "embedding.token" if nodes.model.tied else "head.token"
    logits = nodes.parameters.logits(nodes.norm("head/norm", x), head)
    shape = graph.add("Concat", window.shape, graph.constant([-1]), axis=0)
    logits = graph.add("Reshape", logits, shape)

    graph.output("logits", logits, np.float32, "batch", "length", nodes.model.tokens)
    for name, tensor in zip(past, present, strict=False):
        output_name = name.replace("past_key_values", "present")
        graph.output(output_name, tensor, np.float32, "batch", heads, "total", head_width)


def empty_cache(weights: Weights, rows: int) -> dict[str, Array]:
    """Return the KV cache with which sequences begin: arrays of (rows, heads, 0, head width)."""
    model = weights.described.transformer
    names = [f"past_key_values.{i}.{kind}" for i in range(model.layers) for kind in CACHED]
    return {name: np.zeros((rows, model.heads, 0, model.head_width), np.float32) for name in names}


def _window(graph: Graph, tokens: str, keys: str | None) -> Window:
    """Return the window of tokens that follow the cached `keys`, or begin a text if it is None."""
    zero = graph.constant(np.int64(0))
    one = graph.constant(np.int64(1))
    shape = graph.add("Shape", tokens)
    past_length = zero
    if keys is not None:
        past_length = graph.add("Gather", graph.add("Shape", keys), graph.constant(np.int64(2)))
    total_length = graph.add("Add", past_length, graph.add("Gather", shape, one))
    positions = graph.add("Range", past_length, total_length, one)
    column = graph.add("Unsqueeze", positions, graph.constant([1]))
    attends = graph.add("LessOrEqual", graph.add("Range", zero, total_length, one), column)
    mask = graph.add(
        "Where", attends, graph.constant(np.float32(0)), graph.constant(np.float32(-np.inf))
    )
    return Window(tokens, shape, positions, mask)


class _Gpt:
    """The layers of nn/gpt_model.py as nodes."""

    def __init__(self, graph: Graph, weights: Weights):
        self.graph = graph
        self.parameters = Parameters(graph, weights)
        self.model = weights.described.transformer
        self.gelu = GELUS[self.model.gelu]

    def embedding(self, window: Window) -> str:
        """Return the first activations."""
        add = self.graph.add
        tokens = add("Gather", self.parameters.matrix("embedding.token"), window.tokens)
        positions = add("Gather", self.parameters.matrix("embedding.position"), window.positions)
        x = add("Add", tokens, positions)
        return add("Reshape", x, self.graph.constant([-1, self.model.width]))

    def norm(self, name: str, x: str) -> str:
        """Return LayerNorm of each row, or RMSNorm, which has no bias."""
        add = self.graph.add
        weight = self.parameters.vector(f"{name}.weight")
        if self.model.norm == "layer":
            bias = self.parameters.vector(f"{name}.bias")
            return add("LayerNormalization", x, weight, bias, epsilon=EPSILON)
        mean_square = add("ReduceMean", add("Mul", x, x), self.graph.constant([1]))
        rms = add("Sqrt", add("Add", mean_square, self.graph.constant(np.float32(EPSILON))))
        return add("Mul", add("Div", x, rms), weight)

    def mlp(self, name: str, x: str) -> str:
        """Return an MLP branch."""
        x = self.norm(f"{name}/norm", x)
        x = self.parameters.linear(x, f"{name}/up", transposed=True)
        x = self.graph.add("Gelu", x, approximate=self.gelu)
        return self.parameters.linear(x, f"{name}/down")

    def attention(
        self, name: str, x: str, window: Window, past: list[str]
    ) -> tuple[str, list[str]]:
        """Return an attention branch, and the keys and values of all tokens so far.

        These are (batch, heads, total, head width). past: the earlier keys and values, or [].
        """
        graph = self.graph
        add = self.graph.add
        heads = self.model.heads
        head_width = self.model.head_width
        x = self.norm(f"{name}/norm", x)
        qkv = self.parameters.linear(x, f"{name}/qkv", transposed=True)
        head_dims = graph.constant([3, heads, head_width])
        qkv = add("Reshape", qkv, add("Concat", window.shape, head_dims, axis=0))
        qkv = add("Transpose", qkv, perm=[2, 0, 3, 1, 4])  # (3, batch, heads, length, head width)
        query, keys, values = (add("Gather", qkv, graph.constant(np.int64(i))) for i in range(3))
        if past:
            past_keys, past_values = past
            keys = add("Concat", past_keys, keys, axis=2)
            values = add("Concat", past_values, values, axis=2)

        query = add("Mul", query, graph.constant(np.float32(1 / sqrt(head_width))))
        scores = add("MatMul", query, add("Transpose", keys, perm=[0, 1, 3, 2]))
        probabilities = add("Softmax", add("Add", scores, window.mask))
        x = add("MatMul", probabilities, values)
        x = add("Transpose", x, perm=[0, 2, 1, 3])
        x = add("Reshape", x, graph.constant([-1, heads * head_width]))
        return self.parameters.linear(x, f"{name}/out"), [keys, values]

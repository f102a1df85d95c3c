"""A gpt as an ONNX graph, with the usual names of language models: input_ids, logits,
past_key_values.N.key, present.N.key.

Activations are (rows, width), as in nn/sequence.py. All sizes come from the arrays.
"""

from __future__ import annotations

from math import sqrt
from typing import NamedTuple

import numpy as np

from hpcai.checkpoint.weights import Weights
from hpcai.core.xp import Array
from hpcai.export.onnx.graph import Graph
from hpcai.export.onnx.parameters import Parameters
from hpcai.ops.reference.rows import EPSILON

GELUS = {"exact": "none", "tanh": "tanh"}
"""ONNX's `approximate` attribute for each value of --gelu."""

CACHED = ("key", "value")


class Window(NamedTuple):
    """The tokens of one call.

    shape: (2,), batch and length. positions: (length,). mask: (length, past + length), 0 where a
    position attends to another position, else -inf.
    """

    tokens: str
    shape: str
    positions: str
    mask: str


def build(graph: Graph, weights: Weights, cached: bool) -> None:
    """Add a gpt with the input `input_ids`, (batch, length), and the output `logits`, (batch,
    length, tokens).

    cached: the graph also takes the keys and values of earlier tokens, (batch, heads, past, head
    width), and returns the keys and values of all tokens so far.
    """
    nodes = _Gpt(graph, weights)
    tokens = graph.input("input_ids", np.int64, "batch", "length")
    empty_past = empty_cache(weights, 1) if cached else {}
    past = [
        graph.input(name, np.float32, "batch", x.shape[1], "past", x.shape[3])
        for name, x in empty_past.items()
    ]
    window = _window(graph, tokens, past[0] if cached else None)
    x = nodes.embedding(window)
    present = list[str]()
    for i in range(nodes.model.layers):
        name = f"block{i + 1}"
        y, keys_values = nodes.attention(f"{name}/attention", x, window, past[2 * i : 2 * i + 2])
        x = graph.add("Add", x, y)
        x = graph.add("Add", x, nodes.hidden(f"{name}/hidden", x))
        present += keys_values
    head = "embedding.token" if nodes.model.tied else "head.token"
    scores = nodes.parameters.scores(nodes.norm("head/norm", x), head)
    shape = graph.add("Concat", window.shape, graph.constant(np.array([-1])), axis=0)
    graph.output(
        "logits",
        graph.add("Reshape", scores, shape),
        np.float32,
        "batch",
        "length",
        nodes.model.tokens,
    )
    for (name, empty), tensor in zip(empty_past.items(), present, strict=False):
        _, heads, _, head_width = empty.shape
        graph.output(
            name.replace("past_key_values", "present"),
            tensor,
            np.float32,
            "batch",
            heads,
            "total",
            head_width,
        )


def empty_cache(weights: Weights, rows: int) -> dict[str, Array]:
    """Return the empty key/value cache with which sequences begin: (rows, heads, 0, head width)
    each.
    """
    model = weights.described.transformer
    names = [f"past_key_values.{i}.{kind}" for i in range(model.layers) for kind in CACHED]
    return {name: np.zeros((rows, model.heads, 0, model.head_width), np.float32) for name in names}


def _window(graph: Graph, tokens: str, keys: str | None) -> Window:
    """Return the window of tokens that follow the cached `keys`; None if there are no earlier
    tokens.
    """
    zero = graph.constant(np.int64(0))
    one = graph.constant(np.int64(1))
    shape = graph.add("Shape", tokens)
    begin = (
        zero
        if keys is None
        else graph.add("Gather", graph.add("Shape", keys), graph.constant(np.int64(2)))
    )
    end = graph.add("Add", begin, graph.add("Gather", shape, one))
    positions = graph.add("Range", begin, end, one)
    column = graph.add("Unsqueeze", positions, graph.constant(np.array([1])))
    attends = graph.add("LessOrEqual", graph.add("Range", zero, end, one), column)
    mask = graph.add(
        "Where", attends, graph.constant(np.float32(0)), graph.constant(np.float32(-np.inf))
    )
    return Window(tokens, shape, positions, mask)


class _Gpt:
    """The layers of nn/gpt.py as nodes."""

    def __init__(self, graph: Graph, weights: Weights):
        self.graph = graph
        self.parameters = Parameters(graph, weights)
        self.model = weights.described.transformer
        self.gelu = GELUS[self.model.gelu]

    def embedding(self, window: Window) -> str:
        """Return the first activations."""
        add = self.graph.add
        tokens = add("Gather", self.parameters.matrix("embedding.token"), window.tokens)
        x = add(
            "Add",
            tokens,
            add("Gather", self.parameters.matrix("embedding.position"), window.positions),
        )
        return add("Reshape", x, self.graph.constant(np.array([-1, self.model.width])))

    def norm(self, name: str, x: str) -> str:
        """Return LayerNorm of each row, or RMSNorm, which has no bias."""
        add = self.graph.add
        weight = self.parameters.vector(f"{name}.weight")
        if self.model.norm == "layer":
            return add(
                "LayerNormalization",
                x,
                weight,
                self.parameters.vector(f"{name}.bias"),
                epsilon=EPSILON,
            )
        square = add("ReduceMean", add("Mul", x, x), self.graph.constant(np.array([1])))
        root = add("Sqrt", add("Add", square, self.graph.constant(np.float32(EPSILON))))
        return add("Mul", add("Div", x, root), weight)

    def hidden(self, name: str, x: str) -> str:
        """Return the branch of a hidden layer."""
        x = self.parameters.product(self.norm(f"{name}/norm", x), f"{name}/up", transposed=True)
        return self.parameters.product(
            self.graph.add("Gelu", x, approximate=self.gelu), f"{name}/down"
        )

    def attention(
        self, name: str, x: str, window: Window, past: list[str]
    ) -> tuple[str, list[str]]:
        """Return an attention branch, and the keys and values of all tokens so far, (batch, heads,
        total, head width).
        """
        graph = self.graph
        add = self.graph.add
        heads = self.model.heads
        head_width = self.model.head_width
        x = self.parameters.product(self.norm(f"{name}/norm", x), f"{name}/qkv", transposed=True)
        x = add(
            "Reshape",
            x,
            add("Concat", window.shape, graph.constant(np.array([3, heads, head_width])), axis=0),
        )
        x = add("Transpose", x, perm=[2, 0, 3, 1, 4])  # (3, batch, heads, length, width of a head)
        query, *keys_values = (add("Gather", x, graph.constant(np.int64(i))) for i in range(3))
        if past:
            keys_values = [
                add("Concat", before, now, axis=2)
                for before, now in zip(past, keys_values, strict=True)
            ]
        keys, values = keys_values
        query = add("Mul", query, graph.constant(np.float32(1 / sqrt(head_width))))
        scores = add(
            "Add", add("MatMul", query, add("Transpose", keys, perm=[0, 1, 3, 2])), window.mask
        )
        x = add("Transpose", add("MatMul", add("Softmax", scores), values), perm=[0, 2, 1, 3])
        x = add("Reshape", x, graph.constant(np.array([-1, heads * head_width])))
        return self.parameters.product(x, f"{name}/out"), keys_values

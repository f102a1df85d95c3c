"""A frozen embedding and head with a few trained tokens, like PEFT's `trainable_token_indices`.

The parameter is what training adds to their rows, (tokens, width). It begins as 0, and each
tensor-parallel rank has all of it.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array, constant, namespace
from hpcai.nn.layers import Cache, Layer, Parameter, Params, buffer
from hpcai.nn.split import Split

ROWS = "lora_rows"
"""The name of the parameter in a layer."""


def has_token_rows(layer: Layer) -> bool:
    """Return whether a layer is a language model's embedding or head."""
    return layer.kind == "embedding" or layer.matrix == "token"


def with_trained_rows(layer: Layer, frozen: Params, tokens: Sequence[int], split: Split) -> Layer:
    """Return an embedding or a head whose only parameter is the change of these tokens' rows.

    A tied head stays tied.
    """
    matrix = layer.parameters["token"]
    vocabulary, width = matrix.full_shape or matrix.shape
    convert = _embedding if layer.kind == "embedding" else _head
    converted = convert(layer, frozen, np.array(tokens), vocabulary, split)
    rows = Parameter((len(tokens), width), 0.0, "constant")
    return converted._replace(parameters={ROWS: rows}, matrix="", kind="")


def _embedding(layer: Layer, frozen: Params, tokens: Array, vocabulary: int, split: Split) -> Layer:
    """Return a frozen embedding that adds a trained row for each of these tokens."""
    row_of = np.full(vocabulary, -1)
    row_of[tokens] = np.arange(len(tokens))
    row_of = constant(row_of, namespace(frozen.get("token")))

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        y = layer.forward(frozen, cache, x)
        # -1 is in no table, so it gives zeros and gets no gradient
        cache["trained"] = row_of[x.reshape(-1)]
        if split.place == 0:  # the next layer sums the outputs of the ranks
            delta = ops.embed_into(buffer(y.shape, y), cache["trained"], params[ROWS])
            ops.fold_into(y, delta, "sum")
        return y

    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        ops.embed_gradients_into(grads[ROWS], None, dy, cache["trained"])

    return layer._replace(forward=forward, gradients=gradients)


def _head(layer: Layer, frozen: Params, tokens: Array, vocabulary: int, split: Split) -> Layer:
    """Return a frozen output layer that adds the trained rows' logits for these tokens."""
    share = split.share(vocabulary)
    local = np.flatnonzero((share.start <= tokens) & (tokens < share.stop))
    columns = tokens[local] - share.start
    xp = namespace(frozen.get("token"))
    local = constant(local, xp)
    columns = constant(columns, xp)

    def logit_rows(cache: Cache) -> Array | slice:
        """Return the rows that get logits: in packed windows on a CPU, those with a target."""
        return cache["packing"].counted if "packing" in cache else slice(None)

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        y = layer.forward(frozen, cache, x)
        cache["scored x"] = x[logit_rows(cache)]
        y[:, columns] += _matmul(cache["scored x"], params[ROWS][local].T)
        return y

    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        grads[ROWS][...] = 0
        grads[ROWS][local] = _matmul(dy[:, columns].T, cache["scored x"])
        split.sum_into(grads[ROWS])

    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        dx = layer.backward(frozen, cache, dy)
        dx[logit_rows(cache)] += _matmul(dy[:, columns], params[ROWS][local])
        return dx

    return layer._replace(forward=forward, backward=backward, gradients=gradients)


def _matmul(a: Array, b: Array) -> Array:
    """Return a b. On a GPU `@` would ignore --tf32."""
    return a @ b if namespace(a) is np else ops.matmul_into(buffer((len(a), b.shape[1]), a), a, b)

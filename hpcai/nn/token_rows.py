"""A frozen embedding and head in which the rows of a few tokens are trained, as with PEFT's
`trainable_token_indices`.

The parameter is what training adds to these rows, (tokens, width). It begins as 0, and each
tensor-parallel rank has all of it.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcai import ops
from hpcai.core.xp import Array, namespace, to_library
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
    vocabulary, width = matrix.whole or matrix.shape
    convert = _embedding if layer.kind == "embedding" else _head
    converted = convert(layer, frozen, np.array(tokens), vocabulary, split)
    rows = Parameter((len(tokens), width), 0.0, "constant")
    return converted._replace(parameters={ROWS: rows}, matrix="", kind="")


def _embedding(layer: Layer, frozen: Params, tokens: Array, vocabulary: int, split: Split) -> Layer:
    row_of = np.full(vocabulary, -1)
    row_of[tokens] = np.arange(len(tokens))
    row_of = to_library(row_of, namespace(frozen.get("token")))

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        y = layer.forward(frozen, cache, x)
        # -1 is in no table, so it gives zeros and gets no gradient
        cache["trained"] = row_of[x.reshape(-1)]
        if split.place == 0:  # the next layer sums the outputs of the ranks
            ops.fold_into(
                y, ops.embed_into(buffer(y.shape, y), cache["trained"], params[ROWS]), "sum"
            )
        return y

    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        ops.embed_gradients_into(grads[ROWS], None, dy, cache["trained"])

    return layer._replace(forward=forward, gradients=gradients)


def _head(layer: Layer, frozen: Params, tokens: Array, vocabulary: int, split: Split) -> Layer:
    share = split.share(vocabulary)
    own = np.flatnonzero((share.start <= tokens) & (tokens < share.stop))
    columns = tokens[own] - share.start
    own, columns = (to_library(x, namespace(frozen.get("token"))) for x in (own, columns))

    def scored(cache: Cache) -> Array | slice:
        """Return the positions that get logits: in packed windows on a CPU only those with a
        target.
        """
        return cache["packing"].counted if "packing" in cache else slice(None)

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        y = layer.forward(frozen, cache, x)
        cache["scored x"] = x[scored(cache)]
        y[:, columns] += _times(cache["scored x"], params[ROWS][own].T)
        return y

    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        grads[ROWS][...] = 0
        grads[ROWS][own] = _times(dy[:, columns].T, cache["scored x"])
        split.sum_into(grads[ROWS])

    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        dx = layer.backward(frozen, cache, dy)
        dx[scored(cache)] += _times(dy[:, columns], params[ROWS][own])
        return dx

    return layer._replace(forward=forward, backward=backward, gradients=gradients)


def _times(a: Array, b: Array) -> Array:
    """Return a b. On a GPU `@` would ignore --tf32."""
    return a @ b if namespace(a) is np else ops.matmul_into(buffer((len(a), b.shape[1]), a), a, b)

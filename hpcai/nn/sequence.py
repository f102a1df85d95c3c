"""Layers of sequence models.

Activations are (rows, width): a row is a token, and sequences follow one another.

Row-wise layers work on any rows. Attention and position embeddings find the start of a sequence by
the context. Layers that ranks can split take a Split (see split.py): columns by heads, hidden units
or classes, rows by sequence.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import prod
from typing import NamedTuple, cast

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array, accumulation_dtype, namespace
from hpcai.errors import UsageError
from hpcai.nn.layers import (
    Addends,
    Cache,
    Layer,
    Parameter,
    Params,
    add_through_scratch,
    buffer,
    contiguous,
    dims,
    ignores_params,
    lazy,
    matmul,
    supports_16_bits,
    takes_addends,
)
from hpcai.nn.split import UNSPLIT, Split
from hpcai.ops import random
from hpcai.ops.signature import converting, takes

Pass = Callable[[Params, Cache, Array], Array]
"""A layer's forward or backward."""


class BatchPosition(NamedTuple):
    """The position of a forward pass in training. Dropout's masks depend on it and on the seed.

    Attributes:
        step: the training step, from 0.
        first: the index of the pass's first sample in the global batch.
    """

    step: int
    first: int


def embedding(
    name: str,
    tokens: int,
    width: int,
    context: int,
    std: float = 0.02,
    split: Split = UNSPLIT,
    positions: int | None = None,
) -> Layer:
    """y[i] = token[x[i]] + position[i modulo context].

    x: (b, context) integers below `tokens`; y: (b * context, width).

    Ranks split the vocabulary: a rank looks up its own tokens, the first rank adds positions, and
    `split.scatter` sums.

    Args:
        std: of the initial values.
        positions: the rows of `position`, if there are more than `context`; 0: the layer adds no
            positions.
    """
    vocabulary = split.share(tokens)
    shapes = {"token": _token_rows(tokens, width, std, split)}
    if positions != 0:
        shapes["position"] = Parameter((positions or context, width), std, "normal")

    @converting
    @takes(x=f"i64 b {context} <{tokens}")
    def forward(params: Params, cache: Cache, x: Array) -> Array:
        """Return the embeddings of this rank's tokens; the first rank adds the positions."""
        cache["x"] = x.reshape(-1)
        y = buffer((x.size, width), params["token"])
        adds_positions = positions != 0 and split.place == 0
        position_rows = params["position"][:context] if adds_positions else None
        return ops.embed_into(
            y, cache["x"], params["token"], vocabulary.start, position_rows, cache.get("spans")
        )

    def write(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        if positions:
            grads["position"][context:] = 0
        position_grads = None if positions == 0 else grads["position"][:context]
        ops.embed_gradients_into(
            grads["token"], position_grads, dy, cache["x"], vocabulary.start, cache.get("spans")
        )

    @ignores_params
    @takes_addends
    @dims(2)
    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        """Write or add the gradients. A CPU adds only to the rows of the batch's tokens."""
        if not isinstance(grads, Addends):
            write(params, grads, cache, dy)
        elif namespace(dy) is not np:
            add_through_scratch(write, params, grads, cache, dy)
        else:
            used = np.unique(cache["x"])
            used = used[(vocabulary.start <= used) & (used < vocabulary.stop)] - vocabulary.start
            # In a table of only these rows the tokens have other numbers; -1 is in no table.
            renumbered = np.full(tokens, -1)
            renumbered[vocabulary.start + used] = vocabulary.start + np.arange(len(used))
            rows = grads["token"][used]
            few = grads | {"token": rows}
            add_through_scratch(write, params, few, cache | {"x": renumbered[cache["x"]]}, dy)
            grads["token"][used] = rows

    @dims(2)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        raise TypeError("tokens have no gradient")

    return supports_16_bits(Layer(name, shapes, forward, backward, gradients, kind="embedding"))


def unembedding(
    name: str,
    tokens: int,
    width: int,
    tied_to: str | None = None,
    std: float = 0.02,
    split: Split = UNSPLIT,
) -> Layer:
    """y = x token^T: a logit for each token. x: (rows, width); y: (rows, tokens / split.parts).

    tied_to: the name of the embedding whose "token" is used as the matrix; None: the layer has its
    own.
    """
    matrix = _token_rows(tokens, width, std, split)
    layer = matmul(name, matrix, None, transposed=True, key="token")
    return layer._replace(shares_parameters_with=tied_to, kind="")


def _token_rows(tokens: int, width: int, std: float, split: Split) -> Parameter:
    """Return this rank's part of a matrix with a row for each token."""
    rows = split.share(tokens)
    return Parameter((rows.stop - rows.start, width), std, "normal", (tokens, width), (rows,))


def norm(
    name: str,
    width: int,
    kind: str = "layer",
    split: Split = UNSPLIT,
    epsilon: float = 1e-5,
    offset: float = 0.0,
) -> Layer:
    """LayerNorm of each row, or RMSNorm if kind is "rms".

    Ranks that split the rows sum the parameters' gradients.

    Args:
        epsilon: is added to the variance.
        offset: is added to the weight.
    """
    centered = kind == "layer"
    shapes = {"weight": Parameter((width,), 1.0 - offset, "constant")}
    if centered:
        shapes["bias"] = Parameter((width,), 0.0, "constant")

    @dims(2)
    def forward(params: Params, cache: Cache, x: Array) -> Array:
        """Normalize the rows of x; the cache keeps x, and each row's mean and 1 / std."""
        dtype = accumulation_dtype(x.dtype)
        mean = buffer((len(x),), x, dtype)
        inverse_std = buffer((len(x),), x, dtype)
        cache["x"] = x
        cache["mean"] = mean
        cache["inverse"] = inverse_std
        return ops.layer_norm_into(
            buffer(x.shape, x),
            mean,
            inverse_std,
            x,
            params["weight"],
            params.get("bias"),
            epsilon,
            offset,
        )

    @dims(2)
    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        ops.layer_norm_gradients_into(
            grads["weight"], grads.get("bias"), dy, cache["x"], cache["mean"], cache["inverse"]
        )
        for key in shapes:
            split.sum_into(grads[key])

    @dims(2)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        dx = buffer(dy.shape, dy)
        return ops.layer_norm_backward_into(
            dx, dy, cache["x"], cache["mean"], cache["inverse"], params["weight"], centered, offset
        )

    return supports_16_bits(Layer(name, shapes, forward, backward, gradients))


def attention(name: str, heads: int, context: int) -> Layer:
    """Causal self-attention.

    x: (rows, 3 * heads * d), queries, keys and values; y: (rows, heads * d).

    Source: Vaswani et al., arXiv:1706.03762.
    Cost: backward computes the probabilities again, so they take no memory.
    """

    @dims(2)
    def forward(params: Params, cache: Cache, x: Array) -> Array:
        y = buffer((len(x), x.shape[1] // 3), x)
        logsumexp = buffer((len(x) // context, heads, context), x, accumulation_dtype(x.dtype))
        cache["x"] = x
        cache["y"] = y
        cache["norms"] = logsumexp
        return ops.attention_into(y, logsumexp, x, heads, cache.get("spans"))

    @dims(2)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        x = cache["x"]
        return ops.attention_backward_into(
            buffer(x.shape, dy), dy, cache["y"], cache["norms"], x, heads, cache.get("spans")
        )

    return supports_16_bits(
        Layer(name, {}, forward, backward, kind="attention", settings={"heads": heads})
    )


def dropout(
    name: str | float = "dropout",
    rate: float | None = None,
    seed: int | None = None,
    number: int | None = None,
    context: int | None = None,
    width: int | None = None,
    split: Split = UNSPLIT,
) -> Layer:
    """In training, zero each element with probability `rate` and divide the others by 1 - rate.

    Write dropout(0.1) or dropout("name", 0.1): `sequential` infers the size, and the run gives its
    seed. A layer of rows that ranks split needs all arguments instead. Only the seed, the step, the
    layer's `number` and the element's position in the global batch determine the mask, so it does
    not depend on how ranks split batch, sequence or layers.
    Source: Srivastava et al., JMLR 15, 2014.
    """
    if rate is None and isinstance(name, (int, float, np.floating)):
        return dropout("dropout", name, seed, number, context, width, split)
    if isinstance(rate, (np.integer, np.floating)):
        rate = float(rate)
    if not isinstance(name, str) or not isinstance(rate, (int, float)) or not 0 <= rate < 1:
        raise UsageError(f"layer {name!r}: expected a dropout rate from 0 to below 1, got {rate!r}")
    if seed is None and number is None and context is None and width is None:
        return lazy(name, lambda shape: (sample_dropout(name, rate, prod(shape)),))
    if number is None or context is None or width is None:
        raise UsageError(
            f"layer {name!r}: expected all of seed, number, context and width, or none of them"
        )
    return _dropout(name, rate, cast(int, seed), number, context * width, split.place, ndim=2)


def sample_dropout(name: str, rate: float, size: int, seed: int = 0, number: int = 0) -> Layer:
    """Return dropout for samples of `size` elements in any shape.

    `seeded` replaces its seed and number.
    """
    layer = _dropout(name, rate, seed, number, size, place=0, ndim=0)
    return layer._replace(kind="sample_dropout", settings={"rate": rate, "size": size})


def seeded(layers: Sequence[Layer], seed: int) -> tuple[Layer, ...]:
    """Return a full model's layers, with each `sample_dropout` drawing masks from this seed."""
    result = []
    for i, layer in enumerate(layers):
        if layer.kind == "sample_dropout":
            layer = sample_dropout(layer.name, **layer.settings, seed=seed, number=i)
        result.append(layer)
    return tuple(result)


def _dropout(
    name: str, rate: float, seed: int, number: int, size: int, place: int, ndim: int
) -> Layer:
    """Return a dropout layer whose mask depends on seed, step and the element's global position.

    Args:
        number: tells the model's dropout layers apart.
        size: the elements of one sample.
        place: this rank's index among the tensor-parallel ranks that split the rows.
        ndim: the dims that the input must have; 0: any.
    """
    random.check_seed(seed)

    @dims(ndim)
    def drop(params: Params, cache: Cache, x: Array) -> Array:
        moment: BatchPosition | None = cache.get("moment")
        if moment is None or rate == 0:
            return x
        key = random.sequence(seed, number, moment.step).generate_state(1, np.uint64)[0]
        offset = moment.first * size + place * x.size  # of x in the global batch
        return ops.dropout_into(buffer(x.shape, x), x, key, offset, rate)

    return supports_16_bits(Layer(name, {}, drop, drop))


def residual(
    name: str, *inner: Layer, shortcut: Sequence[Layer] = (), in_place: bool = False
) -> tuple[Layer, ...]:
    """y = shortcut(x) + inner(x), as a sequence of layers; without a shortcut y = x + inner(x).

    Args:
        shortcut: layers that give x the shape of inner(x), such as a 1x1 convolution.
        in_place: write the sums over their terms, which saves memory. Then the last layer of
            `inner` must not keep its output, and the first layer of `shortcut`, or else of `inner`,
            must return an input gradient in memory of its own.
    """
    shortcut = (shortcut,) if isinstance(shortcut, Layer) else shortcut

    def add(x: Array, skipped: Array) -> Array:
        """Return x + skipped, in x's memory if `in_place`. Raises: ValueError for other shapes."""
        if x.shape != skipped.shape:
            raise ValueError(
                f"residual {name!r}: expected a branch that gives {skipped.shape[1:]} like the "
                f"shortcut, got {x.shape[1:]}; give shortcut= a layer that changes the shape alike"
            )
        if namespace(x) is not np and x.dtype == skipped.dtype:
            x = contiguous(x)
            return ops.add_into(x if in_place else buffer(x.shape, x), x, contiguous(skipped))
        if in_place:
            return ops.fold_into(x, skipped, "sum")
        are_plain = x.flags.c_contiguous and skipped.flags.c_contiguous
        if are_plain and x.dtype == skipped.dtype == np.float32:
            return ops.add_into(buffer(x.shape, x), x, skipped)
        return namespace(x).add(x, skipped, out=buffer(x.shape, x))

    def save(key: str) -> Pass:
        def save_input(params: Params, cache: Cache, x: Array) -> Array:
            cache[key] = x
            return x

        return save_input

    def swap(key: str) -> Pass:
        def swap_input(params: Params, cache: Cache, x: Array) -> Array:
            other = cache[key]
            cache[key] = x
            return other

        return swap_input

    def add_saved(key: str) -> Pass:
        return lambda params, cache, x: add(x, cache[key])

    # The cache holds the array that the current branch does not see. `switch` ends the shortcut and
    # begins `inner`.
    fork = Layer(f"{name}/fork", {}, save("skipped"), add_saved("dskipped"), kind="fork")
    switch = Layer(
        f"{name}/switch",
        {},
        swap("skipped"),
        swap("dskipped"),
        shares_cache_with=fork.name,
        kind="switch",
    )
    join = Layer(
        f"{name}/join",
        {},
        add_saved("skipped"),
        save("dskipped"),
        shares_cache_with=fork.name,
        kind="join",
    )
    for layer in (fork, switch, join):
        supports_16_bits(layer)
    return (fork, *shortcut, switch, *inner, join) if shortcut else (fork, *inner, join)

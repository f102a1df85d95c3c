"""The layers and losses that are known to treat each sample on its own, and the per-sample
gradients of their parameters.

A layer is recognized by the function that made its passes, not by its name or kind. So a user's own
layer, a wrapped layer and a layer that is added later are all unknown until they get a row here.
tests/nn/test_per_sample.py compares every row with one backward pass for each sample.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.core.xp import Array
from hpcai.errors import UsageError
from hpcai.nn import grouped, losses, models
from hpcai.nn.clipping import Convolved, OuterProducts, PerSample
from hpcai.nn.layers import Cache, Layer, buffer
from hpcai.nn.models import Model
from hpcai.nn.split import Split

EXTERNAL = "per_sample"
"""The key in the settings of an external model's layer under which it has an `ExternalClipping`, if
it can clip samples.
"""


class ExternalClipping(NamedTuple):
    """The functions by which another library clips samples.

    require(params, x, target) tries one sample, and raises UsageError if the model cannot be
    clipped.
    sum_into(grads, params, x, target, limit, scale, secret) writes scale * the sum of the clipped
    gradients. secret: a whole number that seeds dropout.
    """

    require: Callable[..., None]
    sum_into: Callable[..., None]


class LayerPass(NamedTuple):
    """A layer after backward: its cache, the gradient of its output, the number of samples, and the
    tensor-parallel split.
    """

    layer: Layer
    cache: Cache
    dy: Array
    samples: int
    split: Split

    def by_sample(self, x: Array) -> Array:
        """Return x, whose last dim is a row, as (samples, rows, width)."""
        return x.reshape(self.samples, -1, x.shape[-1])


def _row_sums(x: Array) -> Array:
    """Return (samples, width) for (samples, rows, width).

    A product is faster than numpy's sum over the middle dim.
    """
    return x[:, 0] if x.shape[1] == 1 else np.ones(x.shape[1], x.dtype) @ x


def _matrix(done: LayerPass, x: Array, dy: Array) -> dict[str, PerSample]:
    x = done.by_sample(x)
    dy = done.by_sample(dy)
    layer = done.layer
    weight: dict[str, PerSample] = {
        layer.matrix: [OuterProducts(dy, x) if layer.transposed else OuterProducts(x, dy)]
    }
    return weight | ({"bias": _row_sums(dy)} if "bias" in layer.parameters else {})


def _convolution(done: LayerPass) -> dict[str, PerSample]:
    dy = np.ascontiguousarray(done.dy)
    settings = done.layer.settings
    return {
        "weight": Convolved(done.cache["x"], dy, **settings),
        "bias": _row_sums(done.by_sample(dy)),
    }


def _group_norm(done: LayerPass) -> dict[str, PerSample]:
    weight, bias = buffer((2, done.samples, done.dy.shape[-1]), done.dy)
    ops.group_norm_gradients_into(
        weight, bias, done.dy, *(done.cache[key] for key in ("x", "mean", "inverse"))
    )
    return {"weight": weight, "bias": bias}


def _embedding(done: LayerPass) -> dict[str, PerSample]:
    dy = done.by_sample(done.dy)
    vocabulary = done.layer.parameters["token"].part[0]
    tokens = done.cache["x"].reshape(done.samples, -1)
    own_dy = dy
    if done.split.parts > 1:
        is_own = (vocabulary.start <= tokens) & (tokens < vocabulary.stop)
        tokens = np.where(is_own, tokens - vocabulary.start, 0)
        own_dy = np.where(is_own[:, :, None], dy, 0)
    gradients: dict[str, PerSample] = {"token": [OuterProducts(tokens, own_dy)]}
    if (position := done.layer.parameters.get("position")) is not None:
        context = dy.shape[1]
        used_rows = np.tile(np.arange(context), (done.samples, 1))
        gradients["position"] = (
            dy if position.shape[0] == context else [OuterProducts(used_rows, dy)]
        )
    return gradients


def _norm(done: LayerPass) -> dict[str, PerSample]:
    def summed(rows: Array) -> Array:
        """Return each sample's sum.

        Tensor-parallel ranks divide the rows of all samples, regardless of where a sample ends.
        """
        if done.split.parts == 1:
            return _row_sums(done.by_sample(rows))
        whole = np.zeros((done.split.parts, *rows.shape), rows.dtype)
        whole[done.split.place] = rows
        return done.split.sum_into(_row_sums(done.by_sample(whole)))

    terms = done.cache["x"] - done.cache["mean"][:, None]
    terms *= done.cache["inverse"][:, None]
    terms *= done.dy
    return {key: summed(terms if key == "weight" else done.dy) for key in done.layer.parameters}


def _head_norm(done: LayerPass) -> dict[str, PerSample]:
    """Return each sample's sum over its queries and over its keys.

    Tensor-parallel ranks divide the heads.
    """
    gradients: dict[str, PerSample] = {}
    for key, heads in grouped.NORMED.items():
        rows, _, inverse = done.cache[key]
        dy = done.layer.settings["heads"].grouped(done.dy)[:, :, heads].reshape(rows.shape)
        gradients[key] = done.split.sum_into(
            _row_sums(done.by_sample(rows * inverse[:, None] * dy))
        )
    return gradients


GRADIENTS: dict[str, Callable[[LayerPass], dict[str, PerSample]]] = {
    "hpcai.nn.layers.product": lambda done: _matrix(done, done.cache["x"], done.dy),
    "hpcai.nn.layers.product_gelu": lambda done: _matrix(done, done.cache["x"], done.cache["dz"]),
    "hpcai.nn.layers.conv2d": _convolution,
    "hpcai.nn.images.group_norm": _group_norm,
    "hpcai.nn.sequence.unembedding": lambda done: _matrix(done, done.cache["x"], done.dy),
    "hpcai.nn.sequence.embedding": _embedding,
    "hpcai.nn.sequence.norm": _norm,
    "hpcai.nn.grouped.head_norm": _head_norm,
}
"""The function that makes a layer with parameters -> the per-sample gradients of these parameters
by name.
"""

WITHOUT_PARAMETERS = (
    *(
        f"hpcai.nn.layers.{name}"
        for name in ("relu", "gelu", "reshape", "channels_last", "max_pool")
    ),
    *(f"hpcai.nn.sequence.{name}" for name in ("attention", "_dropout", "residual")),
    *(f"hpcai.nn.grouped.{name}" for name in ("attention", "gate", "scaled", "capped")),
    *(f"hpcai.nn.images.{name}" for name in ("avg_pool", "global_avg_pool")),
    "hpcai.parallel.tensor._Rows",
)
"""The makers of layers without parameters that keep samples apart."""

_MAY_SHARE = ("hpcai.nn.sequence.unembedding",)


def maker(function: Any) -> str:
    """Return the full name of the function or class in which a function was defined."""
    return f"{getattr(function, '__module__', '')}.{getattr(function, '__qualname__', '').partition('.')[0]}"


def external(model: Model) -> ExternalClipping | None:
    """Return the functions by which another library clips the samples of this model; None if
    hpcai's layers do.
    """
    return model.layers[0].settings.get(EXTERNAL) if len(model.layers) == 1 else None


def require(model: Model, x: Array, target: Array, dtype: Any = np.float32) -> None:
    """Raise UsageError, which names the layer or loss, unless the model's samples can be clipped.

    x, target: of one sample.
    """
    if (clipping := external(model)) is not None:
        return clipping.require(
            models.per_layer(model, models.initialise(model, 0, dtype))[0], x, target
        )
    for layer in model.layers:
        makers = {
            maker(function)
            for function in (layer.forward, layer.backward, layer.gradients)
            if function is not None
        }
        known = (
            _MAY_SHARE
            if layer.shares_parameters_with
            else GRADIENTS
            if layer.parameters
            else WITHOUT_PARAMETERS
        )
        if len(makers) > 1 or not makers.issubset(known):
            raise UsageError(
                "--private: expected layers whose gradients hpcai can clip for each sample, got "
                f"layer {layer.name!r} of model {model.name}; build the model from the layers of "
                "hpcai.nn, or as a torch.nn.Module"
            )
    loss = model.loss
    is_known = (
        loss.evaluate is losses.unweighted
        or maker(loss.evaluate) == "hpcai.nn.losses.token_cross_entropy"
        or getattr(loss.evaluate, "args", ()) == (ops.mean_squared_error_into,)
    )
    if not is_known or loss.is_weighted or loss.taught is not None:
        raise UsageError(
            f"--private: expected a loss of hpcai.nn without weights, got the loss {loss.name!r}; "
            "for a loss of your own take a torch.nn.Module and hpcai.torch.model"
        )
    # attention must not reach into the next sample
    for layer, cache in zip(model.layers, models.caches(model), strict=True):
        zeros = {
            key: np.zeros(parameter.shape, dtype) for key, parameter in layer.parameters.items()
        }
        try:
            x = layer.forward(zeros, cache, x)
        except (TypeError, ValueError) as error:
            raise UsageError(
                f"--private: layer {layer.name!r} cannot compute one sample on its own: {error}"
            ) from None
    return None


def gradients(passes: Sequence[LayerPass]) -> dict[str, PerSample]:
    """Return the per-sample gradients of these layers' parameters, by their names in the layout.

    Collective among the ranks of the split.
    """
    by_name: dict[str, Any] = {}
    for done in passes:
        for key, terms in GRADIENTS[maker(done.layer.forward)](done).items():
            name = f"{done.layer.shares_parameters_with or done.layer.name}.{key}"
            by_name[name] = by_name[name] + terms if name in by_name else terms
    return by_name

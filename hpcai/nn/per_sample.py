"""Per-sample gradients of the layers and losses that are known to keep samples independent.

A layer is recognized by the function that made its passes, not by its name or kind. So a user's own
layer, a wrapped layer and a layer that is added later are all unknown until they get a row here.
tests/nn/test_per_sample.py compares every row with one backward pass for each sample.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.nn import grouped, losses, models
from hpcai.nn.clipping import Convolved, OuterProducts, PerSample
from hpcai.nn.layers import Cache, Layer, buffer, functions_of
from hpcai.nn.models import Model
from hpcai.nn.split import Split

EXTERNAL = "per_sample"
"""The key of an `ExternalClipping` in the layer settings of an external model that can clip."""


class ExternalClipping(NamedTuple):
    """The functions by which another library clips samples.

    Attributes:
        require: (params, x, target) tries one sample, and raises UsageError if the model cannot be
            clipped.
        sum_into: (grads, params, x, target, limit, scale, secret) writes scale * the sum of the
            clipped gradients. `secret` is an integer that seeds dropout.
    """

    require: Callable[..., None]
    sum_into: Callable[..., None]


class LayerPass(NamedTuple):
    """A layer after backward, with its cache and the gradient of its output."""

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

    A matmul is faster than numpy's sum over the middle dim.
    """
    return x[:, 0] if x.shape[1] == 1 else np.ones(x.shape[1], x.dtype) @ x


def _linear(layer_pass: LayerPass) -> dict[str, PerSample]:
    """Return the per-sample gradients of a layer's matrix, as factors, and of its bias."""
    x = layer_pass.by_sample(layer_pass.cache["x"])
    dy = layer_pass.by_sample(layer_pass.dy)
    layer = layer_pass.layer
    term = OuterProducts(dy, x) if layer.transposed else OuterProducts(x, dy)
    gradients: dict[str, PerSample] = {layer.matrix: [term]}
    if "bias" in layer.parameters:
        gradients["bias"] = _row_sums(dy)
    return gradients


def _convolution(layer_pass: LayerPass) -> dict[str, PerSample]:
    dy = np.ascontiguousarray(layer_pass.dy)
    settings = layer_pass.layer.settings
    return {
        "weight": Convolved(layer_pass.cache["x"], dy, **settings),
        "bias": _row_sums(layer_pass.by_sample(dy)),
    }


def _group_norm(layer_pass: LayerPass) -> dict[str, PerSample]:
    weight, bias = buffer((2, layer_pass.samples, layer_pass.dy.shape[-1]), layer_pass.dy)
    cache = layer_pass.cache
    ops.group_norm_gradients_into(
        weight, bias, layer_pass.dy, cache["x"], cache["mean"], cache["inverse"]
    )
    return {"weight": weight, "bias": bias}


def _embedding(layer_pass: LayerPass) -> dict[str, PerSample]:
    """Return the per-sample gradients of token and position embeddings."""
    dy = layer_pass.by_sample(layer_pass.dy)
    vocabulary = layer_pass.layer.parameters["token"].part[0]
    tokens = layer_pass.cache["x"].reshape(layer_pass.samples, -1)
    local_dy = dy
    if layer_pass.split.parts > 1:
        is_local = (vocabulary.start <= tokens) & (tokens < vocabulary.stop)
        tokens = np.where(is_local, tokens - vocabulary.start, 0)
        local_dy = np.where(is_local[:, :, None], dy, 0)
    gradients: dict[str, PerSample] = {"token": [OuterProducts(tokens, local_dy)]}
    position = layer_pass.layer.parameters.get("position")
    if position is not None:
        context = dy.shape[1]
        if position.shape[0] == context:
            gradients["position"] = dy
        else:
            used_rows = np.tile(np.arange(context), (layer_pass.samples, 1))
            gradients["position"] = [OuterProducts(used_rows, dy)]
    return gradients


def _norm(layer_pass: LayerPass) -> dict[str, PerSample]:
    """Return the per-sample gradients of a normalization's weight and bias."""

    def summed(rows: Array) -> Array:
        """Return each sample's sum.

        Tensor-parallel ranks divide the rows of all samples, regardless of where a sample ends.
        """
        if layer_pass.split.parts == 1:
            return _row_sums(layer_pass.by_sample(rows))
        all_rows = np.zeros((layer_pass.split.parts, *rows.shape), rows.dtype)
        all_rows[layer_pass.split.place] = rows
        return layer_pass.split.sum_into(_row_sums(layer_pass.by_sample(all_rows)))

    terms = layer_pass.cache["x"] - layer_pass.cache["mean"][:, None]
    terms *= layer_pass.cache["inverse"][:, None]
    terms *= layer_pass.dy
    return {
        key: summed(terms if key == "weight" else layer_pass.dy)
        for key in layer_pass.layer.parameters
    }


def _head_norm(layer_pass: LayerPass) -> dict[str, PerSample]:
    """Return each sample's sum over its queries and over its keys.

    Tensor-parallel ranks divide the heads.
    """
    gradients: dict[str, PerSample] = {}
    for key, heads in grouped.NORMED.items():
        rows, _, inverse_rms = layer_pass.cache[key]
        grouped_dy = layer_pass.layer.settings["heads"].grouped(layer_pass.dy)
        dy = grouped_dy[:, :, heads].reshape(rows.shape)
        local_sums = _row_sums(layer_pass.by_sample(rows * inverse_rms[:, None] * dy))
        gradients[key] = layer_pass.split.sum_into(local_sums)
    return gradients


def _linear_gelu(layer_pass: LayerPass) -> dict[str, PerSample]:
    return _linear(layer_pass._replace(dy=layer_pass.cache["dz"]))


GRADIENTS: dict[str, Callable[[LayerPass], dict[str, PerSample]]] = {
    "hpcai.nn.layers.matmul": _linear,
    "hpcai.nn.layers.matmul_gelu": _linear_gelu,
    "hpcai.nn.layers.conv2d": _convolution,
    "hpcai.nn.images.group_norm": _group_norm,
    "hpcai.nn.sequence.embedding": _embedding,
    "hpcai.nn.sequence.norm": _norm,
    "hpcai.nn.grouped.head_norm": _head_norm,
}
"""For each factory of a layer with parameters: the function that gives its per-sample gradients."""

WITHOUT_PARAMETERS = (
    "hpcai.nn.layers.relu",
    "hpcai.nn.layers.gelu",
    "hpcai.nn.layers.reshape",
    "hpcai.nn.layers.channels_last",
    "hpcai.nn.layers.max_pool",
    "hpcai.nn.sequence.attention",
    "hpcai.nn.sequence._dropout",
    "hpcai.nn.sequence.residual",
    "hpcai.nn.grouped.attention",
    "hpcai.nn.grouped.gate",
    "hpcai.nn.grouped.scaled",
    "hpcai.nn.grouped.capped",
    "hpcai.nn.images.avg_pool",
    "hpcai.nn.images.global_avg_pool",
    "hpcai.parallel.tensor._Rows",
)
"""The factories of layers without parameters that keep samples independent."""


def maker(function: Any) -> str:
    """Return the full name of the function or class in which a function was defined."""
    module = getattr(function, "__module__", "")
    outermost = getattr(function, "__qualname__", "").partition(".")[0]
    return f"{module}.{outermost}"


def external(model: Model) -> ExternalClipping | None:
    """Return another library's functions that clip the model's samples, if it has them."""
    return model.layers[0].settings.get(EXTERNAL) if len(model.layers) == 1 else None


def require(model: Model, x: Array, target: Array, dtype: Any = np.float32) -> None:
    """Raise UsageError, which names the layer or loss, unless the model's samples can be clipped.

    x, target: of one sample.
    """
    clipping = external(model)
    if clipping is not None:
        (params,) = models.per_layer(model, models.initialize(model, 0, dtype))
        clipping.require(params, x, target)
        return
    for layer in model.layers:
        if not _is_known_layer(layer):
            raise UsageError(
                "--private: expected layers whose gradients hpcai can clip for each sample, got "
                f"layer {layer.name!r} of model {model.name}; build the model from the layers of "
                "hpcai.nn, or as a torch.nn.Module"
            )
    loss = model.loss
    if not _is_known_loss(loss) or loss.is_weighted or loss.taught is not None:
        raise UsageError(
            f"--private: expected a loss of hpcai.nn without weights, got the loss {loss.name!r}; "
            "for a loss of your own take a torch.nn.Module and hpcai.torch.model"
        )
    # One sample must pass on its own; else attention would reach into the next sample.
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


def _is_known_layer(layer: Layer) -> bool:
    """Return whether all functions of the layer come from one known factory."""
    makers = set(map(maker, functions_of(layer)))
    if len(makers) > 1 or (layer.shares_parameters_with and layer.matrix != "token"):
        return False
    return makers.issubset(GRADIENTS if layer.parameters else WITHOUT_PARAMETERS)


def _is_known_loss(loss: losses.Loss) -> bool:
    return (
        loss.evaluate in (losses.unweighted, losses.squared_error)
        or maker(loss.evaluate) == "hpcai.nn.losses.token_cross_entropy"
    )


def gradients(passes: Sequence[LayerPass]) -> dict[str, PerSample]:
    """Return the per-sample gradients of these layers' parameters, by their names in the layout.

    Collective among the ranks of the split.
    """
    by_name: dict[str, Any] = {}
    for layer_pass in passes:
        for key, terms in GRADIENTS[maker(layer_pass.layer.forward)](layer_pass).items():
            name = layer_pass.layer.slot_name(key)
            # A shared parameter has a list of terms, which + joins.
            by_name[name] = by_name[name] + terms if name in by_name else terms
    return by_name

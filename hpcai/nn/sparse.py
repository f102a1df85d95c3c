"""Models of sparse samples, whose x is (b, longest row) cells (see ops/reference/sparse.py).

They return two logits, 0 and z, so that softmax cross-entropy gives the logistic loss of z. Their
gradients are dense; the strategy `hogwild` makes its own sparse steps.
"""

from __future__ import annotations

import numpy as np

from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.nn.layers import Cache, Layer, Parameter, Params
from hpcai.nn.losses import Loss
from hpcai.nn.models import Model, sequential
from hpcai.ops.reference.sparse import unpacked

TABLES = ("weight", "factors")
"""The arrays of these models that have a row for each feature."""


def logistic(features: int, outputs: int, loss: Loss) -> Model:
    """Return logistic regression for two classes: z = w x + b.

    Raises: UsageError for another number of outputs.
    """
    return _model("logistic", "linear1", features, outputs, loss, factors=None)


def fm(features: int, outputs: int, loss: Loss, factors: int = 8) -> Model:
    """Return a factorization machine for two classes.

    z = w x + b + the sum over pairs of features of (v_i v_j) x_i x_j.

    Args:
        factors: the length of a feature's vector v.
    Raises: UsageError for another number of outputs.
    Source: Rendle, ICDM 2010.
    """
    return _model("fm", "machine1", features, outputs, loss, factors)


def _model(
    name: str, layer_name: str, features: int, outputs: int, loss: Loss, factors: int | None
) -> Model:
    """Return a factorization machine; without factors it is logistic regression."""
    if outputs != 2:
        targets = f"{outputs} classes" if outputs > 1 else "a regression target"
        raise UsageError(f"--model {name} tells two classes apart, but the data have {targets}")

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        index, values = cache["x"] = unpacked(np.asarray(x, np.int64))
        z = params["bias"] + (params["weight"][index] * values).sum(1)
        if factors is not None:
            weighted_factors = params["factors"][index] * values[..., None]
            cache["parts"] = weighted_factors
            cache["sums"] = weighted_factors.sum(1)
            z = z + (cache["sums"] ** 2 - (weighted_factors**2).sum(1)).sum(1) / 2
        return np.stack([np.zeros_like(z), z], axis=1)

    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        """Write the dense gradients of weight, bias and factors. dy[:, 1] is that of z."""
        index, values = cache["x"]
        terms = dy[:, 1, None] * values
        grads["weight"][...] = np.bincount(index.reshape(-1), terms.reshape(-1), features)
        grads["bias"][...] = dy[:, 1].sum()
        if factors is None:
            return
        other_factors = cache["sums"][:, None] - cache["parts"]  # summed over the other features
        factor_gradients = terms[..., None] * other_factors
        for k in range(factors):
            grads["factors"][:, k] = np.bincount(
                index.reshape(-1), factor_gradients[..., k].reshape(-1), features
            )

    parameters = {
        "weight": Parameter((features,), 0.0, "constant"),
        "bias": Parameter((1,), 0.0, "constant"),
    }
    if factors is not None:
        parameters["factors"] = Parameter((features, factors), 0.01, "normal")
    layer = Layer(layer_name, parameters, forward, _no_input_gradient, gradients)
    return sequential(name, layer, loss=loss)


def _no_input_gradient(params: Params, cache: Cache, dy: Array) -> Array:
    raise AssertionError("samples have no gradient")

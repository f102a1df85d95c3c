"""The models that --model names. An entry's `make(inputs, outputs, loss, split, seed, **values)` returns a Model for samples of
shape `inputs`, which is (features,) if they are sparse. For a model that tensor-parallel ranks can split, it returns the part
that `split` describes.
"""

from __future__ import annotations

from typing import Any

from hpcai.core import choices
from hpcai.core.choices import Allowed, Choice
from hpcai.nn import gpt, models, sparse
from hpcai.nn.losses import Loss
from hpcai.nn.models import Model
from hpcai.nn.split import WHOLE, Split

Inputs = tuple[int, ...]


def _softmax(inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int) -> Model:
    return models.softmax(inputs, outputs, loss)


def _mlp(inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int, hidden: Any, activation: str) -> Model:
    return models.mlp(inputs, outputs, loss, hidden, activation)


def _cnn(
    inputs: Inputs,
    outputs: int,
    loss: Loss,
    split: Split,
    seed: int,
    channels: Any,
    image_channels: Any,
    hidden_width: int | None,
) -> Model:
    return models.cnn(inputs, outputs, loss, channels, hidden_width or 128, image_channels)


def _gpt(inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int, **values: Any) -> Model:
    return gpt.gpt(gpt.Shape(**values, tokens=outputs), seed, split)


def _logistic(inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int) -> Model:
    return sparse.logistic(inputs[0], outputs, loss)


def _fm(inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int, factors: int) -> Model:
    return sparse.fm(inputs[0], outputs, loss, factors)


MODELS = {
    "softmax": Choice("logistic or linear regression", _softmax),
    "mlp": Choice("a sequence of hidden layers", _mlp, {"hidden": (512, 256), "activation": "relu"}),
    "cnn": Choice(
        "convolutions and pooling, for images",
        _cnn,
        {"channels": (32, 64), "image_channels": None, "hidden_width": None},
        requires={"channels": Allowed(bool, "with at least one number")},
    ),
    "gpt": Choice(
        "a byte-level language model, for text",
        _gpt,
        {name: default for name, default in gpt.Shape._field_defaults.items() if name != "tokens"},
        source="Radford et al. 2019",
    ),
    "logistic": Choice("logistic regression on sparse samples of two classes", _logistic),
    "fm": Choice("a factorisation machine on sparse samples of two classes", _fm, {"factors": 8}, source="Rendle, ICDM 2010"),
}
"""Model name -> entry."""


def build(options: Any, inputs: Inputs, classes: int, split: Split = WHOLE) -> Model:
    """Return the model that `options.model` names, for samples of shape `inputs` and targets of `classes`, 0 for quantities.

    options: has the seed and the options of all models; None means the model's default. Raises: UsageError.
    """
    row = MODELS[options.model]
    made: Model = row.make(
        inputs, classes or 1, models.default_loss(classes), split, options.seed, **choices.values(row, options)
    )
    return made


SPARSE = ("logistic", "fm")
"""The models of sparse samples."""

"""The table of the models that --model names.

A row's `make(inputs, outputs, loss, split, seed, **values)` returns a Model for samples of shape `inputs`, which is (features,)
for sparse samples. If tensor-parallel ranks can split the model, `make` returns the part that `split` describes.

A new model needs its function and a row here; a new option also needs its field in train/options/options.py. Checkpoints, --help
and structured pruning read the row. Export and quantisation read the model's layers.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

from hpcai.core import choices
from hpcai.core.choices import Allowed, Choice, because
from hpcai.errors import UsageError
from hpcai.nn import gpt, llama, models, residual_net, sparse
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


def _resnet(inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int, **values: Any) -> Model:
    return models.with_seed(residual_net.resnet(inputs, outputs, loss, **values), seed)


def _gpt(inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int, **values: Any) -> Model:
    return gpt.gpt(gpt_shape(**values, tokens=outputs), seed, split)


def gpt_shape(architecture: str | None = None, **values: Any) -> gpt.Shape:
    """Return the shape of a gpt with these options. Raises: UsageError for an architecture with more than `positions`."""
    settings = llama.architecture_of(architecture)
    if settings._replace(positions=0) != llama.Architecture():
        raise UsageError(f"--architecture: expected only positions for --model gpt, got {architecture}; take --model llama")
    return gpt.Shape(**values, positions=settings.positions or None)


def _llama(inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int, **values: Any) -> Model:
    return llama.llama(llama.LlamaShape(**values, tokens=outputs), seed, split)


def _logistic(inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int) -> Model:
    return sparse.logistic(inputs[0], outputs, loss)


def _fm(inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int, factors: int) -> Model:
    return sparse.fm(inputs[0], outputs, loss, factors)


_ON_CPU = {"device": because("cpu", "sparse layers have no GPU kernels")}

MODELS = {
    "softmax": Choice("logistic or linear regression", _softmax),
    "mlp": Choice("a sequence of hidden layers", _mlp, {"hidden": (512, 256), "activation": "relu"}, sizes=("hidden",)),
    "cnn": Choice(
        "convolutions and pooling, for images",
        _cnn,
        {"channels": (32, 64), "image_channels": None, "hidden_width": None},
        requires={"channels": Allowed(bool, "with at least one number")},
        sizes=("channels", "hidden_width"),
    ),
    "resnet": Choice(
        "a residual net with group norm, for images",
        _resnet,
        {"channels": (32, 64), "blocks": 1, "dropout": 0.0, "image_channels": None},
        requires={"channels": Allowed(bool, "with at least one number")},
        source="He et al., arXiv:1603.05027",
    ),
    "gpt": Choice(
        "a byte-level language model, for text",
        _gpt,
        {name: default for name, default in gpt.Shape._field_defaults.items() if name not in ("tokens", "positions")}
        | {"architecture": None},
        source="Radford et al. 2019",
        sizes=("layers", "heads", "head_width", "hidden_width"),
    ),
    "llama": Choice(
        "a language model of the Llama type, for text",
        _llama,
        {name: default for name, default in llama.LlamaShape._field_defaults.items() if name != "tokens"},
        source="Touvron et al., arXiv:2302.13971",
    ),
    "logistic": Choice("logistic regression on sparse samples of two classes", _logistic, requires=_ON_CPU),
    "fm": Choice(
        "a factorisation machine on sparse samples of two classes",
        _fm,
        {"factors": 8},
        requires=_ON_CPU,
        source="Rendle, ICDM 2010",
    ),
}
"""The models by name."""


def build(options: Any, inputs: Inputs, classes: int, split: Split = WHOLE, targets: int = 1) -> Model:
    """Return the model that `options.model` names, for samples of shape `inputs` and `classes` classes (0: regression of
    `targets` numbers).

    options: has the seed and the options of all models; None means the model's default. Raises: UsageError.
    """
    row = MODELS[options.model]
    model: Model = row.make(
        inputs, classes or targets, models.default_loss(classes), split, options.seed, **choices.values(row, options)
    )
    return model


def rebuild(identity: Mapping[str, Any], inputs: Mapping[str, Any], split: Split = WHOLE) -> Model:
    """Return the model of a checkpoint, from the `identity` and `inputs` that it stores. Raises: UsageError."""
    return build(SimpleNamespace(**identity), input_shape(inputs), inputs["classes"], split, inputs.get("targets", 1))


def input_shape(inputs: Mapping[str, Any]) -> Inputs:
    """Return the shape for which a model is built: a sample's, or (features,) for sparse samples. inputs: Dataset.inputs."""
    return (inputs["features"],) if inputs["features"] else tuple(inputs["shape"])


def longest_sequence(identity: Mapping[str, Any]) -> int:
    """Return how many positions a language model has. Fine-tuning with a shorter context does not reduce them."""
    return max(int(identity["context"]), llama.architecture_of(identity.get("architecture")).positions)


LANGUAGE = ("gpt", "llama")
"""The models of text."""

SPARSE = ("logistic", "fm")
"""The models of sparse samples."""

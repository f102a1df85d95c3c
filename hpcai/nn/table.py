"""The table of the models that --model names.

A row's `make(inputs, outputs, loss, split, seed, **values)` returns a Model for samples of shape
`inputs`, which is (features,) for sparse samples. If tensor-parallel ranks can split the model,
`make` returns the part that `split` describes.

A new model needs its function and a row here; a new option also needs its field in
train/options/options.py. Checkpoints, --help and structured pruning read the row. Export and
quantization read the model's layers.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import prod
from typing import Any, NamedTuple, cast

from hpcai.common.choices import Allowed, Choice, because
from hpcai.nn import models, residual_net
from hpcai.nn.gpt_model import Shape, gpt
from hpcai.nn.llama_model import LlamaShape, llama
from hpcai.nn.losses import Loss
from hpcai.nn.models import Model
from hpcai.nn.split import UNSPLIT, Split
from hpcai.nn.transformer import BYTE_TOKENS, Family, Transformer

Inputs = tuple[int, ...]

CNN_HIDDEN_WIDTH = 128
"""The default units of a cnn's hidden layer."""


def _softmax(inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int) -> Model:
    return models.softmax(inputs, outputs, loss)


def _mlp(
    inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int, hidden: Any, activation: str
) -> Model:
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
    width = hidden_width or CNN_HIDDEN_WIDTH
    return models.cnn(inputs, outputs, loss, channels, width, image_channels)


def _resnet(
    inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int, **values: Any
) -> Model:
    return models.with_seed(residual_net.resnet(inputs, outputs, loss, **values), seed)


def _fcn(
    inputs: Inputs, outputs: Inputs, loss: Loss, split: Split, seed: int, channels: Any, grid: Any
) -> Model:
    from hpcai.nn import fields

    return fields.fcn(inputs, outputs, loss, channels, grid and fields.Grid(**grid))


def _gpt(inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int, **values: Any) -> Model:
    return gpt(Transformer.from_settings("gpt", values, outputs), seed, split)


def _llama(
    inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int, **values: Any
) -> Model:
    return llama(Transformer.from_settings("llama", values, outputs), seed, split)


def _logistic(inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int) -> Model:
    from hpcai.nn import sparse

    return sparse.logistic(inputs[0], outputs, loss)


def _fm(inputs: Inputs, outputs: int, loss: Loss, split: Split, seed: int, factors: int) -> Model:
    from hpcai.nn import sparse

    return sparse.fm(inputs[0], outputs, loss, factors)


def _defaults(shape: Any, *excluded: str) -> dict[str, Any]:
    """Return the defaults of a NamedTuple of sizes, without the fields that are not options."""
    return {name: value for name, value in shape._field_defaults.items() if name not in excluded}


_ON_CPU = {"device": because("cpu", "sparse layers have no GPU kernels")}

MODELS = {
    "softmax": Choice("logistic or linear regression", _softmax),
    "mlp": Choice(
        "a sequence of hidden layers",
        _mlp,
        {"hidden": (512, 256), "activation": "relu"},
        sizes=("hidden",),
    ),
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
    "fcn": Choice(
        "convolutions that keep the grid, from field to field", _fcn, {"channels": (32, 64)}
    ),
    "gpt": Choice(
        "a byte-level language model, for text",
        _gpt,
        _defaults(Shape, "tokens", "positions") | {"architecture": None},
        source="Radford et al. 2019",
        sizes=("layers", "heads", "head_width", "hidden_width"),
    ),
    "llama": Choice(
        "a language model of the Llama type, for text",
        _llama,
        _defaults(LlamaShape, "tokens"),
        source="Touvron et al., arXiv:2302.13971",
    ),
    "logistic": Choice(
        "logistic regression on sparse samples of two classes", _logistic, requires=_ON_CPU
    ),
    "fm": Choice(
        "a factorization machine on sparse samples of two classes",
        _fm,
        {"factors": 8},
        requires=_ON_CPU,
        source="Rendle, ICDM 2010",
    ),
}
"""The models by name."""


class ModelSpec(NamedTuple):
    """A built-in model, before its data are known.

    name: a key of MODELS.
    settings: the value of each option in that row.
    seed: of dropout's masks.
    """

    name: str
    settings: Mapping[str, Any]
    seed: int = 0

    @classmethod
    def from_options(cls, options: Any) -> ModelSpec:
        """Return the model that `options.model` names.

        options: has the seed, and the model's options as attributes.
        """
        values = {name: getattr(options, name, None) for name in MODELS[options.model].options}
        return cls.from_settings(options.model, values, options.seed)

    @classmethod
    def from_settings(cls, name: str, values: Mapping[str, Any], seed: int = 0) -> ModelSpec:
        """Return a model with the given options.

        The row has the defaults of those that are None, or missing in old manifests.

        >>> ModelSpec.from_settings("mlp", {"hidden": [8], "width": 3}).settings
        {'hidden': (8,), 'activation': 'relu'}
        """
        settings = dict(MODELS[name].options)
        for option in settings:
            value = values.get(option)
            if value is not None:
                settings[option] = tuple(value) if isinstance(value, list) else value
        return cls(name, settings, seed)

    @property
    def is_language(self) -> bool:
        """Whether the model is a transformer for text."""
        return self.name in LANGUAGE

    @property
    def is_sparse(self) -> bool:
        """Whether the model takes sparse samples."""
        return self.name in SPARSE

    def transformer(self, tokens: int = BYTE_TOKENS) -> Transformer:
        """Return the description of a language model with a vocabulary of this size.

        Raises: UsageError.
        """
        assert self.is_language, self.name
        return Transformer.from_settings(cast(Family, self.name), self.settings, tokens)

    def build(
        self,
        inputs: Inputs,
        classes: int,
        split: Split = UNSPLIT,
        targets: int | Inputs = 1,
        grid: Any = None,
    ) -> Model:
        """Return the model for samples of shape `inputs`.

        classes: their number; 0 for a regression of `targets` numbers, or of that shape.
        grid: for an fcn, the fields of its Grid; by default the shapes decide.

        Raises: UsageError.
        """
        loss = models.default_loss(classes)
        shape = (classes or targets,) if isinstance(targets, int) else targets
        make = MODELS[self.name].make
        if self.name == "fcn":
            model: Model = make(inputs, shape, loss, split, self.seed, grid=grid, **self.settings)
        else:
            model = make(inputs, prod(shape), loss, split, self.seed, **self.settings)
        return model


def build(
    options: Any, inputs: Inputs, classes: int, split: Split = UNSPLIT, targets: int = 1
) -> Model:
    """Return the model that `options.model` names; see ModelSpec. Raises: UsageError."""
    return ModelSpec.from_options(options).build(inputs, classes, split, targets)


LANGUAGE = ("gpt", "llama")
"""The models of text."""

SPARSE = ("logistic", "fm")
"""The models of sparse samples."""

"""The methods that make a model smaller: METHODS is their table, from which come the command's options and their checks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from hpcai.core.arguments import Reader, number, whole
from hpcai.core.text import short_repr
from hpcai.errors import UsageError
from hpcai.shrink.distil import distilled
from hpcai.shrink.prune import pruned
from hpcai.shrink.quantise import quantized
from hpcai.shrink.shrunken import Shrink
from hpcai.shrink.structured import structured
from hpcai.train.options.readers import choice, fraction_or_pattern, names


class Option(NamedTuple):
    """An option of a method. read: of its value, which raises ValueError; its docstring says what it wants."""

    default: Any
    read: Reader
    about: str


class Method(NamedTuple):
    """A row of METHODS. read: of the method's value; form: of that value in --help; options: by which the method may differ."""

    about: str
    shrink: Shrink
    read: Reader
    form: str
    options: Mapping[str, Option] = {}


def group(value: Any) -> int:
    """32, 64 or 128"""
    if str(value) not in ("32", "64", "128"):
        raise ValueError
    return int(value)


METHODS = {
    "prune": Method(
        "set this fraction of the weights to 0, the smallest ones; 2:4: all but 2 of each 4 inputs of an output",
        pruned,
        fraction_or_pattern,
        "FRACTION|N:M",
        {
            "prune_ranking": Option("global", choice("global", "layer"), "rank all weights together, or those of each array"),
            "prune_arrays": Option((), names, "arrays to prune, A,B,..., with * for any letters (all matrices but embeddings)"),
        },
    ),
    "structured": Method(
        "remove this fraction of the hidden units, channels and attention heads of each layer: a smaller dense model",
        structured,
        number(above=0, below=1),
        "FRACTION",
        {
            "importance": Option(
                "magnitude",
                choice("magnitude", "taylor", "activation"),
                "what tells the important units: their weights; the change of the loss; what they add to the next layer",
            ),
            "remove": Option("units", choice("units", "blocks"), "remove units of each layer, or whole blocks of a gpt"),
            "structured_layers": Option((), names, "layers that lose units, A,B,..., with * for any letters (all)"),
            "multiple_of": Option(1, whole(1, 1 << 16), "leave a multiple of this many units and heads, as tp=N needs"),
        },
    ),
    "teacher": Method(
        "train what is left with the probabilities of this checkpoint's model, such as the one that was made smaller",
        distilled,
        str,
        "CHECKPOINT",
        {
            "finetune": Option(5, whole(1), "epochs of the training with --teacher"),
            "temperature": Option(1.0, number(above=0, most=1000), "divide all scores by this"),
            "teacher_weight": Option(0.5, number(least=0, most=1), "the teacher's weight in the loss; the labels have the rest"),
        },
    ),
    "quantize": Method(
        "round weights and activations to 8 bits, or weights to 4",
        quantized,
        choice("int8", "int4"),
        "int8|int4",
        {
            "calibration": Option(
                None, choice("min-max", "percentile", "mse"), "how the range of activations is found; as in training, else mse"
            ),
            "group": Option(None, group, "how many weights of 4 bits have a scale together; as in training, else 64"),
        },
    ),
}
"""Name of a method, and of its option -> row."""

OPTIONS = {name: option for method in METHODS.values() for name, option in method.options.items()}
"""The options of all methods by name. Methods whose options have the same name mean the same."""


def read(name: str, reader: Reader, value: Any) -> Any:
    """Return the value of --NAME, given as text or as Python has it. Raises: UsageError, which says what is wanted."""
    try:
        return reader(value if isinstance(value, (list, tuple)) else str(value))
    except ValueError:
        raise UsageError(f"--{name.replace('_', '-')} wants {reader.__doc__}, got {short_repr(value)}") from None

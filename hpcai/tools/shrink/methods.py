"""The table of methods that make a model smaller.

The command's options and their checks come from METHODS.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from hpcai.common.arguments import Reader, integer, number
from hpcai.common.options import flag
from hpcai.common.text import short_repr
from hpcai.errors import UsageError
from hpcai.tools.shrink.distil import distill
from hpcai.tools.shrink.prune import prune
from hpcai.tools.shrink.quantization import quantize
from hpcai.tools.shrink.shrunken import Shrink
from hpcai.tools.shrink.structured import prune_structured
from hpcai.train.options.readers import choice, fraction_or_pattern, names


class Option(NamedTuple):
    """An option of a method.

    Attributes:
        default: its value if it is not given.
        read: parses its value or raises ValueError. Its docstring describes valid values.
        about: its text in --help.
    """

    default: Any
    read: Reader
    about: str


class Method(NamedTuple):
    """A row of METHODS.

    Attributes:
        about: its text in --help.
        shrink: applies the method.
        read: parses the method's value.
        form: that value's metavar in --help.
        options: the method's options.
    """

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
        "set this fraction of the weights to 0, smallest first; 2:4 keeps 2 of every 4 inputs of "
        "an output",
        prune,
        fraction_or_pattern,
        "FRACTION|N:M",
        {
            "prune_ranking": Option(
                "global",
                choice("global", "layer"),
                "rank all weights together, or those of each array",
            ),
            "prune_arrays": Option(
                (),
                names,
                "arrays to prune, A,B,..., with * for any letters (all matrices but embeddings)",
            ),
        },
    ),
    "structured": Method(
        "remove this fraction of the hidden units, channels and attention heads of each layer: a "
        "smaller dense model",
        prune_structured,
        number(above=0, below=1),
        "FRACTION",
        {
            "importance": Option(
                "magnitude",
                choice("magnitude", "taylor", "activation"),
                "rank units by their weights, by the change of the loss, or by their contribution "
                "to the next layer",
            ),
            "remove": Option(
                "units",
                choice("units", "blocks"),
                "remove units of each layer, or whole blocks of a gpt",
            ),
            "structured_layers": Option(
                (), names, "layers that lose units, A,B,..., with * for any letters (all)"
            ),
            "multiple_of": Option(
                1,
                integer(1, 1 << 16),
                "leave a multiple of this many units and heads, as tp=N needs",
            ),
        },
    ),
    "teacher": Method(
        "fine-tune on the probabilities of this checkpoint's model, such as the original model "
        "(distillation)",
        distill,
        str,
        "CHECKPOINT",
        {
            "finetune": Option(5, integer(min=1), "epochs of the training with --teacher"),
            "temperature": Option(1.0, number(above=0, max=1000), "divide all scores by this"),
            "teacher_weight": Option(
                0.5,
                number(min=0, max=1),
                "the teacher's weight in the loss; the labels have the rest",
            ),
        },
    ),
    "quantize": Method(
        "round weights and activations to 8 bits, or weights to 4",
        quantize,
        choice("int8", "int4"),
        "int8|int4",
        {
            "calibration": Option(
                None,
                choice("min-max", "percentile", "mse"),
                "how to find the range of activations; as in training, else mse",
            ),
            "group": Option(
                None, group, "how many int4 weights share a scale; as in training, else 64"
            ),
        },
    ),
}
"""The methods by name, which is also the name of their command-line option."""

OPTIONS = {name: option for method in METHODS.values() for name, option in method.options.items()}
"""The options of all methods by name. An option's name has the same meaning in every method."""


def read(name: str, reader: Reader, value: Any) -> Any:
    """Parse the value of --NAME, given as text or as a Python value.

    Raises: UsageError, which describes valid values.
    """
    try:
        return reader(value if isinstance(value, (list, tuple)) else str(value))
    except ValueError:
        raise UsageError(
            f"{flag(name)}: expected {reader.__doc__}, got {short_repr(value)}"
        ) from None

"""The JSON files of a pretrained model, and what gpt2.py and llama.py translate them into.

"Ours" is a parameter's name in hpcai, "theirs" a tensor's name in transformers.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from hpcai.checkpoint.boxes import Box
from hpcai.checkpoint.schema import describe_json
from hpcai.errors import CheckpointError
from hpcai.nn.transformer import Transformer

MAX_JSON_BYTES = 1 << 26
"""The limit for a JSON file, and for the header of a safetensors file."""

MAX_LAYERS = 1000

IGNORED_SETTINGS = {
    "bad_words_ids": None,
    "begin_suppress_tokens": None,
    "encoder_repetition_penalty": 1.0,
    "forced_bos_token_id": None,
    "forced_eos_token_id": None,
    "min_length": 0,
    "min_new_tokens": None,
    "no_repeat_ngram_size": 0,
    "num_beams": 1,
    "repetition_penalty": 1.0,
    "sequence_bias": None,
    "suppress_tokens": None,
}
"""Settings of generation_config.json that hpcai does not apply, each with its neutral value."""


class TensorRows(NamedTuple):
    """Maps some rows of a tensor of transformers to a box of a parameter of hpcai.

    Attributes:
        ours: the parameter's name.
        box: the part of the parameter that the rows fill.
        theirs: the tensor's name.
        shape: the shape of the full tensor.
        rows: the rows that are taken from it.
        transposed: whether the box holds the transpose of these rows.
    """

    ours: str
    box: Box
    theirs: str
    shape: tuple[int, ...]
    rows: slice = slice(None)
    transposed: bool = False


class Translation(NamedTuple):
    """A model of transformers in hpcai's terms.

    Attributes:
        transformer: the model.
        options: the options of hpcai.train that build it. Runs store them and compare them when
            they resume, so their spelling must not change.
        pieces: where all parameters lie in the tensors.
        prefix: the prefix of the tensors' names, which some older files lack.
        unused: matches the tensors that do not affect the logits.
        eos: the end-of-text tokens if no file names any.
    """

    transformer: Transformer
    options: dict[str, Any]
    pieces: list[TensorRows]
    prefix: str
    unused: re.Pattern[str]
    eos: Any

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The shape of each parameter. A parameter's last piece reaches its end."""
        return {piece.ours: tuple(stop for _, stop in piece.box) for piece in self.pieces}


class ModelConfig(NamedTuple):
    """The fields of a config.json. Its methods return checked values, or raise CheckpointError."""

    fields: dict[str, Any]
    path: str

    def integer(
        self, key: str, default: int | None = None, minimum: int = 1, maximum: int = (1 << 31) - 1
    ) -> int:
        """Return an integer; `default` for null or a missing field."""
        value = self._get(key, default)
        if type(value) is not int or value < minimum:
            raise self.field_error(key, f"an integer from {minimum}")
        if value > maximum:
            raise self.field_error(key, f"an integer from {minimum} to {maximum}")
        return value

    def number(self, key: str, default: float = 0.0) -> float:
        """Return a finite number from 0; `default` for null or a missing field."""
        value = self._get(key, default)
        if type(value) not in (int, float) or not 0 <= value < inf:
            raise self.field_error(key, "a number from 0")
        return float(value)

    def flag(self, key: str, default: bool = False) -> bool:
        """Return true or false; `default` for null or a missing field."""
        value = self._get(key, default)
        if type(value) is not bool:
            raise self.field_error(key, "true or false")
        return value

    def choice(self, key: str, allowed: Iterable[Any]) -> Any:
        """Return one of the values that hpcai supports."""
        if self.fields.get(key) not in [*allowed]:  # a list, since the value may be unhashable
            choices = " or ".join(filter(None, allowed)) or "none"
            raise self.field_error(key, f"{choices}, since hpcai supports no other")
        return self.fields.get(key)

    def field_error(self, key: str, expected: str) -> CheckpointError:
        """Return the error for a field."""
        found = f"{key} {describe_json(self.fields[key])}" if key in self.fields else f"no {key}"
        return CheckpointError(f"{self.path} has {found}; expected {expected}")

    def _get(self, key: str, default: Any) -> Any:
        value = self.fields.get(key)
        return default if value is None else value


def full_box(shape: tuple[int, ...]) -> Box:
    """Return the box that covers all of an array of this shape."""
    return tuple((0, n) for n in shape)


def read_object(path: Path) -> dict[str, Any]:
    """Return the fields of a JSON file. Raises: CheckpointError."""
    try:
        with path.open("rb") as file:
            fields = json.loads(file.read(MAX_JSON_BYTES))
    except (OSError, ValueError, RecursionError) as error:
        raise CheckpointError(
            f"{path} cannot be read: {error}; repair the file, or download it again"
        ) from None
    if not isinstance(fields, dict):
        raise CheckpointError(
            f"{path} cannot be read: expected a JSON object, got {describe_json(fields)}"
        )
    return fields


def read_generation_config(folder: Path) -> dict[str, Any] | None:
    """Return the fields of a folder's generation_config.json; None if there is none.

    Raises: CheckpointError.
    """
    path = folder / "generation_config.json"
    return read_object(path) if path.is_file() else None


def ignored_generation_settings(folder: Path) -> list[str]:
    """Return the settings of generation_config.json that transformers applies and hpcai does not.

    Raises: CheckpointError.
    """
    settings = read_generation_config(folder) or {}
    return [
        f"{name} {settings[name]}"
        for name, neutral in IGNORED_SETTINGS.items()
        if settings.get(name) not in (None, neutral, [])
    ]


def eos_tokens(folder: Path, config: dict[str, Any], model: Translation) -> list[int]:
    """Return the end-of-text tokens.

    As in transformers, generation_config.json takes precedence if the folder has one.

    Raises: CheckpointError.
    """
    settings = read_generation_config(folder)
    if settings is None:
        eos = config.get("eos_token_id", model.eos)
    else:
        eos = settings.get("eos_token_id")
    if eos is None:
        return []
    tokens = eos if isinstance(eos, list) else [eos]
    if wrong := [token for token in tokens if type(token) is not int]:
        raise CheckpointError(
            f"{folder} has eos_token_id {wrong[0]!r}; expected the number of a token, or a list "
            "of them"
        )
    # The model cannot generate tokens outside of its vocabulary.
    return [token for token in tokens if 0 <= token < model.transformer.tokens]

"""Readers that check an option's type and bounds, alike for the command line, variables and files.

A reader converts a string, or a list or mapping from a file, into a value. It also accepts the
values that it returns, and raises ValueError for anything else. Its docstring describes the
accepted values in error messages and --help, so it must have no line break. Numbers consist of the
digits 0 to 9, without underscores or leading zeros, since other programs read those differently.
"""

from __future__ import annotations

import itertools
import json
import re
import signal
import unicodedata
from typing import Any

from hpcai.checkpoint.privacy import MAX_NOISE_MULTIPLIER, MIN_NOISE_MULTIPLIER
from hpcai.common import arguments
from hpcai.common.arguments import Reader, integer, number, with_description
from hpcai.common.text import did_you_mean
from hpcai.data import augment
from hpcai.data.options import KINDS
from hpcai.train.options import own_name

MAX_F32 = 3e38
"""The upper bound of numbers that become f32."""

MAX_TEXT_LENGTH = 4096
MAX_NAMES = 1000
MAX_JSON_DEPTH = 5

_YAML_ON = ("true", "yes", "on")
_YAML_OFF = ("false", "no", "off")
_ON = (*_YAML_ON, "1")
_OFF = (*_YAML_OFF, "0")


class UnknownChoice(ValueError):
    """The error for a word that is not among the choices; its text suggests a choice."""


def choice(*words: str) -> Reader:
    """Return a reader of one of these words.

    YAML's no means "never" and yes means "always", if these are among the words.
    """
    yaml_synonyms = dict.fromkeys(_YAML_OFF, "never") | dict.fromkeys(_YAML_ON, "always")

    def read(value: Any) -> str:
        word = yaml_synonyms.get(str(value).lower(), value)
        if value in words:
            return str(value)
        if word not in words:
            typed = "cuda" if str(value).lower() == "gpu" else str(value)
            raise UnknownChoice(did_you_mean(typed, words))
        return str(word)

    return with_description(f"one of {', '.join(words)}", read)


def choice_or_own(*words: str) -> Reader:
    """Return a reader of one of these words, or of the name of a user's own function."""
    read_word = choice(*words)

    def read(value: Any) -> str:
        if isinstance(value, str) and own_name.is_own(value):
            return str(value)
        return str(read_word(value))

    return with_description(f"{read_word.__doc__}, or package.module:function", read)


def boolean(value: Any) -> bool:
    """true or false (or yes and no, on and off, 1 and 0)"""
    word = str(value).lower().strip(" ") if isinstance(value, (str, bool)) else ""
    if word not in (*_ON, *_OFF):
        raise ValueError
    return word in _ON


def text(value: Any) -> str:
    """a text of one line, without control characters"""
    if not isinstance(value, str) or not 0 < len(value) <= MAX_TEXT_LENGTH:
        raise ValueError
    if any(unicodedata.category(character) in ("Cc", "Cs", "Zl", "Zp") for character in value):
        raise ValueError
    return value


def json_object(value: Any) -> str:
    """a JSON object in one line, or a mapping, of at most 5 levels"""
    written = text(json.dumps(_with_types(value)) if isinstance(value, dict) else value)
    # Later steps copy, compare and print the settings recursively.
    depths = itertools.accumulate((mark in "[{") - (mark in "]}") for mark in written)
    if max(depths) > MAX_JSON_DEPTH:
        raise ValueError
    return written


def _with_types(value: Any, depth: int = 0) -> Any:
    """Return a value in which the texts of a configuration file are numbers and booleans again."""
    if depth > MAX_JSON_DEPTH:
        raise ValueError
    if isinstance(value, dict):
        return {name: _with_types(one, depth + 1) for name, one in value.items()}
    if isinstance(value, (list, tuple)):
        return [_with_types(one, depth + 1) for one in value]
    if isinstance(value, str) and value.lower() in (*_YAML_ON, *_YAML_OFF):
        return boolean(value)
    try:
        return json.loads(value)
    except (TypeError, ValueError):
        return value
    except RecursionError:
        raise ValueError from None


def optional_text(value: Any) -> str:
    """a text of one line, without control characters"""
    return "" if value == "" else text(value)


def path(value: Any) -> str:
    """a text of one line, without control characters"""
    return arguments.local_path(text(value))


def textfile(value: Any) -> str:
    """a path that ends in .prom, since node_exporter reads no others"""
    if not text(value).endswith(".prom"):
        raise ValueError
    return path(value)


def address(value: Any) -> str:
    """a port from 0 to 65535, or HOST:PORT"""
    host, _, port = str(value).rpartition(":")
    return f"{text(host or '127.0.0.1')}:{integer(0, 65535)(port)}"


def resume_source(value: Any) -> str:
    """requeue, never, auto, or the path or URL of a checkpoint"""
    return "never" if str(value).lower() in _YAML_OFF else path(value)


def fraction_or_pattern(value: Any) -> float | str:
    """a number above 0 below 1, or a pattern N:M such as 2:4"""
    if not isinstance(value, str) or ":" not in value:
        return float(number(above=0, below=1)(value))
    n_text, _, m_text = value.partition(":")
    m = integer(2, 64)(m_text)
    n = integer(1, m - 1)(n_text)
    return f"{n}:{m}"


def prune_target(value: Any) -> float | str:
    """a number above 0 below 1, a pattern N:M such as 2:4, or keep"""
    return "keep" if value == "keep" else fraction_or_pattern(value)


def widths(value: Any) -> tuple[int, ...]:
    """integers above 0, such as 1024,1024"""
    return tuple(integer(1, 1 << 24)(part) for part in _parts(value) if part != "")


def names(value: Any) -> tuple[str, ...]:
    """names separated by commas, or a list of them"""
    parts = (part.strip() if isinstance(part, str) else part for part in _parts(value))
    return tuple(text(part) for part in parts if part != "")


def augmentations(value: Any) -> tuple[str, ...]:  # noqa: D103 (its docstring comes from the table)
    words = names(value)
    if len(words) > augment.MAX_AUGMENTATIONS:
        raise ValueError
    return tuple(map(augment.canonical, words))


augmentations.__doc__ = (
    f"at most {augment.MAX_AUGMENTATIONS} of {', '.join(augment.AUGMENTATIONS)} (PIXELS from 1, "
    "DEGREES above 0 to 180), such as crop:2,flip"
)


def column_names(value: Any) -> tuple[str, ...]:
    """names separated by commas, or a list of them"""
    if isinstance(value, (list, tuple)):  # a DataFrame may number its columns
        return names([str(part) if type(part) is int else part for part in value])
    if not isinstance(value, str):
        return names(value)
    is_bracketed = value.lstrip().startswith("[") and value.rstrip().endswith("]")
    return names(value if is_bracketed else value.split(","))  # Depth [m] keeps its bracket


def column_kinds(value: Any) -> tuple[tuple[str, str], ...]:
    """Return the (column, kind) pairs of --columns. The text for users replaces this one below."""
    if isinstance(value, str):  # a name may contain commas and =
        # The split gives name, kind, name, kind, ..., and the text after the last kind.
        *parts, rest = re.split(f"=\\s*({'|'.join(KINDS)})\\s*(?:,|$)", value)
        value = list(zip(parts[::2], parts[1::2], strict=True))
        if rest.strip():
            value.append(rest)
    if isinstance(value, list):
        value = [part.rsplit("=", 1) if isinstance(part, str) else part for part in value]
    pairs = patterns(value)
    if any(kind not in KINDS for _, kind in pairs):
        raise ValueError
    return pairs


column_kinds.__doc__ = (
    "NAME=KIND pairs separated by commas, where a kind is number, category, date, date:dmy, "
    "date:mdy or ignore"
)


def cell_values(value: Any) -> tuple[str, ...]:
    """texts or numbers separated by commas, or a list of them"""
    parts: Any
    if isinstance(value, str):
        parts = value.split(",")
    elif isinstance(value, (list, tuple)):
        parts = value
    else:
        parts = [value]
    return names([str(part) if type(part) in (int, float) else part for part in parts])


def patterns(value: Any) -> tuple[tuple[str, str], ...]:
    """pattern=choice pairs separated by commas, or a mapping of patterns to choices"""
    pairs: list[Any]
    if isinstance(value, dict):
        pairs = list(value.items())
    else:
        pairs = [_pair(part) for part in _parts(value) if part != ""]
    if len(pairs) > MAX_NAMES or any(len(pair) != 2 for pair in pairs):
        raise ValueError
    return tuple((text(pattern).strip(), text(kind).strip()) for pattern, kind in pairs)


def _pair(part: Any) -> list[Any]:
    """Return the sides of "name=value", or the items of a list; nothing for anything else."""
    if isinstance(part, str):
        return part.split("=")
    if isinstance(part, (list, tuple)):
        return list(part)
    return []


def class_weights(value: Any) -> str | tuple[float, ...] | tuple[tuple[str, float], ...]:
    """balanced, NAME=W,NAME=W,... or W,W,..., where weights are numbers from 0 and not all are 0"""
    if isinstance(value, str) and value.strip() == "balanced":
        return "balanced"
    if isinstance(value, dict):
        value = list(value.items())
    parts = _parts(_plain(value))
    pairs = [
        part.rsplit("=", 1) if isinstance(part, str) and "=" in part else _plain(part)
        for part in parts
    ]
    has_name = [isinstance(pair, (list, tuple)) and len(pair) == 2 for pair in pairs]
    weights = [
        _weight(pair[-1] if with_name else pair)
        for pair, with_name in zip(pairs, has_name, strict=True)
    ]
    if not any(weights) or any(has_name) != all(has_name):
        raise ValueError
    if not any(has_name):
        return tuple(weights)
    labels = [text(str(label).strip()) for label, _ in pairs]
    if len(set(labels)) < len(labels):
        raise ValueError
    return tuple(zip(labels, weights, strict=True))


_weight = number(min=0, max=MAX_F32)


_PRIVACY = {
    "epsilon": number(min=0.01, max=100),
    "noise_multiplier": number(min=MIN_NOISE_MULTIPLIER, max=MAX_NOISE_MULTIPLIER),
    "delta": number(min=1e-12, below=1),
    "clip": number(min=1e-6, max=1e6),
}


def privacy(value: Any) -> tuple[tuple[str, float], ...]:
    """Return the (name, number) pairs of --private. The text for users replaces this one below."""
    pairs: list[Any]
    if isinstance(value, dict):
        pairs = list(value.items())
    else:
        pairs = [_pair(part) for part in _parts(value)]
    settings = {str(name).strip().replace("-", "_"): _plain(setting) for name, setting in pairs}
    has_duplicates = len(settings) < len(pairs)
    required = set(settings) - {"clip"}
    if has_duplicates or required not in ({"epsilon", "delta"}, {"noise_multiplier", "delta"}):
        raise ValueError
    return tuple(
        (name, read(settings[name])) for name, read in _PRIVACY.items() if name in settings
    )


privacy.__doc__ = (
    "epsilon=E,delta=D or noise_multiplier=S,delta=D, optionally with clip=C (E 0.01 to 100, S "
    "0.3 to 1000, D from 1e-12)"
)


def _plain(value: Any) -> Any:
    """Return numpy arrays and numbers as Python values, and other values as they are."""
    return value.tolist() if hasattr(value, "tolist") else value


def signal_names(value: Any) -> tuple[str, ...]:
    """names of signals separated by commas, as in USR1,TERM, or none"""
    signals = tuple(name.upper().removeprefix("SIG") for name in names(value))
    return () if signals == ("NONE",) else signals


def _parts(value: Any) -> list[Any]:
    """Return the parts of a list, or of a text separated by commas."""
    parts = value.strip(" []").split(",") if isinstance(value, str) else value
    if not isinstance(parts, (list, tuple)) or len(parts) > MAX_NAMES:
        raise ValueError
    return list(parts)


def known_signals() -> list[str]:
    """Return the names of all signals of this system without SIG, as in USR1."""
    return sorted(
        number.name.removeprefix("SIG")
        for number in signal.valid_signals()
        if isinstance(number, signal.Signals)
    )

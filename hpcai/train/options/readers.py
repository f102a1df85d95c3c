"""Readers of options: each checks the type and bounds of a value, alike for the command line,
variables and files.

A reader converts a string, or a list or mapping from a file, into a value. It also accepts the
values that it returns, and raises ValueError for anything else. Its docstring describes the
accepted values in error messages and --help. Numbers consist of the digits 0 to 9, without
underscores or leading zeros, since other programs read those differently.
"""

from __future__ import annotations

import re
import signal
import unicodedata
from typing import Any

from hpcai.checkpoint.privacy import MAX_NOISE_MULTIPLIER, MIN_NOISE_MULTIPLIER
from hpcai.core import arguments
from hpcai.core.arguments import Reader, integer, number, with_description
from hpcai.core.text import did_you_mean
from hpcai.data import augment
from hpcai.data.options import KINDS
from hpcai.train.options import own_name

MAX_F32 = 3e38
"""The upper bound of numbers that become f32."""

MAX_TEXT_LENGTH = 4096
MAX_NAMES = 1000

_ON = ("true", "yes", "on", "1")
_OFF = ("false", "no", "off", "0")


class UnknownChoice(ValueError):
    """The error for a word that is not among the choices; its text suggests a choice."""


def choice(*words: str) -> Reader:
    """Return a reader of one of these words.

    YAML's no means "never" and yes means "always", if these are among the words.
    """
    switched = dict.fromkeys(_OFF[:3], "never") | dict.fromkeys(_ON[:3], "always")

    def read(value: Any) -> str:
        word = switched.get(str(value).lower(), value)
        if value in words:
            return str(value)
        if word not in words:
            raise UnknownChoice(
                did_you_mean("cuda" if str(value).lower() == "gpu" else str(value), words)
            )
        return str(word)

    return with_description(f"one of {', '.join(words)}", read)


def choice_or_own(*words: str) -> Reader:
    """Return a reader of one of these words, or of the name of a user's own function."""
    read_word = choice(*words)

    def read(value: Any) -> str:
        return (
            str(value)
            if isinstance(value, str) and own_name.is_own(value)
            else str(read_word(value))
        )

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
    """never, auto, or the path or URL of a checkpoint"""
    return "never" if str(value).lower() in _OFF[:3] else path(value)


def fraction_or_pattern(value: Any) -> float | str:
    """a number above 0 below 1, or a pattern N:M such as 2:4"""
    if not isinstance(value, str) or ":" not in value:
        return float(number(above=0, below=1)(value))
    group = integer(2, 64)(value.partition(":")[2])
    return f"{integer(1, group - 1)(value.partition(':')[0])}:{group}"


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
    if len(words := names(value)) > augment.MAX_AUGMENTATIONS:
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
    is_listed = not isinstance(value, str) or (
        value.lstrip().startswith("[") and value.rstrip().endswith("]")
    )
    return names(value if is_listed else value.split(","))  # Depth [m] keeps its bracket


def column_kinds(value: Any) -> tuple[tuple[str, str], ...]:
    """NAME=KIND pairs separated by commas, where a kind is number, category, date, date:dmy,
    date:mdy or ignore
    """
    if isinstance(value, str):  # a name may contain commas and =
        *parts, rest = re.split(f"=\\s*({'|'.join(KINDS)})\\s*(?:,|$)", value)
        value = [*zip(parts[::2], parts[1::2], strict=True), *[rest] * bool(rest.strip())]
    pairs = patterns(
        [part.rsplit("=", 1) if isinstance(part, str) else part for part in value]
        if isinstance(value, list)
        else value
    )
    if any(kind not in KINDS for _, kind in pairs):
        raise ValueError
    return pairs


def cell_values(value: Any) -> tuple[str, ...]:
    """texts or numbers separated by commas, or a list of them"""
    parts = (
        value.split(",")
        if isinstance(value, str)
        else value
        if isinstance(value, (list, tuple))
        else [value]
    )
    return names([str(part) if type(part) in (int, float) else part for part in parts])


def patterns(value: Any) -> tuple[tuple[str, str], ...]:
    """pattern=choice pairs separated by commas, or a mapping of patterns to choices"""
    pairs = (
        list(value.items())
        if isinstance(value, dict)
        else [_pair(part) for part in _parts(value) if part != ""]
    )
    if len(pairs) > MAX_NAMES or any(len(pair) != 2 for pair in pairs):
        raise ValueError
    return tuple((text(pattern).strip(), text(kind).strip()) for pattern, kind in pairs)


def _pair(part: Any) -> list[Any]:
    return (
        part.split("=")
        if isinstance(part, str)
        else list(part)
        if isinstance(part, (list, tuple))
        else []
    )


def class_weights(value: Any) -> str | tuple[float, ...] | tuple[tuple[str, float], ...]:
    """balanced, NAME=W,NAME=W,... or W,W,..., where weights are numbers from 0 and not all are 0"""
    if isinstance(value, str) and value.strip() == "balanced":
        return "balanced"
    parts = _parts(
        [[key, weight] for key, weight in value.items()]
        if isinstance(value, dict)
        else _plain(value)
    )
    pairs = [
        part.rsplit("=", 1) if isinstance(part, str) and "=" in part else _plain(part)
        for part in parts
    ]
    named = [isinstance(pair, (list, tuple)) and len(pair) == 2 for pair in pairs]
    weights = [
        _weight(pair[-1] if with_name else pair)
        for pair, with_name in zip(pairs, named, strict=True)
    ]
    if not any(weights) or any(named) != all(named):
        raise ValueError
    if not any(named):
        return tuple(weights)
    labels = [text(str(pair[0]).strip()) for pair in pairs]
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
    """epsilon=E,delta=D or noise_multiplier=S,delta=D, optionally with clip=C (E 0.01 to 100, S 0.3
    to 1000, D from 1e-12)
    """
    pairs = (
        list(value.items()) if isinstance(value, dict) else [_pair(part) for part in _parts(value)]
    )
    settings = {str(name).strip().replace("-", "_"): _plain(setting) for name, setting in pairs}
    if len(settings) < len(pairs) or set(settings) - {"clip"} not in (
        {"epsilon", "delta"},
        {"noise_multiplier", "delta"},
    ):
        raise ValueError
    return tuple(
        (name, read(settings[name])) for name, read in _PRIVACY.items() if name in settings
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

"""Rows of the tables of optimizers, models, codecs and strategies, and their requirements.

The parser, --help and the documentation's tables are generated from the rows.
train/options/compatibility.py enforces the requirements.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

Requirements = Mapping[str, Any]
"""Name of an option or mesh axis (dp, tp, pp) -> one allowed value, a tuple, or an `Allowed`."""


class Choice(NamedTuple):
    """One value of an option such as --optimizer, as a row of that option's table.

    Args:
        about: a description in a few words.
        make: the function that builds the object; each table documents the arguments.
        options: the names of the options that configure this choice, each with its default.
        requires: the values that other options must have, as in
            {"dtype": ("f32", "f64"), "device": "cpu", "zero": 0}.
        source: the paper, if there is one.
        sizes: for a model, the options that set its numbers of units, which `hpcai.shrink
            --structured` reduces. For a sequence of layers they are in the order of the hidden
            layers; a list has one number for each layer.
    """

    about: str
    make: Callable[..., Any]
    options: Mapping[str, Any] = {}
    requires: Requirements = {}
    source: str = ""
    sizes: tuple[str, ...] = ()


class Allowed(NamedTuple):
    """The allowed values of an option.

    Args:
        test: returns whether a value is allowed.
        words: describes the allowed values. Without it, the error names the forbidden value
            ("does not work with ...") instead of the allowed ones ("needs ...").
        reason: a reason or advice to append to the error.
    """

    test: Callable[[Any], bool]
    words: str = ""
    reason: str = ""


OFF = Allowed(lambda value: not value)
"""Allows an option only if it is not given, or is 0, false or empty."""

NO_MODEL_PARALLELISM = {"tp": 1, "pp": 1}
"""The requirement that every rank holds the full model: no tensor or pipeline parallelism."""


def allowed(values: Any) -> Allowed:
    """Return any value of a `Requirements` mapping as an `Allowed`.

    >>> allowed(("f32", "f64")).words, allowed("cpu").test("cuda")
    ('f32 or f64', False)
    """
    if isinstance(values, Allowed):
        return values
    listed = values if isinstance(values, tuple) else (values,)
    *others, last = map(str, listed)
    words = f"{', '.join(others)} or {last}" if others else last
    return Allowed(lambda value: value in listed, words)


def other_than(*forbidden: Any) -> Allowed:
    """Allow all values except these."""
    return Allowed(lambda value: value not in forbidden)


def because(values: Any, reason: str) -> Allowed:
    """Allow these values, and append a reason or advice to the error about any other value."""
    return allowed(values)._replace(reason=reason)


def unmet_requirements(requires: Requirements, settings: Mapping[str, Any]) -> list[str]:
    """Return the names of the settings that violate the requirements.

    Names that `settings` lacks are skipped.

    >>> unmet_requirements({"device": "cpu", "zero": 0, "tp": 1}, {"device": "cpu", "zero": 2})
    ['zero']
    """
    return [
        name
        for name, values in requires.items()
        if name in settings and not allowed(values).test(settings[name])
    ]


def choices_with_option(table: Mapping[str, Choice], option: str) -> tuple[str, ...]:
    """Return the names of the rows that an option configures."""
    return tuple(name for name, choice in table.items() if option in choice.options)


def defaults(table: Mapping[str, Choice], option: str) -> str:
    """Describe the default of an option in each row that has the option, for --help.

    >>> rates = {"a": 0.1, "b": 0.1, "c": 1}
    >>> defaults({name: Choice("", int, {"lr": lr}) for name, lr in rates.items()}, "lr")
    'a, b 0.1; c 1'
    """
    by_default: dict[Any, list[str]] = {}
    for name in choices_with_option(table, option):
        by_default.setdefault(table[name].options[option], []).append(name)
    return "; ".join(f"{', '.join(names)} {default:g}" for default, names in by_default.items())


def values(choice: Choice, options: Any) -> dict[str, Any]:
    """Return the values of a row's options: the user's, else the row's defaults.

    Stored options may lack some.
    """
    resolved = {}
    for name, default in choice.options.items():
        value = getattr(options, name, None)
        resolved[name] = default if value is None else value
    return resolved

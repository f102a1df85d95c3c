"""Arrays of programs in other forms than verbs take, as labels of 32 bits, lists, or a gradient with gaps."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable
from typing import Any, TypeVar

import numpy as np

from hpcai.ops.shapes import LETTERS, NAMES, Rule
from hpcai.ops.signature import ARRAYS
from hpcai.ops.signature import _same as same_memory

Verb = TypeVar("Verb", bound=Callable[..., Any])


def call(verb: Callable[..., Any], *given: Any) -> Any:
    """Call the verb for a program: if it refuses arrays that it only reads, convert them and call it again.

    Integers may have any number of bits or be lists, and floats may have another precision than the arrays that the verb writes.
    An array may have gaps, or be the one that is written. Raises: as the verb.
    """
    try:
        return verb(*given)
    except (TypeError, ValueError):
        converted = _converted(verb, given)
        if converted is None:
            raise
    return verb(*converted)


def converting(verb: Verb) -> Verb:
    """Return a function that calls the verb by `call`."""

    @functools.wraps(verb)
    def called(*given: Any) -> Any:
        return call(verb, *given)

    return called  # type: ignore[return-value]


def _converted(verb: Any, given: tuple[Any, ...]) -> list[Any] | None:
    """Return the arguments, converted as far as that loses no more than precision; None if there is nothing to convert."""
    names = list(inspect.signature(verb).parameters)
    arguments, rules = list(given), {names.index(rule.name): rule for rule in verb.rules if rule.name in names[: len(given)]}
    written = [x for at, x in enumerate(given) if at in rules and rules[at].written and type(x) in ARRAYS]
    letters = {rule.dtype: given[at].dtype for at, rule in rules.items() if rule.written and type(given[at]) in ARRAYS}
    for at, rule in rules.items():
        if not rule.written:
            arguments[at] = _fitted(given[at], rule, letters, written)
    return None if all(a is b for a, b in zip(arguments, given, strict=True)) else arguments


def _fitted(x: Any, rule: Rule, letters: dict[str, np.dtype], written: list[np.ndarray]) -> Any:
    """Return `x` as an array that the rule takes; `x` itself if it fits, or if it is of another kind."""
    wanted = [letters[rule.dtype]] if rule.dtype in letters else _dtypes(rule)
    if isinstance(x, (list, tuple)) and wanted[-1].kind == "i":
        with contextlib.suppress(ValueError):  # lists of different lengths
            x = np.asarray(x)
    if type(x) not in ARRAYS:
        return x
    there = x
    if there.dtype not in wanted:
        wider = [dtype for dtype in wanted if there.dtype.kind in {"i": "iu", "f": "iuf"}.get(dtype.kind, "")]
        if not wider or not there.dtype.isnative:
            return x
        there = there.astype(wider[-1])
    there = np.require(there, requirements=["C", "A"])
    return there.copy() if any(same_memory(there, one) for one in written) else there


def _dtypes(rule: Rule) -> list[np.dtype]:
    return [NAMES[name] for name in LETTERS.get(rule.dtype, rule.dtype).split("|")]

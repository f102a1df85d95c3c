"""Checks dtypes and shapes against an operation's declaration; signature.py has the notation."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.xp import DTYPES

NAMES: dict[str, np.dtype] = DTYPES | {
    "i8": np.dtype(np.int8),
    "u8": np.dtype(np.uint8),
    "u16": np.dtype(np.uint16),
    "u32": np.dtype(np.uint32),
    "bool": np.dtype(np.bool_),
}
LETTERS = {
    "T": "f32|f64",
    "S": "f32|f64",
    "R": "f32|f64",
    "L": "u8|u16",
    "A": "|".join(DTYPES),
    "B": "|".join(DTYPES),
}
"""The dtypes for which a capital letter in a declaration stands.

T is the dtype of arithmetic, and S that of storage. They are equal, except that on a GPU S may be
f16 or bf16 while T is f32. R is a result that is either S or T.
"""

STORAGE_LETTERS = ("S", "R")
HALVES = (DTYPES["f16"], DTYPES["bf16"])


class Rule(NamedTuple):
    """The requirement on one array.

    position: among the arguments. dims: None for any shape. limit: an expression; all values are
    below it.
    """

    name: str
    position: int
    dtype: str
    dims: tuple[str, ...] | None
    limit: str | None
    written: bool
    strided: bool
    optional: bool


def parse_rule(
    name: str, position: int, spec: str, written: bool, strided: bool, optional: bool
) -> Rule:
    """Return the rule for one array from the text `spec` of its declaration."""
    dtype, *dims = spec.split()
    limit = None
    if dims[-1].startswith("<"):
        limit = dims.pop().removeprefix("<")
    shape = None if dims == ["*"] else tuple(dims)
    return Rule(name, position, dtype, shape, limit, written, strided, optional)


def shape_checker(
    title: str, scope: dict[str, Any], rules: list[Rule], where: dict[str, str], scalars: list[str]
) -> tuple[Callable[..., tuple[int, ...]], list[str]]:
    """Build the function that checks the dtypes and shapes of a call.

    Args:
        title: the operation's name, for error messages.
        scope: the global names that the declaration's expressions may use.
        rules: one for each array.
        where: the declaration's conditions, each with the text of its error message.
        scalars: the names of the operation's scalars.
    Returns:
        The function, and the names of the scalars that it needs. It takes the dtype and shape of
        each array and then these scalars, and returns the upper limits of the index arrays.
    """
    dims = [dim for rule in rules for dim in rule.dims or ()]
    limits = [rule.limit for rule in rules if rule.limit]
    names_in = {
        text: set(compile(text, title, "eval").co_names) for text in (*where, *dims, *limits)
    }
    shape_scalars = [name for name in scalars if any(name in used for used in names_in.values())]
    bound_by_arrays = {dim for dim in dims if dim.isidentifier()} | LETTERS.keys()
    scalar_conditions = [text for text in where if not names_in[text] & bound_by_arrays]
    array_conditions = [text for text in where if text not in scalar_conditions]

    def check_conditions(conditions: list[str], bound: dict[str, Any]) -> None:
        """Evaluate conditions with the names in `bound`; raise for the first that is false.

        The error is a TypeError if the condition concerns a dtype, else a ValueError.
        """
        for text in conditions:
            names = names_in[text]
            if (names & bound_by_arrays) - bound.keys():  # it concerns an array that is None
                continue
            if not eval(text, scope, bound):
                values = [
                    f"{name}={describe_argument(bound[name])}"
                    for name in sorted(names & bound.keys())
                ]
                error_type = TypeError if names & LETTERS.keys() else ValueError
                raise error_type(f"{title}: expected {where[text]}, got {', '.join(values)}")

    def check(*key: Any) -> tuple[int, ...]:
        """Check one call, and return the upper limit of each index array.

        `key` is the dtype and shape of each array in turn, None for an absent one, and then the
        scalars on which shapes depend. Raises: TypeError, ValueError.
        """
        first_scalar = 2 * len(rules)
        dtypes = key[0:first_scalar:2]
        shapes = key[1:first_scalar:2]
        bound: dict[str, Any] = dict(zip(shape_scalars, key[first_scalar:], strict=True))
        check_conditions(scalar_conditions, bound)
        arrays = [
            (rule, dtype, shape)
            for rule, dtype, shape in zip(rules, dtypes, shapes, strict=True)
            if dtype is not None
        ]
        for rule, dtype, _ in arrays:
            _bind_dtype(title, rule, dtype, bound)
        for names_only in (True, False):  # expressions need the names of all arrays
            for rule, _, shape in arrays:
                _bind_shape(title, rule, shape, bound, scope, names_only)
        check_conditions(array_conditions, bound)
        return tuple(eval(limit, scope, bound) for limit in limits)

    return check, shape_scalars


def accepted_dtypes(rule: Rule, bound: dict[str, Any]) -> list[np.dtype]:
    """Return the dtypes that an array may have.

    bound: the dtypes that other arrays have given to capital letters.
    """
    if rule.dtype in bound:
        return [bound[rule.dtype]]
    if rule.dtype in ("T", *STORAGE_LETTERS):
        for letter in ("T", *STORAGE_LETTERS):
            if letter in bound:
                return [bound[letter]]
    return [NAMES[name] for name in LETTERS.get(rule.dtype, rule.dtype).split("|")]


def require_host_dtype(title: str, rule: Rule, dtype: np.dtype) -> None:
    """Raise TypeError for a host array whose dtype the rule accepts only on a GPU."""
    if rule.dtype in STORAGE_LETTERS and dtype in HALVES:
        raise TypeError(
            f"{title}: expected {rule.name} of float32 or float64, got {dtype}, which only GPUs "
            "take"
        )


def _bind_dtype(title: str, rule: Rule, dtype: np.dtype, bound: dict[str, Any]) -> None:
    """Check an array's dtype, and record in `bound` what it means for the capital letters."""
    if rule.dtype in STORAGE_LETTERS and dtype in HALVES:
        implied = {"T": DTYPES["f32"], "S": dtype, rule.dtype: dtype}
        if all(bound.get(letter, value) == value for letter, value in implied.items()):
            bound.update(implied)
            return
    choices = accepted_dtypes(rule, bound)
    if dtype not in choices:
        raise TypeError(
            f"{title}: expected {rule.name} of {' or '.join(map(str, choices))}, got {dtype}"
        )
    if rule.dtype in LETTERS:
        bound[rule.dtype] = dtype
    if rule.dtype in STORAGE_LETTERS:
        bound["T"] = dtype


def _bind_shape(
    title: str,
    rule: Rule,
    shape: tuple[int, ...],
    bound: dict[str, Any],
    scope: dict[str, Any],
    names_only: bool,
) -> None:
    """Compare a shape with the sizes bound so far.

    With `names_only`, bind and compare the dims that are names; else compare the expressions.
    """
    if rule.dims is None:
        if not shape or bound.setdefault("*", shape) != shape:
            raise ValueError(
                f"{title}: expected {rule.name} of shape {bound.get('*', '(n,)')}, got {shape}"
            )
        return
    has_right_ndim = len(shape) == len(rule.dims)
    matches = has_right_ndim
    for dim, size in zip(rule.dims, shape, strict=False):
        if names_only and dim.isidentifier():
            matches &= bound.setdefault(dim, size) == size
        elif not names_only and not dim.isidentifier():
            matches &= eval(dim, scope, bound) == size
    if matches:
        return
    expected = []
    for dim in rule.dims:
        if not names_only and not dim.isidentifier():
            expected.append(str(eval(dim, scope, bound)))
        elif has_right_ndim and dim in bound:
            expected.append(f"{dim}={bound[dim]}")
        else:
            expected.append(dim)
    raise ValueError(f"{title}: expected {rule.name} of shape ({', '.join(expected)}), got {shape}")


def describe_argument(x: Any) -> str:
    """Describe an argument in a few words."""
    if isinstance(x, np.ndarray):
        return f"{type(x).__name__} of {x.dtype}{list(x.shape)}"
    if x is None or isinstance(x, (int, float, str, np.generic, np.dtype)):
        return repr(x)
    return type(x).__name__

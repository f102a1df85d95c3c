"""Checks that the dtypes and shapes of a call match the operation's declaration; signature.py
explains the notation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.xp import DTYPES

NAMES = DTYPES | {
    name: np.dtype(kind)
    for name, kind in {"i8": "i1", "u8": "u1", "u16": "u2", "u32": "u4", "bool": "?"}.items()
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

    dims: None for any shape. limit: an expression; all values are below it.
    """

    name: str
    dtype: str
    dims: tuple[str, ...] | None
    limit: str | None
    written: bool
    strided: bool
    optional: bool


def parse_rule(name: str, spec: str, written: bool, strided: bool, optional: bool) -> Rule:
    """Return the rule for one array from the text `spec` of its declaration."""
    dtype, *dims = spec.split()
    limit = dims.pop()[1:] if dims[-1].startswith("<") else None
    return Rule(
        name, dtype, None if dims == ["*"] else tuple(dims), limit, written, strided, optional
    )


def shape_checker(
    title: str, scope: dict[str, Any], rules: list[Rule], where: dict[str, str], scalars: list[str]
) -> tuple[Callable[..., tuple[int, ...]], list[str]]:
    """Return a function that checks dtypes and shapes and returns the limits of index arrays, and
    the names of the scalars that the function needs.
    """
    sizes = {dim for rule in rules for dim in rule.dims or () if dim.isidentifier()}
    expressions = [
        *where,
        *(dim for rule in rules for dim in rule.dims or ()),
        *(rule.limit for rule in rules if rule.limit),
    ]
    names_in = {text: set(compile(text, title, "eval").co_names) for text in expressions}
    shaping = [name for name in scalars if any(name in used for used in names_in.values())]
    early = [text for text in where if not names_in[text] & (sizes | LETTERS.keys())]

    def check(*key: Any) -> tuple[int, ...]:
        count = 2 * len(rules)
        bound: dict[str, Any] = dict(zip(shaping, key[count:], strict=True))

        def check_conditions(texts: Any) -> None:
            for text in texts:
                # names of arrays that are None
                unbound = names_in[text] & (sizes | LETTERS.keys()) - bound.keys()
                if not unbound and not eval(text, scope, bound):
                    got = ", ".join(
                        f"{name}={described(bound[name])}"
                        for name in sorted(names_in[text] & bound.keys())
                    )
                    raise (TypeError if names_in[text] & LETTERS.keys() else ValueError)(
                        f"{title}: expected {where[text]}, got {got}"
                    )

        check_conditions(early)
        arrays = [
            array
            for array in zip(rules, key[:count:2], key[1:count:2], strict=True)
            if array[1] is not None
        ]
        for rule, dtype, _ in arrays:
            _bind_dtype(title, rule, dtype, bound)
        for plain in (True, False):
            for rule, _, shape in arrays:
                _bind_shape(title, rule, shape, bound, scope, plain)
        check_conditions(text for text in where if text not in early)
        return tuple(eval(rule.limit, scope, bound) for rule in rules if rule.limit)

    return check, shaping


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
    """Raise TypeError for an array in the host's memory whose dtype the rule accepts only on a GPU."""
    if rule.dtype in STORAGE_LETTERS and dtype in HALVES:
        raise TypeError(
            f"{title}: expected {rule.name} of float32 or float64, got {dtype}, which only GPUs "
            "take"
        )


def _bind_dtype(title: str, rule: Rule, dtype: np.dtype, bound: dict[str, Any]) -> None:
    f32 = DTYPES["f32"]
    is_half = rule.dtype in STORAGE_LETTERS and dtype in HALVES
    if (
        is_half
        and bound.get("T", f32) == f32
        and bound.get("S", dtype) == dtype == bound.get(rule.dtype, dtype)
    ):
        bound.update({"T": f32, "S": dtype, rule.dtype: dtype})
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
    plain: bool,
) -> None:
    """Compare a shape with the sizes bound so far.

    plain: bind and compare names; otherwise compare expressions of names.
    """
    if rule.dims is None:
        if not shape or bound.setdefault("*", shape) != shape:
            raise ValueError(
                f"{title}: expected {rule.name} of shape {bound.get('*', '(n,)')}, got {shape}"
            )
        return
    matches = len(shape) == len(rule.dims)
    for dim, size in zip(rule.dims, shape, strict=False):
        if dim.isidentifier() == plain:
            matches &= (bound.setdefault(dim, size) if plain else eval(dim, scope, bound)) == size
    if not matches:
        known = (
            {dim: bound[dim] for dim in rule.dims if dim in bound}
            if len(shape) == len(rule.dims)
            else {}
        )
        sizes = [
            str(eval(dim, scope, bound))
            if not (plain or dim.isidentifier())
            else f"{dim}={known[dim]}"
            if dim in known
            else dim
            for dim in rule.dims
        ]
        raise ValueError(
            f"{title}: expected {rule.name} of shape ({', '.join(sizes)}), got {shape}"
        )


def described(x: Any) -> str:
    """Describe an argument in a few words."""
    if isinstance(x, np.ndarray):
        return f"{type(x).__name__} of {x.dtype}{list(x.shape)}"
    return (
        repr(x)
        if isinstance(x, (int, float, str, np.generic, np.dtype, type(None)))
        else type(x).__name__
    )

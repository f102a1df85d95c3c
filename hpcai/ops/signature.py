"""Checks of arguments: the declared arrays and scalars of operations, and the ranges of
hyper-parameters.

A call is checked once, against the operation's declaration, and kernels trust their arguments:

    @takes(out="T b k", rows="u8|f32|f64 n k", index="i64 b <n", writes="out")
    def gather_into(out, rows, index, scale: float, shift: float): ...

An array is declared by its dtypes and dims. A dim is a name, which means the same size wherever it
occurs, or an expression of names and scalars; `*` is any shape, the same for all arrays declared
so. A capital letter is one of several dtypes (see shapes.py), the same wherever it occurs; S may
have 16 bits on a GPU. `<n`: every value is at least 0 and below n. Arrays must be aligned and
contiguous. An output must be writable and must not overlap other arrays. Annotations declare
scalars and arguments that may be None.

All arrays of a call may be on one GPU instead. They get the same checks, except for the values of
indices, since reading these would wait for the device. gpu/dispatch.py then chooses the function
that runs the call.

`call_converting` accepts a user's arrays in other forms too: int32 labels, lists, a strided
gradient. The `require_*` functions check hyper-parameters, since training with a value out of range
would run, but badly.

Cost: each combination of dtypes and shapes is examined once. A native check
    (kernels/cpu/signature.cpp) accepts a call like an earlier accepted one in 1 us, or leaves the
    decision to the check in Python. Without kernels a check takes 10 us. gpu/cached_checks.py does
    the same for GPU arrays.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterable, Mapping
from itertools import combinations
from math import inf
from typing import Any, NamedTuple, NoReturn, TypeAlias, TypeVar

import numpy as np

from hpcai.core.xp import Array, namespace
from hpcai.ops import shapes
from hpcai.ops.gpu import cached_checks, device
from hpcai.ops.shapes import Rule, described

try:
    from hpcai._native import CheckedOperation as _CheckedOperation
except ImportError:  # not built
    _CheckedOperation = None
CheckedOperation: Any = _CheckedOperation

Operation = TypeVar("Operation", bound=Callable[..., Any])
U32: TypeAlias = int
U64: TypeAlias = int
"""Annotations of integers below 2**32 and 2**64."""

ARRAY_TYPES = {np.ndarray, np.memmap}
"""The accepted types. Other subclasses may give their values another meaning, as masked arrays do.
"""

MAX_CACHED_SHAPES = 1024
"""Combinations of dtypes and shapes that the check of one operation caches."""

INTEGER_TYPES = {int, *(np.dtype(kind).type for kind in "bhilqBHILQ")}
SCALARS: dict[str, tuple[str, set[type], str, int | None]] = {
    "int": ("i", INTEGER_TYPES, "an integer", None),
    "U32": ("u", INTEGER_TYPES, "an integer from 0 to below 2**32", 2**32),
    "U64": ("U", INTEGER_TYPES, "an integer from 0 to below 2**64", 2**64),
    "float": ("f", INTEGER_TYPES | {float, np.float16, np.float32, np.float64}, "a number", None),
    "bool": ("b", {bool, np.bool_}, "True or False", None),
    "str": ("s", {str}, "a name", None),
}
"""Annotation -> the native check's letter for it, the accepted types, its description in messages,
the exclusive upper limit.
"""


class ArrayRule(NamedTuple):
    """The native check's rule for one array; `position` counts the arguments."""

    position: int
    written: bool
    strided: bool
    optional: bool
    limited: bool


class ScalarRule(NamedTuple):
    """The native check's rule for one scalar. shaping: shapes depend on the scalar."""

    position: int
    letter: str
    optional: bool
    shaping: bool


class _Scalar(NamedTuple):
    """The requirement on one scalar."""

    name: str
    letter: str
    kinds: set[type]
    description: str
    limit: int | None
    optional: bool


def takes(
    *,
    writes: str = "",
    same: str = "",
    strided: str = "",
    where: Mapping[str, str] | None = None,
    **arrays: str,
) -> Callable[[Operation], Operation]:
    """Declare an operation's arguments.

    A call with other arguments raises TypeError (type or dtype) or ValueError (shape, memory or
    values).

    writes: names of the outputs. strided: names of arrays that need not be contiguous. same: names
    of arrays that may be the same array, although it is written. where: conditions on dims, dtype
    letters and scalars, each with the text that follows "expected" in its error message.
    """

    def decorate(operation: Operation) -> Operation:
        signature = inspect.signature(operation)
        rules = [
            shapes.parse_rule(
                name,
                spec,
                name in writes.split(),
                name in strided.split(),
                "None" in str(signature.parameters[name].annotation),
            )
            for name, spec in arrays.items()
        ]
        return _with_checks(operation, signature, rules, set(same.split()), dict(where or {}))

    return decorate


def _with_checks(
    operation: Any,
    signature: inspect.Signature,
    rules: list[Rule],
    same: set[str],
    where: dict[str, str],
) -> Any:
    """Return the operation wrapped in its checks.

    The wrapper has `.rules`, and two attributes for callers that have checked already: `.unchecked`
    is the operation itself, for numpy arrays, and `.trusted` takes arrays of any library.
    """
    names = list(signature.parameters)
    scalars = _scalars(signature)
    check, shaping = _make_check(operation, names, rules, scalars, same, where)

    def bind(*args: Any, **named: Any) -> tuple[Any, ...]:
        bound = signature.bind(*args, **named)
        bound.apply_defaults()
        return tuple(bound.arguments.values())

    def enter(*args: Any, **named: Any) -> Any:
        args = args if len(args) == len(names) and not named else bind(*args, **named)
        implementation = check(args)
        return implementation(*args) if callable(implementation) else operation(*args)

    if CheckedOperation is not None:
        array_rules = [
            ArrayRule(
                names.index(rule.name),
                rule.written,
                rule.strided,
                rule.optional,
                rule.limit is not None,
            )
            for rule in rules
        ]
        scalar_rules = [
            ScalarRule(
                names.index(scalar.name), scalar.letter, scalar.optional, scalar.name in shaping
            )
            for scalar in scalars
        ]
        enter = CheckedOperation(
            operation,
            check,
            bind,
            operation.__defaults__ or (),
            len(names),
            array_rules,
            scalar_rules,
            _disjoint_pairs(names, rules),
        )
    checked: Any = functools.wraps(operation)(enter)
    checked.unchecked = operation
    checked.rules = rules
    checked.trusted = _trusted(operation, [(names.index(rule.name), rule.name) for rule in rules])
    return checked


def _trusted(operation: Any, positions: list[tuple[int, str]]) -> Callable[..., Any]:
    first = positions[0][0]
    by_types: dict[tuple[Any, ...], Callable[..., Any]] = {}

    def trusted(*args: Any) -> Any:
        if type(args[first]) is np.ndarray:
            return operation(*args)
        kinds = (*map(type, args), getattr(args[first], "dtype", None))
        if (run := by_types.get(kinds)) is None:
            on_device = device.implementation_for(
                operation, [name for _, name in positions], [args[at] for at, _ in positions]
            )
            run = by_types[kinds] = on_device or operation
        return run(*args)

    return trusted


def _make_check(
    operation: Any,
    names: list[str],
    rules: list[Rule],
    scalars: list[_Scalar],
    same: set[str],
    where: dict[str, str],
) -> tuple[Callable[[tuple[Any, ...]], Any], list[str]]:
    """Return a function that checks all arguments of a call in order, and the names of the scalars
    on which shapes depend.

    The function returns the upper limits of index arrays; for GPU arrays, it returns the function
    that runs the call on the GPU.
    """
    title = operation.__name__
    check_shapes, shaping = shapes.shape_checker(
        title, operation.__globals__, rules, where, [scalar.name for scalar in scalars]
    )
    positions = [(names.index(rule.name), rule) for rule in rules]
    scalar_positions = [(names.index(scalar.name), scalar) for scalar in scalars]
    shaping_positions = [names.index(name) for name in shaping]
    disjoint = [(a, b, {names[a], names[b]} <= same) for a, b in _disjoint_pairs(names, rules)]
    cache: dict[tuple[Any, ...], tuple[int, ...]] = {}

    def check(args: tuple[Any, ...]) -> Any:
        key: list[Any] = []
        for at, rule in positions:
            key += _check_array(title, rule, args[at])
        for at, scalar in scalar_positions:
            _check_scalar(title, scalar, args[at])
        key += [args[at] for at in shaping_positions]
        limits = cache.get(cache_key := tuple(key))
        if limits is None:
            if len(cache) >= MAX_CACHED_SHAPES:
                cache.clear()
            limits = cache[cache_key] = check_shapes(*key)
        for a, b, may_be_same in disjoint:
            _require_disjoint(title, names[a], args[a], names[b], args[b], may_be_same)
        on_device = device.implementation_for(
            operation, [rule.name for rule in rules], [args[at] for at, _ in positions]
        )
        if on_device is not None:
            return on_device
        limited = [
            (rule.name, args[at])
            for at, rule in positions
            if rule.limit is not None and args[at] is not None
        ]
        for (name, x), limit in zip(limited, limits, strict=True):
            require_indices(title, name, x, limit)
        return limits

    ranged = [(at, scalar.limit) for at, scalar in scalar_positions if scalar.limit is not None]
    array_positions = [at for at, _ in positions]
    return cached_checks.cached(
        check, cached_checks.Positions(array_positions, shaping_positions, ranged, disjoint)
    ), shaping


def _disjoint_pairs(names: list[str], rules: list[Rule]) -> list[tuple[int, int]]:
    """Return the positions of each pair of arrays that must not share memory."""
    return [
        (names.index(a.name), names.index(b.name))
        for a, b in combinations(rules, 2)
        if a.written or b.written
    ]


def _check_array(title: str, rule: Rule, x: Any) -> tuple[Any, Any]:
    """Check an array's type and memory, and return its dtype and shape; (None, None) for None."""
    if x is None and rule.optional:
        return None, None
    if type(x) not in ARRAY_TYPES:
        return device.check_array(title, rule, x)
    flags = x.flags
    if not (
        flags.carray if rule.written else flags.aligned and (rule.strided or flags.c_contiguous)
    ):
        _raise_layout_error(title, rule.name, rule.written, x)
    shapes.require_host_dtype(title, rule, x.dtype)
    return x.dtype, x.shape


def _scalars(signature: inspect.Signature) -> list[_Scalar]:
    """Return the requirements on the annotated scalars; a scalar annotated with `| None` may be
    None.
    """
    scalars = []
    for name, parameter in signature.parameters.items():
        kind, _, or_none = str(parameter.annotation).partition(" | ")
        if kind in SCALARS:
            scalars.append(_Scalar(name, *SCALARS[kind], bool(or_none)))
    return scalars


def is_array(x: Any) -> bool:
    """Return whether `x` is a numpy or GPU array that operations accept."""
    return type(x) in ARRAY_TYPES or namespace(x) is not np


def require_indices(title: str, name: str, x: Array, limit: int) -> None:
    """Raise ValueError unless every element of x (integers) is at least 0 and below `limit`.

    Not checked on a device.
    """
    if not x.size or namespace(x) is not np:
        return
    if np.maximum.reduce(x.view(f"u{x.itemsize}"), axis=None) >= limit:
        # a negative number is large as unsigned
        bad = x[(x < 0) | (x >= limit)][0]
        raise ValueError(f"{title}: expected every {name} from 0 to below {limit}, got {bad}")


def _same_memory(x: Array, y: Array) -> bool:
    return x.shape == y.shape and x.dtype == y.dtype and device.address(x) == device.address(y)


def _require_disjoint(
    title: str, name: str, x: Array | None, other: str, y: Array | None, may_be_same: bool
) -> None:
    if (
        x is not None
        and y is not None
        and device.overlap(x, y)
        and not (may_be_same and _same_memory(x, y))
    ):
        raise ValueError(
            f"{title}: expected {name} and {other} not to overlap, got arrays that share memory"
        )


def _raise_layout_error(title: str, name: str, written: bool, x: Array) -> NoReturn:
    flags = x.flags
    fault = (
        "not contiguous"
        if not flags.c_contiguous
        else "not aligned"
        if not flags.aligned
        else "read-only"
    )
    raise ValueError(
        f"{title}: expected {name} to be contiguous and "
        f"aligned{', in writable memory' * written}, got {described(x)}, which is {fault}; pass a "
        "copy"
    )


def _check_scalar(title: str, scalar: _Scalar, value: Any) -> None:
    if (value is None and scalar.optional) or (
        type(value) in scalar.kinds and (scalar.limit is None or 0 <= value < scalar.limit)
    ):
        return
    is_number = isinstance(value, (int, float, np.number)) and not isinstance(value, bool)
    raise (ValueError if is_number else TypeError)(
        f"{title}: expected {scalar.name} as {scalar.description}, got {described(value)}"
    )


# Conversion of a user's arrays.


def call_converting(operation: Callable[..., Any], *args: Any) -> Any:
    """Call an operation with a user's arrays.

    If it rejects arrays that it only reads, convert them and call it again.

    Integers may have any width or be lists, and floats may have another precision than the arrays
    that the operation writes. An input may be strided, or be the output too.
    Raises: as the operation.
    """
    try:
        return operation(*args)
    except (TypeError, ValueError):
        converted = _convert_inputs(operation, args)
        if converted is None:
            raise
    return operation(*converted)


def converting(operation: Operation) -> Operation:
    """Return a function that calls the operation through `call_converting`."""

    @functools.wraps(operation)
    def wrapper(*args: Any) -> Any:
        return call_converting(operation, *args)

    return wrapper  # type: ignore[return-value]


def _convert_inputs(operation: Any, args: tuple[Any, ...]) -> list[Any] | None:
    """Return the arguments, converted where that loses only precision; None if there is nothing to
    convert.
    """
    names = list(inspect.signature(operation).parameters)
    rules = {
        names.index(rule.name): rule for rule in operation.rules if rule.name in names[: len(args)]
    }
    outputs = {
        at: args[at] for at, rule in rules.items() if rule.written and type(args[at]) in ARRAY_TYPES
    }
    letters = {rules[at].dtype: x.dtype for at, x in outputs.items()}
    converted = list(args)
    for at, rule in rules.items():
        if not rule.written:
            converted[at] = _convert(args[at], rule, letters, outputs.values())
    return None if all(a is b for a, b in zip(converted, args, strict=True)) else converted


def _convert(x: Any, rule: Rule, letters: dict[str, np.dtype], outputs: Iterable[Array]) -> Any:
    """Return `x` as an array that the rule accepts; `x` itself if it fits already or cannot be
    converted.
    """
    accepted = shapes.accepted_dtypes(rule, letters)
    if isinstance(x, (list, tuple)) and accepted[-1].kind == "i":
        with contextlib.suppress(ValueError):  # lists of different lengths
            x = np.asarray(x)
    if type(x) not in ARRAY_TYPES:
        return x
    if x.dtype not in accepted:
        wider = [
            dtype
            for dtype in accepted
            if x.dtype.kind in {"i": "iu", "f": "iuf"}.get(dtype.kind, "")
        ]
        if not wider or not x.dtype.isnative:
            return x
        x = x.astype(wider[-1])
    x = np.require(x, requirements=["C", "A"])
    return x.copy() if any(_same_memory(x, output) for output in outputs) else x


# Ranges of hyper-parameters. A message names `maker`, the function that got the value.

Maker = Callable[..., Any]


def require_below_one(maker: Maker, **values: float) -> None:
    """Raise ValueError unless all values are from 0 to below 1."""
    _require(maker, values, lambda value: 0 <= value < 1, "from 0 to below 1")


def require_not_negative(maker: Maker, **values: float) -> None:
    """Raise ValueError unless all values are finite and at least 0."""
    _require(maker, values, lambda value: 0 <= value < inf, "finite and not negative")


def require_limit(maker: Maker, **values: float) -> None:
    """Raise ValueError unless all values are at least 0; infinity is allowed."""
    _require(maker, values, lambda value: value >= 0, "at least 0")


def require_positive(maker: Maker, **values: float) -> None:
    """Raise ValueError unless all values are finite and above 0."""
    _require(maker, values, lambda value: 0 < value < inf, "finite and above 0")


def require_counts(maker: Maker, least: int, **values: int) -> None:
    """Raise ValueError unless all values are integers of at least `least`."""
    _require(
        maker,
        values,
        lambda value: value >= least and value == int(value),
        f"an integer of at least {least}",
    )


def require_fraction(maker: Maker, **values: float) -> None:
    """Raise ValueError unless all values are above 0 and up to 1."""
    _require(maker, values, lambda value: 0 < value <= 1, "above 0 and up to 1")


def _require(
    maker: Maker, values: dict[str, Any], in_range: Callable[[Any], bool], expected: str
) -> None:
    for name, value in values.items():
        try:
            # NaN is in no range
            valid = not isinstance(value, (bool, np.bool_)) and bool(in_range(value))
        except (TypeError, ValueError, OverflowError):  # text, an array or an infinite count
            valid = False
        if not valid:
            raise ValueError(
                f"{maker.__name__}: expected {name} to be {expected}, got {_one_line_repr(value)}"
            )


def _one_line_repr(value: Any) -> str:
    """Return a value as text on one line, of at most 60 characters."""
    text = " ".join(repr(value).split())
    return text if len(text) <= 60 else f"{text[:57]}..."

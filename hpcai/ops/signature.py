"""Argument checks: the declared arrays and scalars of operations, and hyperparameter ranges.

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
    (kernels/cpu/python/signature.cpp) accepts a call like an earlier accepted one in 1 us, or
    leaves the decision to the check in Python. Without kernels a check takes 10 us.
    gpu/cached_checks.py does the same for GPU arrays.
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

from hpcai.common.xp import Array, namespace
from hpcai.ops import shapes
from hpcai.ops.gpu import cached_checks, device, memory
from hpcai.ops.shapes import Rule, describe_argument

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
"""The accepted types. Other subclasses, such as masked arrays, may reinterpret their values."""

MAX_CACHED_SHAPES = 1024
"""Combinations of dtypes and shapes that the check of one operation caches."""


class ScalarType(NamedTuple):
    """What the annotation of a scalar argument accepts."""

    letter: str  # its code in the native check
    types: set[type]
    description: str  # for error messages
    limit: int | None = None  # values are from 0 to below this


INTEGER_TYPES = {int, *(np.dtype(kind).type for kind in "bhilqBHILQ")}
SCALARS = {
    "int": ScalarType("i", INTEGER_TYPES, "an integer"),
    "U32": ScalarType("u", INTEGER_TYPES, "an integer from 0 to below 2**32", limit=2**32),
    "U64": ScalarType("U", INTEGER_TYPES, "an integer from 0 to below 2**64", limit=2**64),
    "float": ScalarType(
        "f", INTEGER_TYPES | {float, np.float16, np.float32, np.float64}, "a number"
    ),
    "bool": ScalarType("b", {bool, np.bool_}, "True or False"),
    "str": ScalarType("s", {str}, "a name"),
}
"""The annotations that declare a scalar."""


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
    position: int
    kind: ScalarType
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

    Args:
        writes: names of the outputs.
        same: names of arrays that may be the same array, although it is written.
        strided: names of arrays that need not be contiguous.
        where: conditions on dims, dtype letters and scalars, each with the text that follows
            "expected" in its error message.
        arrays: the dtypes and dims of each array, in the notation of this module's docstring.
    """

    def decorate(operation: Operation) -> Operation:
        """Return the operation with checks; an array annotated with None is optional."""
        signature = inspect.signature(operation)
        names = list(signature.parameters)
        rules = [
            shapes.parse_rule(
                name,
                names.index(name),
                spec,
                written=name in writes.split(),
                strided=name in strided.split(),
                optional="None" in str(signature.parameters[name].annotation),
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
    title = operation.__name__
    names = list(signature.parameters)
    scalars = _scalars(signature)
    check_shapes, shaping = shapes.shape_checker(
        title, operation.__globals__, rules, where, [scalar.name for scalar in scalars]
    )
    check_shapes = functools.lru_cache(MAX_CACHED_SHAPES)(check_shapes)
    positions = cached_checks.Positions(
        arrays=[rule.position for rule in rules],
        shaping=[names.index(name) for name in shaping],
        ranged=[(scalar.position, scalar.kind.limit) for scalar in scalars if scalar.kind.limit],
        disjoint=[
            (a.position, b.position, {a.name, b.name} <= same)
            for a, b in combinations(rules, 2)
            if a.written or b.written
        ],
    )

    def check_in_full(args: tuple[Any, ...]) -> Any:
        """Check one call's arguments. Raises: TypeError, ValueError.

        Returns: for GPU arrays, the function that runs the call; else the limits of index arrays.
        """
        key: list[Any] = []
        for rule in rules:
            key += _check_array(title, rule, args[rule.position])
        for scalar in scalars:
            _check_scalar(title, scalar, args[scalar.position])
        limits = check_shapes(*key, *[args[position] for position in positions.shaping])
        for a, b, may_be_same in positions.disjoint:
            _require_disjoint(title, names[a], args[a], names[b], args[b], may_be_same)
        gpu_implementation = device.implementation_for(operation, rules, args)
        if gpu_implementation is not None:
            return gpu_implementation
        index_rules = [rule for rule in rules if rule.limit and args[rule.position] is not None]
        for rule, limit in zip(index_rules, limits, strict=True):
            require_indices(title, rule.name, args[rule.position], limit)
        return limits

    check = cached_checks.cached(check_in_full, positions)

    def bind(*args: Any, **named: Any) -> tuple[Any, ...]:
        bound = signature.bind(*args, **named)
        bound.apply_defaults()
        return tuple(bound.arguments.values())

    def enter(*args: Any, **named: Any) -> Any:
        """Check the arguments, and run the operation on their device."""
        if named or len(args) != len(names):
            args = bind(*args, **named)
        gpu_implementation = check(args)
        if callable(gpu_implementation):
            return gpu_implementation(*args)
        return operation(*args)

    if CheckedOperation is not None:
        array_rules = [
            ArrayRule(rule.position, rule.written, rule.strided, rule.optional, bool(rule.limit))
            for rule in rules
        ]
        scalar_rules = [
            ScalarRule(position, kind.letter, optional, shaping=name in shaping)
            for name, position, kind, optional in scalars
        ]
        enter = CheckedOperation(
            operation,
            check,
            bind,
            operation.__defaults__ or (),
            len(names),
            array_rules,
            scalar_rules,
            [(a, b) for a, b, _ in positions.disjoint],
        )
    checked: Any = functools.wraps(operation)(enter)
    checked.unchecked = operation
    checked.rules = rules
    checked.trusted = _trusted(operation, rules)
    return checked


def _trusted(operation: Any, rules: list[Rule]) -> Callable[..., Any]:
    """Return a function that dispatches the operation to the arrays' device, without checks."""
    first_array_position = rules[0].position
    implementations: dict[tuple[Any, ...], Callable[..., Any]] = {}

    def trusted(*args: Any) -> Any:
        """Run the operation; for GPU arrays, the implementation cached for their types."""
        if type(args[first_array_position]) is np.ndarray:
            return operation(*args)
        key = (*map(type, args), getattr(args[first_array_position], "dtype", None))
        run = implementations.get(key)
        if run is None:
            run = device.implementation_for(operation, rules, args) or operation
            implementations[key] = run
        return run(*args)

    return trusted


def _check_array(title: str, rule: Rule, x: Any) -> tuple[Any, Any]:
    """Check an array's type and memory, and return its dtype and shape; (None, None) for None."""
    if x is None and rule.optional:
        return None, None
    if type(x) not in ARRAY_TYPES:
        return device.check_array(title, rule, x)
    flags = x.flags
    if rule.written:
        is_valid = flags.carray  # contiguous, aligned and writable
    else:
        is_valid = flags.aligned and (rule.strided or flags.c_contiguous)
    if not is_valid:
        _raise_layout_error(title, rule.name, rule.written, x)
    shapes.require_host_dtype(title, rule, x.dtype)
    return x.dtype, x.shape


def _scalars(signature: inspect.Signature) -> list[_Scalar]:
    """Return the requirements on the annotated scalars; `| None` makes one optional."""
    scalars = []
    for position, (name, parameter) in enumerate(signature.parameters.items()):
        kind, _, or_none = str(parameter.annotation).partition(" | ")
        if kind in SCALARS:
            scalars.append(_Scalar(name, position, SCALARS[kind], bool(or_none)))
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
    unsigned = x.view(f"u{x.itemsize}")  # makes negative numbers large, so one pass is enough
    if np.maximum.reduce(unsigned, axis=None) >= limit:
        bad = x[(x < 0) | (x >= limit)][0]
        raise ValueError(f"{title}: expected every {name} from 0 to below {limit}, got {bad}")


def _same_memory(x: Array, y: Array) -> bool:
    return x.shape == y.shape and x.dtype == y.dtype and memory.address(x) == memory.address(y)


def _require_disjoint(
    title: str, name: str, x: Array | None, other: str, y: Array | None, may_be_same: bool
) -> None:
    """Raise ValueError if x and y overlap, unless `may_be_same` and they are the same array."""
    if x is None or y is None or not device.overlap(x, y):
        return
    if not (may_be_same and _same_memory(x, y)):
        raise ValueError(
            f"{title}: expected {name} and {other} not to overlap, got arrays that share memory"
        )


def _raise_layout_error(title: str, name: str, written: bool, x: Array) -> NoReturn:
    """Raise the ValueError for an array that is not contiguous, aligned or writable."""
    if not x.flags.c_contiguous:
        problem = "not contiguous"
    elif not x.flags.aligned:
        problem = "not aligned"
    else:
        problem = "read-only"
    expected = "contiguous and aligned"
    if written:
        expected += ", in writable memory"
    raise ValueError(
        f"{title}: expected {name} to be {expected}, got {describe_argument(x)}, which is "
        f"{problem}; pass a copy"
    )


def _check_scalar(title: str, scalar: _Scalar, value: Any) -> None:
    """Raise ValueError for a number that `scalar` does not accept, TypeError for other values."""
    if value is None and scalar.optional:
        return
    _, types, description, limit = scalar.kind
    if type(value) in types and (limit is None or 0 <= value < limit):
        return
    is_number = isinstance(value, (int, float, np.number)) and not isinstance(value, bool)
    error_type = ValueError if is_number else TypeError
    raise error_type(
        f"{title}: expected {scalar.name} as {description}, got {describe_argument(value)}"
    )


_CONVERTIBLE_KINDS = {"i": "iu", "f": "iuf"}
"""The kind of an accepted dtype -> the kinds that may be converted to it."""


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
    """Return the arguments with the inputs converted; None if there is nothing to convert."""
    rules = {rule.position: rule for rule in operation.rules if rule.position < len(args)}
    outputs = {
        position: args[position]
        for position, rule in rules.items()
        if rule.written and type(args[position]) in ARRAY_TYPES
    }
    dtype_by_letter = {rules[position].dtype: x.dtype for position, x in outputs.items()}
    converted = list(args)
    for position, rule in rules.items():
        if not rule.written:
            converted[position] = _convert(args[position], rule, dtype_by_letter, outputs.values())
    if all(new is old for new, old in zip(converted, args, strict=True)):
        return None
    return converted


def _convert(x: Any, rule: Rule, letters: dict[str, np.dtype], outputs: Iterable[Array]) -> Any:
    """Convert `x` to an array that the rule accepts, if that loses only precision.

    `letters` has the dtype that the call's outputs give to each capital letter of the declaration.
    An x that is one of `outputs` is copied. An x that cannot be converted is returned as it is.
    """
    accepted = shapes.accepted_dtypes(rule, letters)
    if isinstance(x, (list, tuple)) and accepted[-1].kind == "i":
        with contextlib.suppress(ValueError):  # lists of different lengths
            x = np.asarray(x)
    if type(x) not in ARRAY_TYPES:
        return x
    if x.dtype not in accepted:
        convertible_to = [
            dtype for dtype in accepted if x.dtype.kind in _CONVERTIBLE_KINDS.get(dtype.kind, "")
        ]
        if not convertible_to or not x.dtype.isnative:
            return x
        x = x.astype(convertible_to[-1])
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
    """Raise ValueError for the first of the named values that is not `in_range`; bools never are.

    The message names the function `maker`, and says that the value must be `expected`.
    """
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

"""Declarations of a verb's arguments: a call is checked once, at the door, and kernels trust the arguments.

    @takes(out="T b k", rows="u8|f32|f64 n k", index="i64 b <n", writes="out")
    def gather_into(out, rows, index, scale: float, shift: float): ...

An array is declared by its dtypes and dims. A dim is a name, which means the same size wherever it occurs, or an expression of
names and scalars; `*` is any shape, the same for all arrays declared so. A capital letter is one of several dtypes (see
layouts.py), the same wherever it occurs. `<n`: every value is at least 0 and below n. Arrays must be aligned and contiguous. An
array that a verb writes must be writable and must not overlap the others. Annotations declare scalars and arguments that may be
None.

Arrays may lie on a device instead, all of a call on the same one. They are checked alike, but for the values of indices, since
looking at these would wait for the device. Then cuda.py says which function runs the call.

Cost: each combination of dtypes and shapes is examined once. A call like an earlier accepted one goes through a native door
(kernels/cpu/door.cpp), which accepts it in 1 us or leaves the decision to `check`. Without kernels a check takes 10 us.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable, Mapping
from functools import wraps
from itertools import combinations
from math import inf
from typing import Any, NamedTuple, NoReturn, TypeAlias, TypeVar

import numpy as np

from hpcai.core.xp import Array, namespace
from hpcai.ops import shapes
from hpcai.ops.gpu import device
from hpcai.ops.shapes import LETTERS, NAMES, Rule, described

try:
    from hpcai._native import Door as _Door
except ImportError:  # not built
    _Door = None
Door: Any = _Door

Verb = TypeVar("Verb", bound=Callable[..., Any])
U32: TypeAlias = int
U64: TypeAlias = int
"""Annotations of whole numbers below 2**32 and 2**64."""

ARRAY_TYPES = {np.ndarray, np.memmap}
"""The accepted types. Other subclasses may give their values another meaning, as masked arrays do."""

MAX_CACHED_SHAPES = 1024
"""Combinations of dtypes and shapes that a verb remembers."""

INTEGER_TYPES = {int, *(np.dtype(kind).type for kind in "bhilqBHILQ")}
SCALARS: dict[str, tuple[str, set[type], str, int | None]] = {
    "int": ("i", INTEGER_TYPES, "a whole number", None),
    "U32": ("u", INTEGER_TYPES, "a whole number from 0 to below 2**32", 2**32),
    "U64": ("U", INTEGER_TYPES, "a whole number from 0 to below 2**64", 2**64),
    "float": ("f", INTEGER_TYPES | {float, np.float16, np.float32, np.float64}, "a number", None),
    "bool": ("b", {bool, np.bool_}, "True or False", None),
    "str": ("s", {str}, "a name", None),
}
"""Annotation -> the native door's letter for it, the accepted types, the words in messages, the exclusive upper limit."""


class ArrayRule(NamedTuple):
    """The native door's rule for one array; `place` is its position among the arguments."""

    place: int
    written: bool
    strided: bool
    optional: bool
    limited: bool


class ScalarRule(NamedTuple):
    """The native door's rule for one scalar. shaping: shapes depend on the scalar."""

    place: int
    letter: str
    optional: bool
    shaping: bool


class _Scalar(NamedTuple):
    """The requirement on one scalar."""

    name: str
    letter: str
    kinds: set[type]
    words: str
    limit: int | None
    optional: bool


def takes(
    *, writes: str = "", same: str = "", strided: str = "", where: Mapping[str, str] | None = None, **arrays: str
) -> Callable[[Verb], Verb]:
    """Declare a verb's arguments; calls with other arguments raise an error.

    writes: names of arrays that are written. strided: names of arrays that need not be contiguous. same: names of arrays that may
    be one and the same array, although it is written. where: conditions on dims, letters of dtypes and scalars, each with the
    words that say what is wanted. A call raises TypeError (type or dtype) or ValueError (shape, memory or values).
    """

    def declared(verb: Verb) -> Verb:
        signature = inspect.signature(verb)
        rules = [
            shapes.parse_rule(
                name, spec, name in writes.split(), name in strided.split(), "None" in str(signature.parameters[name].annotation)
            )
            for name, spec in arrays.items()
        ]
        return _guarded(verb, signature, rules, set(same.split()), dict(where or {}))

    return declared


def _guarded(verb: Any, signature: inspect.Signature, rules: list[Rule], same: set[str], where: dict[str, str]) -> Any:
    """Return the verb with its checks. For callers that have checked: `.unchecked` is the verb itself, for arrays of numpy, and
    `.trusted` takes arrays of any library. `.rules` are for tests.
    """
    names = list(signature.parameters)
    scalars = _scalars(signature)
    check, shaping = _check(verb, names, rules, scalars, same, where)

    def bind(*args: Any, **named: Any) -> tuple[Any, ...]:
        bound = signature.bind(*args, **named)
        bound.apply_defaults()
        return tuple(bound.arguments.values())

    def enter(*args: Any, **named: Any) -> Any:
        args = args if len(args) == len(names) and not named else bind(*args, **named)
        found = check(args)
        return found(*args) if callable(found) else verb(*args)

    if Door is not None:
        looks = [
            ArrayRule(names.index(rule.name), rule.written, rule.strided, rule.optional, rule.limit is not None) for rule in rules
        ]
        kinds = [ScalarRule(names.index(one.name), one.letter, one.optional, one.name in shaping) for one in scalars]
        enter = Door(verb, check, bind, verb.__defaults__ or (), len(names), looks, kinds, _apart(names, rules))
    entered: Any = wraps(verb)(enter)
    entered.unchecked, entered.rules = verb, rules
    entered.trusted = _trusted(verb, [(names.index(rule.name), rule.name) for rule in rules])
    return entered


def _trusted(verb: Any, places: list[tuple[int, str]]) -> Callable[..., Any]:
    first = places[0][0]

    def trusted(*args: Any) -> Any:
        if type(args[first]) is np.ndarray:
            return verb(*args)
        runs = device.implementation_for(verb, [name for _, name in places], [args[at] for at, _ in places])
        return (runs or verb)(*args)

    return trusted


def _check(
    verb: Any, names: list[str], rules: list[Rule], scalars: list[_Scalar], same: set[str], where: dict[str, str]
) -> tuple[Callable[[tuple[Any, ...]], Any], list[str]]:
    """Return a function and the names of the scalars on which shapes depend. The function checks all arguments of a call in
    order, and returns the limits of arrays' values; for arrays on a device, the function that runs the call there.
    """
    title = verb.__name__
    fit, shaping = shapes.shape_checker(title, verb.__globals__, rules, where, [one.name for one in scalars])
    places = [(names.index(rule.name), rule) for rule in rules]
    scalar_places = [(names.index(one.name), one) for one in scalars]
    shaping_places = [names.index(name) for name in shaping]
    apart = [(a, b, {names[a], names[b]} <= same) for a, b in _apart(names, rules)]
    seen: dict[tuple[Any, ...], tuple[int, ...]] = {}

    def check(args: tuple[Any, ...]) -> Any:
        key: list[Any] = []
        for at, rule in places:
            key += _looked_at(title, rule, args[at])
        for at, scalar in scalar_places:
            _look_at_scalar(title, scalar, args[at])
        key += [args[at] for at in shaping_places]
        limits = seen.get(fitting := tuple(key))
        if limits is None:
            if len(seen) >= MAX_CACHED_SHAPES:
                seen.clear()
            limits = seen[fitting] = fit(*key)
        for a, b, may_be_same in apart:
            _refuse_overlap(title, names[a], args[a], names[b], args[b], may_be_same)
        if (runs := device.implementation_for(verb, [rule.name for rule in rules], [args[at] for at, _ in places])) is not None:
            return runs
        limited = [(rule.name, args[at]) for at, rule in places if rule.limit is not None and args[at] is not None]
        for (name, x), limit in zip(limited, limits, strict=True):
            require_indices(title, name, x, limit)
        return limits

    return check, shaping


def _apart(names: list[str], rules: list[Rule]) -> list[tuple[int, int]]:
    """Pairs of positions of arrays that must not share memory."""
    return [(names.index(a.name), names.index(b.name)) for a, b in combinations(rules, 2) if a.written or b.written]


def _looked_at(title: str, rule: Rule, x: Any) -> tuple[Any, Any]:
    """Check an array's type and memory, and return its dtype and shape; (None, None) for None."""
    if x is None and rule.optional:
        return None, None
    if type(x) not in ARRAY_TYPES:
        return device.check_array(title, rule, x)
    flags = x.flags
    if not (flags.carray if rule.written else flags.aligned and (rule.strided or flags.c_contiguous)):
        _refuse_memory(title, rule.name, rule.written, x)
    return x.dtype, x.shape


def _scalars(signature: inspect.Signature) -> list[_Scalar]:
    """Return the requirements on the annotated scalars; a scalar annotated with `| None` may be None."""
    found = []
    for name, parameter in signature.parameters.items():
        kind, _, more = str(parameter.annotation).partition(" | ")
        if kind in SCALARS:
            found.append(_Scalar(name, *SCALARS[kind], bool(more)))
    return found


def is_array(x: Any) -> bool:
    """Return whether `x` is an array that verbs take, of numpy or on a device."""
    return type(x) in ARRAY_TYPES or namespace(x) is not np


def require_indices(title: str, name: str, x: Array, limit: int) -> None:
    """Raise ValueError unless every element of x (whole numbers) is at least 0 and below `limit`. Not checked on a device."""
    if not x.size or namespace(x) is not np:
        return
    if np.maximum.reduce(x.view(f"u{x.itemsize}"), axis=None) >= limit:  # a negative number is large as unsigned
        bad = x[(x < 0) | (x >= limit)][0]
        raise ValueError(f"{title} wants every {name} from 0 to below {limit}, got {bad}")


def _same(one: Array, two: Array) -> bool:
    return one.shape == two.shape and one.dtype == two.dtype and device.address(one) == device.address(two)


def _refuse_overlap(title: str, name: str, x: Array | None, other: str, y: Array | None, may_be_same: bool) -> None:
    if x is not None and y is not None and device.overlap(x, y) and not (may_be_same and _same(x, y)):
        raise ValueError(f"{title} wants {name} and {other} not to overlap, got arrays that share memory")


def _refuse_memory(title: str, name: str, written: bool, x: Array) -> NoReturn:
    flags = x.flags
    fault = "not contiguous" if not flags.c_contiguous else "not aligned" if not flags.aligned else "read-only"
    raise ValueError(
        f"{title} wants {name} contiguous and aligned{', in memory that can be written' * written}, got {described(x)}, "
        f"which is {fault}; pass a copy"
    )


def _look_at_scalar(title: str, scalar: _Scalar, value: Any) -> None:
    if (value is None and scalar.optional) or (
        type(value) in scalar.kinds and (scalar.limit is None or 0 <= value < scalar.limit)
    ):
        return
    good = isinstance(value, (int, float, np.number)) and not isinstance(value, bool)
    raise (ValueError if good else TypeError)(f"{title} wants {scalar.name} as {scalar.words}, got {described(value)}")


# Arrays of programs in other forms than verbs take, as labels of 32 bits, lists, or a gradient with gaps.


def call_converting(verb: Callable[..., Any], *given: Any) -> Any:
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
    """Return a function that calls the verb by `call_converting`."""

    @functools.wraps(verb)
    def called(*given: Any) -> Any:
        return call_converting(verb, *given)

    return called  # type: ignore[return-value]


def _converted(verb: Any, given: tuple[Any, ...]) -> list[Any] | None:
    """Return the arguments, converted as far as that loses no more than precision; None if there is nothing to convert."""
    names = list(inspect.signature(verb).parameters)
    arguments, rules = list(given), {names.index(rule.name): rule for rule in verb.rules if rule.name in names[: len(given)]}
    written = [x for at, x in enumerate(given) if at in rules and rules[at].written and type(x) in ARRAY_TYPES]
    letters = {rule.dtype: given[at].dtype for at, rule in rules.items() if rule.written and type(given[at]) in ARRAY_TYPES}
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
    if type(x) not in ARRAY_TYPES:
        return x
    there = x
    if there.dtype not in wanted:
        wider = [dtype for dtype in wanted if there.dtype.kind in {"i": "iu", "f": "iuf"}.get(dtype.kind, "")]
        if not wider or not there.dtype.isnative:
            return x
        there = there.astype(wider[-1])
    there = np.require(there, requirements=["C", "A"])
    return there.copy() if any(_same(there, one) for one in written) else there


def _dtypes(rule: Rule) -> list[np.dtype]:
    return [NAMES[name] for name in LETTERS.get(rule.dtype, rule.dtype).split("|")]


# Checks of hyper-parameters, given by name: training with a value out of range would run, but badly.


Maker = Callable[..., Any]


def require_below_one(maker: Maker, **values: float) -> None:
    """Raise ValueError unless all are from 0 to below 1."""
    _within(maker, values, lambda value: 0 <= value < 1, "from 0 to below 1")


def require_not_negative(maker: Maker, **values: float) -> None:
    """Raise ValueError unless all are finite and at least 0."""
    _within(maker, values, lambda value: 0 <= value < inf, "finite and not negative")


def require_limit(maker: Maker, **values: float) -> None:
    """Raise ValueError unless all are at least 0; infinity is allowed."""
    _within(maker, values, lambda value: value >= 0, "of at least 0")


def require_positive(maker: Maker, **values: float) -> None:
    """Raise ValueError unless all are finite and above 0."""
    _within(maker, values, lambda value: 0 < value < inf, "finite and above 0")


def require_counts(maker: Maker, least: int, **values: int) -> None:
    """Raise ValueError unless all are whole numbers of at least `least`."""
    _within(maker, values, lambda value: value >= least and value == int(value), f"a whole number of at least {least}")


def require_fraction(maker: Maker, **values: float) -> None:
    """Raise ValueError unless all are above 0 and up to 1."""
    _within(maker, values, lambda value: 0 < value <= 1, "above 0 and up to 1")


def _within(maker: Maker, values: dict[str, Any], good: Callable[[Any], bool], words: str) -> None:
    for name, value in values.items():
        try:
            fine = not isinstance(value, (bool, np.bool_)) and bool(good(value))  # NaN is in no range
        except (TypeError, ValueError, OverflowError):  # text, an array or an infinite count
            fine = False
        if not fine:
            raise ValueError(f"{maker.__name__} wants {name} {words}, got {_one_line_repr(value)}")


def _one_line_repr(value: Any) -> str:
    """Return a value as text on one line, of at most 60 characters."""
    said = " ".join(repr(value).split())
    return said if len(said) <= 60 else f"{said[:57]}..."

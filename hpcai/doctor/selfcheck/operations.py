"""Turns the rows of table.py into cases, which call an operation and its reference."""

from __future__ import annotations

import inspect
import itertools
import math
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np

from hpcai import ops
from hpcai.common.packing import END
from hpcai.common.xp import Array, accumulation_dtype, to_host
from hpcai.compress.top_k_codec import largest
from hpcai.data import source
from hpcai.doctor.selfcheck import adapters, table
from hpcai.doctor.selfcheck.comparison import ROUNDING, Case, differences
from hpcai.ops import groups, integers, shapes
from hpcai.ops.reference import codecs, gated, generation, images, layers, packed, rows

OPERATIONS = adapters, integers, groups, SimpleNamespace(largest=largest), source, ops
REFERENCES = layers, codecs, rows, images, gated, packed, generation

MARGIN = 64
"""The elements before and after each array, which no kernel may change."""


def cases(xp: Any, many: int) -> Iterator[Case]:
    """Yield a case for each operation of each row, with each of its dtypes."""
    # On CPUs f64 runs in Numba or numpy, and on GPUs the layers leave it to the references.
    letters = shapes.LETTERS | {"S": "f32" if xp is np else "f32|bf16|f16"}
    for row in table.EVERYWHERE + (table.ON_CPUS if xp is np else table.ON_GPUS):
        for name in row.operations.split():
            operation = _find(OPERATIONS, f"{name}_into") or _find(OPERATIONS, name)
            declared = {rule.dtype for rule in operation.rules}
            letters["T"] = "f32|f64" if xp is not np and declared == {"T"} else "f32"
            choices = {
                spec: letters.get(spec, spec).split("|")
                for spec in sorted(declared)
                if spec != "R" and f"{spec}=" not in row.values
            }
            for chosen in itertools.product(*choices.values()):
                dtypes = dict(zip(choices, chosen, strict=True))
                varied = [dtypes[spec] for spec in choices if len(choices[spec]) > 1]
                title = " ".join([name, *varied, row.label]).strip()
                yield title, partial(_run, xp, many, operation, row, dtypes)


def _find(modules: tuple[Any, ...], name: str) -> Any:
    return next((getattr(module, name) for module in modules if hasattr(module, name)), None)


def _run(
    xp: Any, many: int, operation: Any, row: table.KernelRow, dtypes: dict[str, str]
) -> Iterator[str]:
    """Make each call of a row, on arrays that are aligned to 16 bytes and on ones that are not."""
    settings = [setting.split("=") for setting in row.values.split()]
    parameters = inspect.signature(operation).parameters.values()
    for call in range(max(options.count("|") + 1 for _, options in settings)):
        values = {one.name: one.default for one in parameters if one.default is not one.empty}
        values |= {spec: shapes.NAMES[name] for spec, name in dtypes.items()}
        values |= {rule.name: ... for rule in operation.rules}
        values |= {"many": many, "reference": False, "R": values.get("S")}
        for name, options in settings:
            texts = options.split("|")
            values[name] = eval(texts[call % len(texts)], SCOPE, values)
        rng = np.random.default_rng(call)
        scope = operation.unchecked.__globals__ | values
        values |= {rule.name: _array(rule, scope, rng) for rule in operation.rules}
        arguments = {one.name: values[one.name] for one in parameters}
        described = ", ".join(
            f"{name}={x.dtype}{list(x.shape)}" if isinstance(x, np.ndarray) else f"{name}={x}"
            for name, x in arguments.items()
        )
        for offset in (0, 1):
            for text in _compare(xp, operation, arguments, offset, 0 if row.exact else ROUNDING):
                yield f"{text} ({described}; arrays at offset {offset})"


def _array(rule: shapes.Rule, scope: dict[str, Any], rng: np.random.Generator) -> Array | None:
    """Return a random array for a rule."""
    given = scope[rule.name]
    if given is None:
        return None
    shape = [eval(dim, scope) for dim in rule.dims or "n"]
    dtype = scope[rule.dtype]
    x: Array
    if dtype.kind not in "iu":
        x = rng.normal(size=shape)
    elif rule.limit and given is ...:  # kernels may need indices that are distinct and ascend
        x = np.sort(rng.choice(eval(rule.limit, scope), shape, replace=False))
    else:
        x = rng.integers(given if isinstance(given, int) else 200, size=shape)
    return (given(x, scope) if callable(given) else x).astype(dtype)


def _compare(
    xp: Any, operation: Any, arguments: dict[str, Any], offset: int, tolerance: float
) -> Iterator[str]:
    """Yield the differences in all arrays, in their margins, and in the returned values."""
    actual = dict(arguments)
    expected = {name: name == "reference" or x for name, x in arguments.items()}
    inside = slice(MARGIN + offset, -MARGIN or None)
    buffers = {}
    for number, rule in enumerate(operation.rules):
        x = arguments[rule.name]
        if x is not None:
            before = np.full(x.size + 2 * MARGIN + offset, 3 + number, x.dtype)
            before[inside] = x.ravel()
            buffer = xp.array(before)
            buffers[rule.name] = buffer, before
            actual[rule.name] = buffer[inside].reshape(x.shape)
            is_stored = rule.dtype in shapes.STORAGE_LETTERS  # kernels compute these in f32
            expected[rule.name] = x.astype(np.float32 if is_stored else x.dtype)
    reference = _find(REFERENCES, operation.__name__) or operation
    results = operation(*actual.values()), reference(*expected.values())
    for name, (buffer, before) in buffers.items():
        after = to_host(buffer)
        yield from differences(name, after[inside], expected[name], tolerance)
        before[inside] = after[inside]
        yield from differences(f"the memory beside {name}", after, before)
    if results[0] is not None:
        pairs = zip(*results, strict=True) if isinstance(results[0], tuple) else [results]
        for ours, theirs in pairs:
            yield from differences("the result", ours, theirs, tolerance)


def extreme(x: Array, _: Any) -> Array:
    """Return x with NaNs, infinities, subnormal numbers and ties; integers get both signs."""
    if x.dtype.kind == "i":
        return x - 100
    special = math.nan, math.inf, -math.inf, 0, 1e-39, 1e-6, 7e4, 1 + 2**-8, 1 + 2**-11
    x[1::7] = np.resize(special, x[1::7].shape)
    return x


def targets(x: Array, _: Any = None) -> Array:
    """Return tokens, of which some end a packed sequence."""
    return np.where(x % 17, x, END)


def packed_spans(x: Array, scope: dict[str, Any]) -> Array:
    """Return the spans of random sequences."""
    return gated.spans_into(x, targets(x[:, 0]).reshape(-1, scope["context"]))


SCOPE = shapes.NAMES | {
    "accumulation_dtype": accumulation_dtype,
    "extreme": extreme,
    "targets": targets,
    "packed_spans": packed_spans,
    "positive": lambda x, _: abs(x) + 1,
    "small": lambda x, _: (abs(x) + 1) / 50,
}
"""The names that the table may use."""

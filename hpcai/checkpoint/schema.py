"""Checks of JSON values against a JSON Schema (draft 2020-12), with the keywords that the
manifest's schema uses.

The checks are stricter than the standard: 1.0 is not an integer, numbers are finite, and a pattern
must match the whole text.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable
from typing import Any

from hpcai.core.text import counted

Check = Callable[[Any], None]
"""A function of a value: returns if the value fits the schema, else raises Refused."""

MAX_DEPTH = 32
"""The limit for levels of nested arrays and objects."""

_ANNOTATIONS = {"$schema", "$id", "$defs", "title", "description"}
_TYPES: dict[str, Callable[[Any], bool]] = {
    "null": lambda value: value is None,
    "boolean": lambda value: type(value) is bool,
    "integer": lambda value: type(value) is int,
    "number": lambda value: type(value) is int or (type(value) is float and math.isfinite(value)),
    "string": lambda value: type(value) is str,
    "array": lambda value: type(value) is list,
    "object": lambda value: type(value) is dict,
}
_PLAIN = {"integer": "an integer", "array": "a list", "string": "text"}


class SchemaError(ValueError):
    """A value does not fit the schema.

    field: the value's path; problem: what is wrong with the value.
    """

    def __init__(self, problem: str, field: str = ""):
        super().__init__(f"{field.lstrip('.')} {problem}".lstrip())
        self.problem = problem
        self.field = field

    def within(self, outer: str) -> SchemaError:
        """Return the same error for a value that lies within the field `outer`."""
        return SchemaError(self.problem, outer + self.field)


def check(schema: dict[str, Any]) -> Check:
    """Return a function that checks values against a schema.

    Raises: KeyError for an unknown keyword.
    """
    definitions: dict[str, Check] = {}
    return _compiled(schema, schema, definitions)


def depth(value: Any, limit: int = MAX_DEPTH) -> int:
    """Return how deep arrays and objects are nested, looking no deeper than limit + 1."""
    level = [value]
    deep = 0
    while deep <= limit and (
        level := [element for element in level if isinstance(element, (list, dict))]
    ):
        deep += 1
        level = [
            inner
            for element in level
            for inner in (element.values() if isinstance(element, dict) else element)
        ]
    return deep


def describe_json(value: Any) -> str:
    """Return a value for a message: short, and on one line."""
    if isinstance(value, (list, dict)):
        return f"{'a list' if isinstance(value, list) else 'an object'} of {len(value)}"
    if type(value) is int and value.bit_length() > 100:
        return f"a number of {value.bit_length()} bits"
    text = (
        {True: "true", False: "false", None: "null"}[value]
        if value is None or type(value) is bool
        else repr(value)
    )
    return text if len(text) <= 60 else f"{text[:50]}... ({len(text)} characters)"


def _compiled(schema: dict[str, Any], root: dict[str, Any], definitions: dict[str, Check]) -> Check:
    """Return the check of a schema.

    definitions: the checks of `$defs` by name, which may refer to themselves.
    """
    if set(schema) == {"$ref"}:
        return _referred(schema["$ref"], root, definitions)
    checks = [_typed(schema["type"])] if "type" in schema else []
    for keyword, rule in schema.items():
        if keyword in _ANNOTATIONS or keyword in ("type", "then", "else"):
            continue
        if keyword in _RULES:
            checks.append(_RULES[keyword](rule))
        elif keyword in ("items", "prefixItems"):
            inner = [
                _compiled(subschema, root, definitions)
                for subschema in (rule if keyword == "prefixItems" else [rule])
            ]
            checks.append(_each(inner, keyword == "items"))
        elif keyword == "properties":
            checks.append(
                _fields(
                    {
                        name: _compiled(subschema, root, definitions)
                        for name, subschema in rule.items()
                    }
                )
            )
        elif keyword == "allOf":
            checks += [_compiled(subschema, root, definitions) for subschema in rule]
        elif keyword == "if":
            branches = (rule, schema.get("then", {}), schema.get("else", {}))
            checks.append(
                _conditional(*(_compiled(branch, root, definitions) for branch in branches))
            )
        elif keyword == "additionalProperties" and rule is False:
            checks.append(_no_others(frozenset(schema["properties"])))
        else:
            raise KeyError(f"no rule for {keyword}: {rule}")
    return _quick(schema, checks)


def _quick(schema: dict[str, Any], checks: list[Check]) -> Check:
    """Return one check that runs all checks.

    The commonest rules, which a manifest needs thousands of times, take one call.
    """
    if schema.get("type") == "integer" and schema.keys() <= {"type", "minimum", "maximum"}:
        low = schema.get("minimum", -math.inf)
        high = schema.get("maximum", math.inf)
        return lambda value: (
            None if type(value) is int and low <= value <= high else _every(checks, value)
        )
    if schema.get("type") == "string" and schema.keys() <= {"type", "pattern", "description"}:
        whole = _whole(schema.get("pattern", "^(?s:.)*$")).fullmatch
        return lambda value: None if type(value) is str and whole(value) else _every(checks, value)
    return checks[0] if len(checks) == 1 else lambda value: _every(checks, value)


def _every(checks: list[Check], value: Any) -> None:
    for check_value in checks:
        check_value(value)


def _conditional(condition: Check, then: Check, otherwise: Check) -> Check:
    def check_value(value: Any) -> None:
        branch = then
        try:
            condition(value)
        except SchemaError:
            branch = otherwise
        branch(value)

    return check_value


def _referred(reference: str, root: dict[str, Any], definitions: dict[str, Check]) -> Check:
    name = reference.removeprefix("#/$defs/")
    if name not in definitions:
        definitions[name] = lambda value: definitions[name](value)  # until the check is made
        definitions[name] = _compiled(root["$defs"][name], root, definitions)
    return definitions[name]


def _typed(names: str | list[str]) -> Check:
    allowed = [names] if isinstance(names, str) else names
    kinds = [_TYPES[name] for name in allowed]
    expected = " or ".join(_PLAIN.get(name, name) for name in allowed)
    only = kinds[0]

    def check_value(value: Any) -> None:
        if not only(value):
            raise SchemaError(f"is {describe_json(value)}; expected {expected}")

    def check_any(value: Any) -> None:
        if not any(kind(value) for kind in kinds):
            raise SchemaError(f"is {describe_json(value)}; expected {expected}")

    return check_value if len(kinds) == 1 else check_any


def _ruled(types: tuple[type, ...], holds: Callable[[Any], bool], expected: str) -> Check:
    """Return the check of a rule for values of these types, or of all types (empty).

    The keyword `type` refuses other types.
    """

    def check_value(value: Any) -> None:
        if (not types or type(value) in types) and not holds(value):
            raise SchemaError(f"is {describe_json(value)}; expected {expected}")

    return check_value


def _patterned(rule: str) -> Check:
    whole = _whole(rule)
    return _ruled(
        (str,), lambda value: whole.fullmatch(value) is not None, f"text like {whole.pattern}"
    )


def _whole(rule: str) -> re.Pattern[str]:
    return re.compile(rule.removeprefix("^").removesuffix("$"))


def _required(names: list[str]) -> Check:
    def check_value(value: Any) -> None:
        if type(value) is dict:
            for name in names:
                if name not in value:
                    raise SchemaError("is missing", f".{name}")

    return check_value


def _no_others(known: frozenset[str]) -> Check:
    def check_value(value: Any) -> None:
        if type(value) is dict and not value.keys() <= known:
            raise SchemaError(f"has the unknown field {describe_json(min(value.keys() - known))}")

    return check_value


def _fields(checks: dict[str, Check]) -> Check:
    def check_value(value: Any) -> None:
        if type(value) is dict:
            for name, inner in value.items():
                if name in checks:
                    _within(checks[name], inner, f".{name}")

    return check_value


def _each(checks: list[Check], repeated: bool) -> Check:
    def check_value(value: Any) -> None:
        if type(value) is not list:
            return
        at = 0
        try:
            pairs: Iterable[tuple[Check, Any]] = zip(
                checks * len(value) if repeated else checks, value, strict=False
            )
            for at, (inner, element) in enumerate(pairs):  # noqa: B007
                inner(element)
        except SchemaError as error:
            raise error.within(f"[{at}]") from None

    return check_value


def _within(inner: Check, value: Any, where: str) -> None:
    try:
        inner(value)
    except SchemaError as error:
        raise error.within(where) from None


_NUMBERS = (int, float)
_RULES: dict[str, Callable[[Any], Check]] = {
    "const": lambda rule: _ruled(
        (), lambda v: type(v) is type(rule) and v == rule, describe_json(rule)
    ),
    "enum": lambda rule: _ruled(
        (), lambda v: type(v) is type(rule[0]) and v in rule, " or ".join(map(str, rule))
    ),
    "minimum": lambda rule: _ruled(_NUMBERS, lambda v: v >= rule, f"{rule} or more"),
    "exclusiveMinimum": lambda rule: _ruled(_NUMBERS, lambda v: v > rule, f"more than {rule}"),
    "maximum": lambda rule: _ruled(_NUMBERS, lambda v: v <= rule, f"{rule} or less"),
    "minLength": lambda rule: _ruled(
        (str,), lambda v: len(v) >= rule, f"text of at least {counted(rule, 'character')}"
    ),
    "maxLength": lambda rule: _ruled(
        (str,), lambda v: len(v) <= rule, f"text of at most {counted(rule, 'character')}"
    ),
    "pattern": _patterned,
    "minItems": lambda rule: _ruled(
        (list,), lambda v: len(v) >= rule, f"at least {counted(rule, 'item')}"
    ),
    "maxItems": lambda rule: _ruled(
        (list,), lambda v: len(v) <= rule, f"at most {counted(rule, 'item')}"
    ),
    "required": _required,
}

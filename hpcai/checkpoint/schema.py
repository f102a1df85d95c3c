"""Validates JSON values against a JSON Schema (draft 2020-12).

Only the keywords that the manifest's schema uses are supported. The checks are stricter than the
standard: 1.0 is not an integer, numbers are finite, and a pattern must match the whole text.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from typing import Any

from hpcai.core.text import counted

Check = Callable[[Any], None]
"""A function that raises SchemaError unless a value fits the schema."""

MAX_DEPTH = 32
"""The limit for levels of nested arrays and objects."""

_MAX_SHOWN_BITS = 100
"""A message gives only the size of a larger integer."""

_MAX_SHOWN_CHARACTERS = 60
_SHOWN_PREFIX_CHARACTERS = 50
"""A message gives only this much of a value whose text exceeds _MAX_SHOWN_CHARACTERS."""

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
_TYPE_WORDS = {"integer": "an integer", "array": "a list", "string": "text"}


class SchemaError(ValueError):
    """A value does not fit the schema.

    Attributes:
        problem: what is wrong with the value.
        field: the value's path.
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
    return _compile(schema, schema, definitions)


def depth(value: Any, limit: int = MAX_DEPTH) -> int:
    """Return how deep arrays and objects are nested, looking no deeper than limit + 1."""
    values = [value]
    nesting = 0
    while nesting <= limit:
        containers = [element for element in values if isinstance(element, (list, dict))]
        if not containers:
            break
        nesting += 1
        values = []
        for container in containers:
            values.extend(container.values() if isinstance(container, dict) else container)
    return nesting


def describe_json(value: Any) -> str:
    """Return a value for a message: short, and on one line."""
    if isinstance(value, list):
        return f"a list of {len(value)}"
    if isinstance(value, dict):
        return f"an object of {len(value)}"
    if value is None:
        return "null"
    if type(value) is bool:
        return "true" if value else "false"
    if type(value) is int and value.bit_length() > _MAX_SHOWN_BITS:
        return f"a number of {value.bit_length()} bits"
    text = repr(value)
    if len(text) <= _MAX_SHOWN_CHARACTERS:
        return text
    return f"{text[:_SHOWN_PREFIX_CHARACTERS]}... ({len(text)} characters)"


def _compile(schema: dict[str, Any], root: dict[str, Any], definitions: dict[str, Check]) -> Check:
    """Return the check of a schema.

    `definitions` caches the checks of `$defs` by name, which may refer to themselves.
    """

    def compile_inner(subschema: dict[str, Any]) -> Check:
        return _compile(subschema, root, definitions)

    if set(schema) == {"$ref"}:
        return _compile_reference(schema["$ref"], root, definitions)
    checks = [_type_check(schema["type"])] if "type" in schema else []
    for keyword, rule in schema.items():
        if keyword in _ANNOTATIONS or keyword in ("type", "then", "else"):
            continue
        if keyword in _RULES:
            checks.append(_RULES[keyword](rule))
        elif keyword == "items":
            checks.append(_items_check([compile_inner(rule)], repeated=True))
        elif keyword == "prefixItems":
            checks.append(_items_check([compile_inner(item) for item in rule], repeated=False))
        elif keyword == "properties":
            checks.append(
                _properties_check({name: compile_inner(field) for name, field in rule.items()})
            )
        elif keyword == "allOf":
            checks += [compile_inner(subschema) for subschema in rule]
        elif keyword == "if":
            condition = compile_inner(rule)
            then = compile_inner(schema.get("then", {}))
            otherwise = compile_inner(schema.get("else", {}))
            checks.append(_conditional_check(condition, then, otherwise))
        elif keyword == "additionalProperties" and rule is False:
            checks.append(_no_other_fields_check(frozenset(schema["properties"])))
        else:
            raise KeyError(f"no rule for {keyword}: {rule}")
    return _combine(schema, checks)


def _combine(schema: dict[str, Any], checks: list[Check]) -> Check:
    """Return one check that runs all checks.

    Plain integers and strings, of which a manifest has thousands, get a fast path. Only if that
    fails do the single checks run, to name the problem.
    """
    if schema.get("type") == "integer" and schema.keys() <= {"type", "minimum", "maximum"}:
        low = schema.get("minimum", -math.inf)
        high = schema.get("maximum", math.inf)

        def check_integer(value: Any) -> None:
            if not (type(value) is int and low <= value <= high):
                _run_all(checks, value)

        return check_integer

    if schema.get("type") == "string" and schema.keys() <= {"type", "pattern", "description"}:
        fullmatch = _compile_pattern(schema.get("pattern", "^(?s:.)*$")).fullmatch

        def check_string(value: Any) -> None:
            if not (type(value) is str and fullmatch(value)):
                _run_all(checks, value)

        return check_string

    if len(checks) == 1:
        return checks[0]
    return lambda value: _run_all(checks, value)


def _run_all(checks: list[Check], value: Any) -> None:
    for check_value in checks:
        check_value(value)


def _conditional_check(condition: Check, then: Check, otherwise: Check) -> Check:
    """Return the check for "if": a value that passes `condition` must pass `then`.

    Any other value must pass `otherwise`.
    """

    def check_value(value: Any) -> None:
        branch = then
        try:
            condition(value)
        except SchemaError:
            branch = otherwise
        branch(value)

    return check_value


def _compile_reference(
    reference: str, root: dict[str, Any], definitions: dict[str, Check]
) -> Check:
    """Return the check for "$ref", and cache it in `definitions` by the name in root's "$defs"."""
    name = reference.removeprefix("#/$defs/")
    if name not in definitions:
        # A forwarding stub serves references to the definition while it is being compiled.
        definitions[name] = lambda value: definitions[name](value)
        definitions[name] = _compile(root["$defs"][name], root, definitions)
    return definitions[name]


def _type_check(names: str | list[str]) -> Check:
    """Return the check for JSON Schema's "type": one name, or a list of names."""
    allowed = [names] if isinstance(names, str) else names
    predicates = [_TYPES[name] for name in allowed]
    expected = " or ".join(_TYPE_WORDS.get(name, name) for name in allowed)
    first_predicate = predicates[0]

    def check_single_type(value: Any) -> None:
        if not first_predicate(value):
            raise SchemaError(f"is {describe_json(value)}; expected {expected}")

    def check_any_type(value: Any) -> None:
        if not any(predicate(value) for predicate in predicates):
            raise SchemaError(f"is {describe_json(value)}; expected {expected}")

    return check_single_type if len(predicates) == 1 else check_any_type


def _rule_check(types: tuple[type, ...], holds: Callable[[Any], bool], expected: str) -> Check:
    """Return the check of a rule that applies to values of these types; to all if there are none.

    Values of other types pass, since the keyword `type` is there to reject them.
    """

    def check_value(value: Any) -> None:
        if (not types or type(value) in types) and not holds(value):
            raise SchemaError(f"is {describe_json(value)}; expected {expected}")

    return check_value


def _pattern_check(rule: str) -> Check:
    pattern = _compile_pattern(rule)
    expected = f"text like {pattern.pattern}"
    return _rule_check((str,), lambda value: pattern.fullmatch(value) is not None, expected)


def _compile_pattern(rule: str) -> re.Pattern[str]:
    return re.compile(rule.removeprefix("^").removesuffix("$"))


def _required_check(names: list[str]) -> Check:
    def check_value(value: Any) -> None:
        if type(value) is dict:
            for name in names:
                if name not in value:
                    raise SchemaError("is missing", f".{name}")

    return check_value


def _no_other_fields_check(known: frozenset[str]) -> Check:
    def check_value(value: Any) -> None:
        if type(value) is dict and not value.keys() <= known:
            raise SchemaError(f"has the unknown field {describe_json(min(value.keys() - known))}")

    return check_value


def _properties_check(checks: dict[str, Check]) -> Check:
    def check_value(value: Any) -> None:
        if type(value) is dict:
            for name, inner in value.items():
                if name in checks:
                    _check_field(checks[name], inner, f".{name}")

    return check_value


def _items_check(checks: list[Check], repeated: bool) -> Check:
    """Return the check of a list: one check `repeated` for all items, or one for each position."""

    def check_value(value: Any) -> None:
        """Check each item of a list; an error's field gets the item's index."""
        if type(value) is not list:
            return
        item_checks = checks * len(value) if repeated else checks
        for index, (check_item, item) in enumerate(zip(item_checks, value, strict=False)):
            try:
                check_item(item)
            except SchemaError as error:
                raise error.within(f"[{index}]") from None

    return check_value


def _check_field(inner: Check, value: Any, where: str) -> None:
    try:
        inner(value)
    except SchemaError as error:
        raise error.within(where) from None


_NUMBERS = (int, float)
_RULES: dict[str, Callable[[Any], Check]] = {
    "const": lambda rule: _rule_check(
        (), lambda v: type(v) is type(rule) and v == rule, describe_json(rule)
    ),
    "enum": lambda rule: _rule_check(
        (), lambda v: type(v) is type(rule[0]) and v in rule, " or ".join(map(str, rule))
    ),
    "minimum": lambda rule: _rule_check(_NUMBERS, lambda v: v >= rule, f"{rule} or more"),
    "exclusiveMinimum": lambda rule: _rule_check(_NUMBERS, lambda v: v > rule, f"more than {rule}"),
    "maximum": lambda rule: _rule_check(_NUMBERS, lambda v: v <= rule, f"{rule} or less"),
    "minLength": lambda rule: _rule_check(
        (str,), lambda v: len(v) >= rule, f"text of at least {counted(rule, 'character')}"
    ),
    "maxLength": lambda rule: _rule_check(
        (str,), lambda v: len(v) <= rule, f"text of at most {counted(rule, 'character')}"
    ),
    "pattern": _pattern_check,
    "minItems": lambda rule: _rule_check(
        (list,), lambda v: len(v) >= rule, f"at least {counted(rule, 'item')}"
    ),
    "maxItems": lambda rule: _rule_check(
        (list,), lambda v: len(v) <= rule, f"at most {counted(rule, 'item')}"
    ),
    "required": _required_check,
}

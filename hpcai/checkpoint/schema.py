"""Validates JSON values against a JSON Schema (draft 2020-12).

Only the keywords that the manifest's schema uses are supported. The checks are stricter than the
standard: 1.0 is not an integer, numbers are finite, and a pattern must match the whole text.

The package jsonschema is not used, since every run checks a manifest before its first step. Its
import takes 2 s wherever Jupyter has installed its format checkers, and it checks the manifest of
4,096 nodes 15 times more slowly, in about 4 s.
"""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Callable, Iterable
from typing import Any

from hpcai.common.text import counted

Check = Callable[[Any], None]
"""A function that raises SchemaError unless a value fits the schema."""

MAX_DEPTH = 32
"""The limit for levels of nested arrays and objects."""

_MAX_SHOWN_BITS = 100
"""A message gives only the size of a larger integer."""

_MAX_SHOWN_CHARACTERS = 60
_SHOWN_PREFIX_CHARACTERS = 50
"""A message gives only this much of a value whose text exceeds _MAX_SHOWN_CHARACTERS."""

_WITHOUT_RULE = {"$schema", "$id", "$defs", "title", "description", "type", "then", "else"}
_TYPES: dict[str, tuple[type, ...]] = {
    "null": (type(None),),
    "boolean": (bool,),
    "integer": (int,),
    "number": (int, float),
    "string": (str,),
    "array": (list,),
    "object": (dict,),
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

    It raises KeyError if it meets an unknown keyword.
    """
    definitions = {f"#/$defs/{name}": inner for name, inner in schema.get("$defs", {}).items()}
    return functools.partial(_validate, definitions, schema)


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


def _validate(definitions: dict[str, Any], schema: dict[str, Any], value: Any) -> None:
    """Raise SchemaError unless the value fits. `definitions` has the schemas that "$ref" names."""
    if "type" in schema:
        _require_type(schema["type"], value)
    for keyword, rule in schema.items():
        if keyword in _WITHOUT_RULE:
            continue
        if keyword == "$ref":
            _validate(definitions, definitions[rule], value)
        elif keyword == "allOf":
            for inner in rule:
                _validate(definitions, inner, value)
        elif keyword == "if":
            branch = "then"
            try:
                _validate(definitions, rule, value)
            except SchemaError:
                branch = "else"
            _validate(definitions, schema.get(branch, {}), value)
        elif keyword in ("properties", "items", "prefixItems"):
            for key, inner in _member_schemas(keyword, rule, value):
                try:
                    _validate(definitions, inner, value[key])
                except SchemaError as error:
                    raise error.within(f"[{key}]" if type(key) is int else f".{key}") from None
        elif keyword == "required":
            if type(value) is dict and (missing := [name for name in rule if name not in value]):
                raise SchemaError("is missing", f".{missing[0]}")
        elif keyword == "additionalProperties" and rule is False:
            if type(value) is dict and (unknown := value.keys() - schema["properties"]):
                raise SchemaError(f"has the unknown field {describe_json(min(unknown))}")
        elif expected := _unmet(keyword, rule, value):
            raise SchemaError(f"is {describe_json(value)}; expected {expected}")


def _require_type(names: str | list[str], value: Any) -> None:
    allowed = [names] if isinstance(names, str) else names
    for name in allowed:
        if type(value) in _TYPES[name] and (type(value) is not float or math.isfinite(value)):
            return
    expected = " or ".join(_TYPE_WORDS.get(name, name) for name in allowed)
    raise SchemaError(f"is {describe_json(value)}; expected {expected}")


def _member_schemas(keyword: str, rule: Any, value: Any) -> Iterable[tuple[Any, Any]]:
    """Return the names or indices of the members that a keyword describes, with their schemas."""
    if keyword == "properties" and type(value) is dict:
        return [(name, rule[name]) for name in value if name in rule]
    if keyword == "items" and type(value) is list:
        return enumerate([rule] * len(value))
    if keyword == "prefixItems" and type(value) is list:
        return enumerate(rule[: len(value)])
    return []


def _unmet(keyword: str, rule: Any, value: Any) -> str | bool:
    """Return what a keyword expects, if the value violates it; else False.

    A bound lets values of other types pass, since the keyword `type` is there to reject them.
    """
    kind = type(value)
    is_number = kind is int or kind is float
    match keyword:
        case "minimum":
            return is_number and not value >= rule and f"{rule} or more"
        case "maximum":
            return is_number and not value <= rule and f"{rule} or less"
        case "exclusiveMinimum":
            return is_number and not value > rule and f"more than {rule}"
        case "minItems":
            return kind is list and len(value) < rule and f"at least {counted(rule, 'item')}"
        case "maxItems":
            return kind is list and len(value) > rule and f"at most {counted(rule, 'item')}"
        case "minLength":
            is_short = kind is str and len(value) < rule
            return is_short and f"text of at least {counted(rule, 'character')}"
        case "maxLength":
            is_long = kind is str and len(value) > rule
            return is_long and f"text of at most {counted(rule, 'character')}"
        case "pattern":
            pattern = rule.removeprefix("^").removesuffix("$")
            return kind is str and not re.fullmatch(pattern, value) and f"text like {pattern}"
        case "const":
            return (kind is not type(rule) or value != rule) and describe_json(rule)
        case "enum":
            return (kind is not type(rule[0]) or value not in rule) and " or ".join(map(str, rule))
    raise KeyError(f"no rule for {keyword}: {rule}")

"""Validates JSON values against a JSON Schema (draft 2020-12), with the package jsonschema.

The checks are stricter than the standard: 1.0 is not an integer, and numbers are finite.
"""

from __future__ import annotations

import functools
import json
import math
from collections.abc import Callable
from typing import Any

from hpcai.common.text import short_repr

Check = Callable[[Any], None]
"""A function that raises SchemaError unless a value fits the schema."""

MAX_DEPTH = 32
"""The limit for levels of nested arrays and objects."""

_EXPECTED = {
    "minimum": "{} or more",
    "maximum": "{} or less",
    "exclusiveMinimum": "more than {}",
    "minItems": "a length of at least {}",
    "maxItems": "a length of at most {}",
    "minLength": "a length of at least {}",
    "maxLength": "a length of at most {}",
    "pattern": "text like {}",
}
"""What a keyword expects. The library's messages hold the whole value, which may have megabytes."""


class SchemaError(ValueError):
    """A value does not fit the schema.

    Args:
        problem: what is wrong with the value.
        field: the value's path.
    """

    def __init__(self, problem: str, field: str = ""):
        super().__init__(f"{field.lstrip('.')} {problem}".lstrip())
        self.field = field


def check(schema: dict[str, Any]) -> Check:
    """Return a function that checks values against a schema."""
    import jsonschema  # here, since only rank 0 checks manifests

    definitions = {f"#/$defs/{name}": inner for name, inner in schema.get("$defs", {}).items()}

    def follow(validator: Any, reference: str, value: Any, _: Any) -> Any:
        # The library resolves each reference anew, which makes a large manifest 4 times slower.
        return validator.descend(value, definitions[reference])

    standard = jsonschema.Draft202012Validator
    types = standard.TYPE_CHECKER.redefine_many({"integer": _is_integer, "number": _is_number})
    strict = jsonschema.validators.extend(standard, {"$ref": follow}, type_checker=types)
    return functools.partial(_validate, strict(schema))


def _is_integer(_: Any, value: Any) -> bool:
    return type(value) is int


def _is_number(_: Any, value: Any) -> bool:
    return type(value) is int or (type(value) is float and math.isfinite(value))


def _validate(validator: Any, value: Any) -> None:
    """Raise SchemaError for the first part of the value that does not fit."""
    for error in validator.iter_errors(value):
        field = error.json_path.removeprefix("$")
        keyword, rule = error.validator, error.validator_value
        if keyword == "required":
            missing = next(name for name in rule if name not in error.instance)
            raise SchemaError("is missing", f"{field}.{missing}")
        if keyword == "additionalProperties":
            unknown = min(error.instance.keys() - error.schema["properties"])
            raise SchemaError(f"has the unknown field {describe_json(unknown)}", field)
        shown = " or ".join(map(str, rule)) if isinstance(rule, list) else rule
        expected = _EXPECTED.get(keyword, "{}").format(shown)
        raise SchemaError(f"is {describe_json(error.instance)}; expected {expected}", field)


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
    if value is None or type(value) is bool:
        return json.dumps(value)
    return short_repr(value)

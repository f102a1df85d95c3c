"""Parses JSON bodies so that other threads keep running.

pydantic's own parser holds the GIL until it is done.
"""

from __future__ import annotations

import json
import re
from typing import TypeVar

from pydantic import BaseModel

from hpcai.tools.serve import errors
from hpcai.tools.serve.errors import HttpError

MANY_VALUES = 1 << 18
"""A body with more commas is parsed in a way that is slower, but lets other threads run."""

_LONE_SURROGATE = re.compile(rb"\\ud(?:[89ab]..(?!\\ud[c-f])|(?<!\\ud[89ab]..\\ud)[c-f])")

Body = TypeVar("Body", bound=BaseModel)


def parse_body(kind: type[Body], raw: bytes) -> Body:
    """Return the object in a JSON text. Raises: pydantic's ValidationError; HttpError."""
    errors.check_json_size(raw)
    if raw.count(b",") <= MANY_VALUES:
        return kind.model_validate_json(raw)
    try:
        if b"\\u" in raw and _LONE_SURROGATE.search(raw.replace(rb"\\", b"  ").lower()):
            raise ValueError("lone surrogate in a hex escape")
        content = json.loads(raw.decode(), parse_int=_integer, parse_float=_float)
    except (ValueError, RecursionError) as error:
        raise HttpError(400, f"the body is invalid: Invalid JSON: {str(error)[:200]}") from None
    return kind.model_validate(content)


# Python switches threads only in Python code, so the parser calls these functions instead of the
# built-in types.


def _integer(text: str) -> int:
    return int(text)


def _float(text: str) -> float:
    return float(text)

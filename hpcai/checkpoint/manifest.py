"""The manifest of a checkpoint as a file. All of it is checked before any field is used.

manifest.schema.json beside this file, a JSON Schema (draft 2020-12), defines the fields. consistency.py checks them against each
other. The last field is a checksum of all bytes before it, so that damage is found before the JSON is parsed.
"""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from hpcai.checkpoint import consistency, schema
from hpcai.checkpoint.naming import MANIFEST
from hpcai.checkpoint.schema import SchemaError
from hpcai.checkpoint.shards import checksum
from hpcai.core.text import counted
from hpcai.errors import CheckpointError

FORMAT = 2
"""The format of a checkpoint that the last released version can read (tests/released/test_data.py compares)."""

NEW_MODELS_FORMAT = 3
"""The format of a checkpoint whose model or samples that version would misread: see `format_for`."""

NODE_RESIDUALS_FORMAT = 4
"""The format of a checkpoint that has a residual for each node."""

NEWEST_FORMAT = 5
"""The format of a checkpoint with state that readers of lower formats would leave out: the rows of tokens that a LoRA run trains,
the array `untrained`, which has a module's buffers and frozen parameters, or a table's hashed spellings and kept last row.
"""

LARGEST_BYTES, MAX_VALUES = 1 << 24, 1_000_000
"""Limits of a manifest: bytes and JSON values. A run of a shard takes 100 bytes, so that some 150,000 runs fit."""

_SEAL = ',\n "checksum": "'
_SEALED = re.compile(rb',\n "checksum": "([0-9a-f]{32})"}\n')
_SEAL_BYTES = len(_SEAL) + 32 + 3
_BEGINNING = re.compile(rb'\s*\{\s*"format"\s*:\s*([0-9]{1,9})\b')


class NewerFormat(SchemaError):
    """A manifest has a higher format than NEWEST_FORMAT. The manifest is not damaged."""


def format_for(meta: dict[str, Any], arrays: Iterable[str] = ()) -> int:
    """Return the lowest format whose readers understand a checkpoint's model and encoding, and arrays of these names."""
    identity = meta.get("identity") or {}
    names = set(arrays)
    if "lora_tokens" in identity or "untrained" in names:
        return NEWEST_FORMAT
    encoding = meta.get("encoding") or {}
    hashes_spellings = any({"verbatim", "verbatim_numbers"} & {*column} for column in encoding.get("columns") or ())
    if hashes_spellings or "checked_total" in encoding:
        return NEWEST_FORMAT
    if any(name.startswith("residual.") for name in names):
        return NODE_RESIDUALS_FORMAT
    if "base" in identity or identity.get("model") == "llama" or identity.get("architecture"):
        return NEW_MODELS_FORMAT
    described = [*(encoding.get("columns") or ()), encoding.get("label") or {}]
    is_new = encoding.get("missing") or {"scales", "split", "no_header"} & {*encoding} or {"hash_bits", "missing"} <= {*encoding}
    has_new_columns = any({"date", "decimal", "unit", "columns"} & {*column} for column in described)
    return NEW_MODELS_FORMAT if is_new or has_new_columns else FORMAT


def write(fields: dict[str, Any]) -> bytes:
    """Return the file's bytes, with their checksum at the end. Raises: CheckpointError if `read` would refuse the file."""
    try:
        text = json.dumps(fields, allow_nan=False)[:-1]
    except ValueError as error:
        raise CheckpointError(f"{MANIFEST} cannot be written: {error}") from None
    raw = f'{text}{_SEAL}{checksum(text.encode())}"}}\n'.encode()
    if len(raw) > LARGEST_BYTES or _values(raw) > MAX_VALUES:
        size = f"{len(raw):,} bytes for {counted(len(fields['shards']), 'shard')}"
        raise CheckpointError(f"{MANIFEST} would have {size}, more than can be read again: the shards have too many runs")
    return raw


def read(raw: bytes, name: str) -> dict[str, Any]:
    """Return a manifest's fields, checked.

    raw: the file's first LARGEST_BYTES + 1 bytes; name: the checkpoint's. Raises: Refused, which names the field.
    """
    fields = _parsed(raw)
    if schema.depth(fields.get("meta")) > schema.MAX_DEPTH:
        raise SchemaError(f"has more than {schema.MAX_DEPTH} levels of nested lists and objects", "meta")
    _check()(fields)
    consistency.check(fields, name)
    return fields


@functools.cache
def schema_file() -> dict[str, Any]:
    """Return the published JSON Schema of manifests."""
    return json.loads(Path(__file__).with_name("manifest.schema.json").read_bytes())


@functools.cache
def _check() -> schema.Check:
    return schema.check(schema_file())


def _values(raw: bytes) -> int:
    """Return an upper bound of the number of JSON values, mostly exact: it bounds the cost of parsing before parsing."""
    return raw.count(b",") + raw.count(b":") + raw.count(b"[") + raw.count(b"{")


def _parsed(raw: bytes) -> dict[str, Any]:
    """Return the parsed JSON, after checks of its size, checksum and format. Raises: Refused."""
    sealed = _SEALED.fullmatch(raw, max(0, len(raw) - _SEAL_BYTES))
    is_damaged = sealed is not None and checksum(raw[:-_SEAL_BYTES]) != sealed[1].decode()
    if (begins := _BEGINNING.match(raw)) and int(begins[1]) > NEWEST_FORMAT and not is_damaged:
        raise NewerFormat(f"has format {int(begins[1])}; this version reads formats up to {NEWEST_FORMAT}")
    if len(raw) > LARGEST_BYTES:
        raise SchemaError(f"has more than {LARGEST_BYTES:,} bytes")
    if not raw.isascii():
        raise SchemaError("has bytes that are not ASCII")
    if sealed is None:
        raise SchemaError(f"is damaged or of another version: it does not end with a checksum as format {FORMAT} does")
    if is_damaged:
        raise SchemaError("differs from its checksum")
    if _values(raw) > MAX_VALUES:
        raise SchemaError(f"has more than {MAX_VALUES:,} values")
    try:
        fields = json.loads(raw.decode("ascii"), object_pairs_hook=_unique_fields, parse_constant=str)
    except RecursionError:
        raise SchemaError("has too many levels of nested lists or objects") from None
    except SchemaError:
        raise
    except json.JSONDecodeError as error:
        raise SchemaError(f"is not JSON ({error})") from None
    except ValueError:
        raise SchemaError("has a number of thousands of digits") from None
    if not isinstance(fields, dict) or fields.get("format") not in range(FORMAT, NEWEST_FORMAT + 1):
        stated = schema.describe_json(fields.get("format")) if isinstance(fields, dict) else schema.describe_json(fields)
        raise SchemaError(f"is of another version: its manifest does not say format {FORMAT} but {stated}")
    return fields


def _unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return a JSON object as a dict. Raises: Refused if a name comes twice."""
    fields = dict(pairs)
    if len(fields) != len(pairs):
        names = [name for name, _ in pairs]
        raise SchemaError(f"has the field {schema.describe_json(next(name for name in names if names.count(name) > 1))} twice")
    return fields

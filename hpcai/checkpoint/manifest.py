"""The manifest of a checkpoint as a file. All of it is checked before any field is used.

manifest.schema.json beside this file, a JSON Schema (draft 2020-12), defines the fields.
consistency.py checks them against each other. The last field is a checksum of all bytes before it,
so that damage is found before the JSON is parsed.
"""

from __future__ import annotations

import functools
import json
import re
from pathlib import Path
from typing import Any

from hpcai.checkpoint import boxes, consistency, schema
from hpcai.checkpoint.contents import ArraySpan, FlatLayout, Manifest, Shard
from hpcai.checkpoint.naming import MANIFEST
from hpcai.checkpoint.schema import SchemaError
from hpcai.checkpoint.shards import checksum
from hpcai.common.text import counted
from hpcai.common.urls import without_secrets
from hpcai.errors import CheckpointError

FORMAT = 10
"""The format that this version writes."""

OLDEST_FORMAT = 2
"""The oldest format that it reads. migration.py says how the formats differ."""

MAX_BYTES = 1 << 24
MAX_VALUES = 1_000_000
"""The limit of a manifest's JSON values.

A shard takes 12 values and 11 for each array, and the record of an epoch about 12.
"""

_MAY_HOLD_URLS = ("identity", "options", "provenance", "parents", "base")

_TRAILER = ',\n "checksum": "'
_TRAILER_PATTERN = re.compile(rb',\n "checksum": "([0-9a-f]{32})"}\n')
_TRAILER_BYTES = len(_TRAILER) + 32 + len('"}\n')  # a checksum has 32 digits
_BEGINNING = re.compile(rb'\s*\{\s*"format"\s*:\s*([0-9]{1,9})\b')


class NewerFormat(SchemaError):
    """A manifest has a higher format than FORMAT. The manifest is not damaged."""


def encode(manifest: Manifest) -> bytes:
    """Return the bytes of a manifest's file. Raises: CheckpointError, as `write`."""
    layouts = [[layout.size, layout.parts] for layout in manifest.layouts]
    fields = {
        "format": FORMAT,
        "kind": manifest.kind,
        "step": manifest.step,
        "meta": manifest.meta,
        "layouts": layouts,
        "shards": [_encode_shard(shard) for shard in manifest.shards],
    }
    return write(fields)


def decode(raw: bytes, name: str) -> Manifest:
    """Parse and check a manifest of any format that this version reads.

    Args:
        raw: the file's first MAX_BYTES + 1 bytes.
        name: the checkpoint's name.
    Raises: SchemaError, which names the field.
    """
    fields = read(raw)
    consistency.check(fields, name)
    layouts = [
        FlatLayout(size, tuple(boxes.part(*part) for part in parts))
        for size, parts in fields["layouts"]
    ]
    shards = [_decode_shard(entry) for entry in fields["shards"] if "spans" in entry]
    if fields["format"] < FORMAT:
        from hpcai.checkpoint import migration

        migration.upgrade(fields)
        shards = shards or migration.rank_shards(fields)
    # Exports, cards and later checkpoints copy these entries, whose URLs may hold a password.
    meta = fields["meta"]
    meta |= {key: without_secrets(meta[key]) for key in _MAY_HOLD_URLS if key in meta}
    manifest = Manifest(fields["kind"], fields["step"], meta, layouts, shards)
    consistency.check_shards(manifest)
    return manifest


def _encode_shard(shard: Shard) -> dict[str, Any]:
    """Return a shard's entry in the manifest; a range of copies becomes [start, stop, step]."""
    spans = []
    for *fields, copies in shard.spans:
        bounds = [[numbers.start, numbers.stop, numbers.step] for numbers in copies]
        spans.append([*fields, bounds])
    return {
        "file": shard.file,
        "bytes": shard.nbytes,
        "header": [shard.header_bytes, shard.header_checksum],
        "spans": spans,
    }


def _decode_shard(entry: dict[str, Any]) -> Shard:
    """Return the shard of an entry that `_encode_shard` made."""
    spans = []
    for *fields, bounds in entry["spans"]:
        copies = tuple(range(*numbers) for numbers in bounds)
        spans.append(ArraySpan(*fields)._replace(copies=copies))
    header_bytes, header_checksum = entry["header"]
    return Shard(entry["file"], entry["bytes"], header_bytes, header_checksum, tuple(spans))


def write(fields: dict[str, Any]) -> bytes:
    """Return the file's bytes, with their checksum at the end.

    Raises: CheckpointError if `read` would refuse the file.
    """
    try:
        text = json.dumps(fields, allow_nan=False).removesuffix("}")
    except ValueError as error:
        raise CheckpointError(f"{MANIFEST} cannot be written: {error}") from None
    raw = f'{text}{_TRAILER}{checksum(text.encode())}"}}\n'.encode()
    if len(raw) > MAX_BYTES or _count_values(raw) > MAX_VALUES:
        size = (
            f"{len(raw):,} bytes and {_count_values(raw):,} values for "
            f"{counted(len(fields['shards']), 'shard')}"
        )
        raise CheckpointError(
            f"{MANIFEST} would have {size}; expected at most {MAX_BYTES:,} and {MAX_VALUES:,}"
        )
    return raw


def read(raw: bytes) -> dict[str, Any]:
    """Return the fields of a manifest's file, which fit the schema.

    Raises: SchemaError, which names the field.
    """
    fields = _parse(raw)
    if schema.depth(fields.get("meta")) > schema.MAX_DEPTH:
        raise SchemaError(
            f"has more than {schema.MAX_DEPTH} levels of nested lists and objects", "meta"
        )
    _schema_validator()(fields)
    return fields


@functools.cache
def schema_file() -> dict[str, Any]:
    """Return the published JSON Schema of manifests."""
    return json.loads(Path(__file__).with_name("manifest.schema.json").read_bytes())


@functools.cache
def _schema_validator() -> schema.Check:
    return schema.check(schema_file())


def _count_values(raw: bytes) -> int:
    """Return a tight upper bound on the number of JSON values, which limits the cost of parsing."""
    return sum(map(raw.count, b",:[{"))


def _parse(raw: bytes) -> dict[str, Any]:
    """Return the parsed JSON, after checks of its size, checksum and format.

    Raises: SchemaError.
    """
    trailer = _TRAILER_PATTERN.fullmatch(raw, max(0, len(raw) - _TRAILER_BYTES))
    is_damaged = trailer is not None and checksum(raw[:-_TRAILER_BYTES]) != trailer[1].decode()
    format_field = _BEGINNING.match(raw)
    if format_field and int(format_field[1]) > FORMAT and not is_damaged:
        version = int(format_field[1])
        raise NewerFormat(f"has format {version}; this version reads formats up to {FORMAT}")
    if len(raw) > MAX_BYTES:
        raise SchemaError(f"has more than {MAX_BYTES:,} bytes")
    if not raw.isascii():
        raise SchemaError("has bytes that are not ASCII")
    if trailer is None:
        raise SchemaError(
            "is damaged or of another version: it does not end with a checksum as format "
            f"{OLDEST_FORMAT} does"
        )
    if is_damaged:
        raise SchemaError("differs from its checksum")
    if _count_values(raw) > MAX_VALUES:
        raise SchemaError(f"has more than {MAX_VALUES:,} values")
    try:
        # NaN and Infinity become text, which the schema then rejects as numbers.
        fields = json.loads(
            raw.decode("ascii"), object_pairs_hook=_unique_fields, parse_constant=str
        )
    except RecursionError:
        raise SchemaError("has too many levels of nested lists or objects") from None
    except SchemaError:
        raise
    except json.JSONDecodeError as error:
        raise SchemaError(f"is not JSON ({error})") from None
    except ValueError:
        raise SchemaError("has a number of thousands of digits") from None
    if not isinstance(fields, dict) or fields.get("format") not in range(OLDEST_FORMAT, FORMAT + 1):
        stated = schema.describe_json(fields.get("format") if isinstance(fields, dict) else fields)
        raise SchemaError(
            f"is of another version: its manifest does not say format {OLDEST_FORMAT} to {FORMAT} "
            f"but {stated}"
        )
    return fields


def _unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return a JSON object as a dict. Raises: SchemaError if a name comes twice."""
    fields = dict(pairs)
    if len(fields) != len(pairs):
        names = [name for name, _ in pairs]
        duplicate = next(name for name in names if names.count(name) > 1)
        raise SchemaError(f"has the field {schema.describe_json(duplicate)} twice")
    return fields

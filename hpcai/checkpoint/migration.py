"""Turns the manifest of any stored format into the present form, when a checkpoint is opened.

    formats   what differs
    2 to 5    no `kind`; a shard for each rank, whose runs the manifest lists
    2         some lack `inputs`, and some options of the model
    2 to 7    the arrays of a field's cells are in the manifest, as zlib and base64
    2 to 8    the rules for axes and fill values follow from the format
    2 to 9    a table without `text_encoding` need not be UTF-8
    9         these rules have numbers in place of names

What only the run's data can tell is added later, by data/migration.py.
"""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Sequence
from math import prod
from typing import Any

import numpy as np

from hpcai.checkpoint import shards
from hpcai.checkpoint.contents import Kind, Shard, spans_of
from hpcai.checkpoint.schema import SchemaError
from hpcai.checkpoint.shards import LENGTH_BYTES, StoredRun
from hpcai.common import cells

GUESSED = "guessed"
"""The `text_encoding` of tables whose content decided it; data/migration.py has this codec."""

_FILL_RULES = {"0.4": "nonzero", "0.5": "stated", "0.6": "inferred"}
"""The name of each rule for fill values that format 9 stores; see data/loading/formats/fills.py."""

_BY_NAMES = "cells_by_dim", "raw_times", "time_by_name_part", "time_last", "no_axis_attributes"
_AXIS_RULES = {
    1: (*_BY_NAMES, "fields_on_maps", "undated_snapshots"),
    2: _BY_NAMES,
    3: ("fields_on_maps",),
    4: (),
}
"""The rules for each "rule" that format 9 stores; see data/loading/formats/axis_rules.py."""

_MODEL_OPTIONS = {
    "image_channels": None,
    "hidden_width": None,
    "head_width": None,
    "gelu": "exact",
    "validation": None,
    "quantize": None,
}
"""The options that a manifest without `inputs` lacks too, with the values that apply to it."""


def upgrade(fields: dict[str, Any]) -> None:
    """Change a consistent manifest of format 9 or lower in place, apart from its shards.

    Raises: SchemaError.
    """
    meta = fields["meta"]
    if fields["format"] < 6:
        fields["kind"] = _kind_of(fields)
    if fields["kind"] == "training" and "inputs" not in meta:
        meta["identity"] = _MODEL_OPTIONS | meta["identity"]
    encoding = meta.get("encoding") or {}
    if "columns" in encoding and "files" not in encoding:  # a table that no loader has read
        encoding.setdefault("text_encoding", GUESSED)
    _unpack_cells(meta)
    _name_rules(meta, fields["format"])


def _kind_of(fields: dict[str, Any]) -> Kind:
    meta = fields["meta"]
    if "reinforcement" in meta:
        return "agent"
    if "embeddings" in meta:
        return "embeddings"
    return "model" if fields["step"] == 0 and "options" not in meta else "training"


def _unpack_cells(meta: dict[str, Any]) -> None:
    """Replace the texts that hold the values of a field's cells by arrays."""
    for name, fields, key in cells.places(meta.get("encoding")):
        if fields[key].startswith(cells.PREFIX):
            continue
        dtype = np.dtype("i1" if key == "mask" else "<f4")
        count = prod(fields.get("shape") or meta.get("inputs", {}).get("shape", ()))
        try:
            packed = base64.b64decode(fields[key])
            # The limit keeps a short text from filling the memory.
            content = zlib.decompressobj().decompress(packed, count * dtype.itemsize + 1)
            fields[key] = cells.CellArray.of(np.frombuffer(content, dtype).reshape(count))
        except (ValueError, OverflowError, zlib.error):
            raise SchemaError(
                f"does not have a value for each cell in {name}", "meta.encoding"
            ) from None


def _name_rules(meta: dict[str, Any], format: int) -> None:
    """Give a run the named rules by which it has read HDF5, NetCDF and Zarr."""
    encoding = meta.get("encoding") or {}
    if axes := encoding.get("axes"):
        number = axes.pop("rule", 2 if format == 8 else 1)
        axes["rules"] = [*_AXIS_RULES[number]]
    files = encoding.get("files", {})
    # Only these kinds of files have "sorted". The loaders of an hpcai.Run may read any kind.
    for record in files if files.get("sorted") else {}, meta.get("state", {}):
        if format < 9:
            record.setdefault("fills", "stated" if format == 8 else "nonzero")
        if record.get("fills") in _FILL_RULES:
            record["fills"] = _FILL_RULES[record["fills"]]


def rank_shards(fields: dict[str, Any]) -> list[Shard]:
    """Return the shards of a manifest of formats 2 to 5. Raises: SchemaError."""
    mesh = fields["meta"]["mesh"]
    return [_rank_shard(f"shards[{i}]", entry, mesh) for i, entry in enumerate(fields["shards"])]


def _rank_shard(field: str, entry: dict[str, Any], mesh: dict[str, int]) -> Shard:
    """Return one shard, after the checks that `is_rank_header` cannot make later."""
    rank = entry["rank"]
    stage = rank // (mesh["dp"] * mesh["tp"])
    layout = stage * mesh["tp"] + rank % mesh["tp"]
    if entry["layout"] != layout:
        raise SchemaError(
            f"is {entry['layout']}; the layout of rank {rank} is {layout}", f"{field}.layout"
        )
    header_bytes, header_checksum = entry["header"]
    runs = [StoredRun(*run)._replace(layout=layout) for run in entry["runs"]]
    if not all(map(shards.has_possible_length, runs)):
        raise SchemaError("have one of an impossible length", f"{field}.runs")
    if runs != shards.with_offsets(runs, header_bytes):
        raise SchemaError("do not lie one after the other behind the header", f"{field}.runs")
    return Shard(
        entry["file"], entry["bytes"], header_bytes, header_checksum, spans_of(runs), tuple(runs)
    )


def is_rank_header(raw: bytes, runs: Sequence[StoredRun]) -> bool:
    """Return whether these bytes are the header of a rank's shard with these runs."""
    entries = shards.tensors(run._replace(layout=0) for run in runs)
    expected = json.dumps(entries, separators=(",", ":")).encode()
    stated_length = int.from_bytes(raw[:LENGTH_BYTES], "little")
    padded_text = raw[LENGTH_BYTES:]
    return stated_length == len(padded_text) and padded_text.rstrip(b" ") == expected

"""Checks a manifest's fields against each other and against the files of its checkpoint.

All checks work on integers and names, before an array is allocated or a shard is opened. Their time
grows like that of sorting the manifest's entries.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import groupby
from math import prod
from operator import itemgetter
from typing import Any

from hpcai.checkpoint import naming
from hpcai.checkpoint.boxes import Box
from hpcai.checkpoint.contents import ArraySpan, Manifest, Shard
from hpcai.checkpoint.schema import SchemaError, describe_json
from hpcai.checkpoint.shards import itemsize
from hpcai.common import cells
from hpcai.common.arena import ALIGN
from hpcai.common.integers import ceil_div, round_up
from hpcai.common.text import counted

PARTIAL = ("memory", "residual", "owed")
"""The arrays that may lack elements: compression residuals, which only some parameters have.

"memory" is a rank's residual, "residual" a node's, and "owed" that of a chunk's owner.
"""

WITHOUT_LAYOUT = ("reducer.", "levels", "untrained", "state.", "cells.")
"""Prefixes of the names of arrays that are not laid out like the parameters."""

REQUIRED_FIELDS: dict[str, tuple[str, ...]] = {
    "number": ("mean", "deviation"),
    "numbers": ("values", "columns"),
    "array": ("shape", "scales", "scale_shape"),
    "hashed": (),
}
"""The fields that describe a column or label of each kind, besides its name.

Other kinds need "values".
"""


def check(fields: dict[str, Any], name: str) -> None:
    """Check that a manifest that fits the schema is consistent, apart from its shards.

    `name` is the checkpoint's name. Raises: SchemaError.
    """
    meta = fields["meta"]
    layouts = fields["layouts"]
    step = fields["step"]
    if naming.in_order([name]) and name != naming.name_of(step):
        raise SchemaError(f"is {step}, in a checkpoint that is called {name}", "step")
    if fields.get("kind", "training") == "training":
        _check_progress(step, meta["progress"])
        _check_mesh(meta, len(layouts))
    elif len(layouts) != 1:
        raise SchemaError(
            f"has {len(layouts)}; expected 1 in a checkpoint of the kind {fields['kind']}",
            "layouts",
        )
    encoding = meta.get("encoding") or {"label": None}
    _check_encoding(encoding)
    _check_scales("meta.encoding", meta.get("inputs", {}) | encoding)
    _check_scales("meta.encoding.label", encoding["label"] or {})
    lora_settings = {"lora_rank", "lora_alpha", "lora_targets"}
    if "base" in meta["identity"] and not lora_settings <= meta["identity"].keys():
        raise SchemaError(
            "names a base model, but lacks the settings of its adapters", "meta.identity"
        )
    shapes = _parameter_shapes(meta["identity"]["parameters"])
    boxes_by_name: dict[str, set[Box]] = {name: set() for name in shapes}
    for i, (size, parts) in enumerate(layouts):
        _check_parts(f"layouts[{i}]", size, parts, shapes, boxes_by_name)
    for name, shape in shapes.items():
        if not _tiled(sorted(boxes_by_name[name]), shape):
            raise SchemaError(
                f"do not have each element of the parameter {describe_json(name)} of shape "
                f"{shape} exactly once",
                "layouts",
            )


def check_shards(manifest: Manifest) -> None:
    """Check that the shards together hold complete arrays of the manifest's layouts.

    Raises: SchemaError.
    """
    spans: dict[tuple[int, str], list[ArraySpan]] = {}
    dtypes: dict[str, str] = {}
    seen = set[str]()
    for i, shard in enumerate(manifest.shards):
        if shard.file in seen:
            raise SchemaError(
                f"is {describe_json(shard.file)}, which is also an earlier shard's file",
                f"shards[{i}].file",
            )
        seen.add(shard.file)
        _check_shard(f"shards[{i}]", shard, len(manifest.layouts))
        for span in shard.spans:
            if dtypes.setdefault(span.array, span.dtype) != span.dtype:
                raise SchemaError(
                    f"have {span.array} as {span.dtype} and as {dtypes[span.array]}", "shards"
                )
            spans.setdefault((span.layout, span.array), []).append(span)
    for (layout, _), array_spans in spans.items():
        copies = _count_copies(array_spans, learners(manifest.meta))
        _check_elements(array_spans, copies, manifest.layouts[layout].size)
    layout_counts = Counter(array for _, array in spans)
    nonempty_layouts = sum(layout.size > 0 for layout in manifest.layouts)
    for array in {"params", *dtypes}:
        if array.startswith(("params", "optimizer.")) and layout_counts[array] != nonempty_layouts:
            raise SchemaError(
                f"have {array} of {layout_counts[array]} layouts instead of {nonempty_layouts}",
                "shards",
            )
    _check_levels(manifest)
    for name, fields, key in cells.places(manifest.meta.get("encoding")):
        count = prod(fields.get("shape") or manifest.meta.get("inputs", {}).get("shape", ()))
        elements = sum(span.elements for span in spans.get((0, name), ()))
        expected = count, "int8" if key == "mask" else "float32"
        has_values = isinstance(fields[key], cells.CellArray)
        if not has_values and (elements, dtypes.get(name)) != expected:
            raise SchemaError(f"do not have a value for each cell in {name}", "shards")
    if manifest.kind == "state":
        index_offset = manifest.meta["state"]["index"]
        _check_state(index_offset, dtypes, spans.get((0, "state.shared"), []))


def file_problem(shards: Sequence[Shard], sizes: dict[str, int]) -> str:
    """Return what is wrong with the shards' files; empty if they match the manifest.

    `sizes` maps names to bytes, as from `Store.files`.
    """
    for shard in shards:
        file = shard.file
        expected = shard.nbytes
        size = sizes.get(file)
        if size is None:
            return f"{file} is missing"
        if size < 0:
            return f"{file} is not a regular file"
        if size != expected:
            return f"{file} is cut short" if size < expected else f"{file} is longer than it was"
    return ""


def _check_progress(step: int, progress: dict[str, Any]) -> None:
    """Check that the progress is at `step`, and that the steps of its history ascend."""
    if progress["step"] != step:
        raise SchemaError(f"is {progress['step']}, where step is {step}", "meta.progress.step")
    previous_step = 0
    for i, record in enumerate(progress["history"]):
        if not previous_step < record["step"] <= step:
            raise SchemaError(
                f"is {record['step']}; expected a step after {previous_step}, up to {step}",
                f"meta.progress.history[{i}].step",
            )
        previous_step = record["step"]


def _check_mesh(meta: dict[str, Any], layouts: int) -> None:
    """Check the mesh against the numbers of ranks, layouts, counters and pipeline stages."""
    mesh = meta["mesh"]
    if mesh["dp"] * mesh["tp"] * mesh["pp"] != meta["ranks"]:
        raise SchemaError(
            f"is {meta['ranks']}, where the mesh is {mesh['dp']} x {mesh['tp']} x {mesh['pp']}",
            "meta.ranks",
        )
    if learners(meta) < 1:
        raise SchemaError(
            f"is {meta['servers']}, where the mesh has dp={mesh['dp']}", "meta.servers"
        )
    for field, count in (("layouts", layouts), ("meta.counters", len(meta["counters"]))):
        if count != mesh["tp"] * mesh["pp"]:
            raise SchemaError(
                f"has {count}, where the mesh has {mesh['tp']} x {mesh['pp']} places", field
            )
    end = 0
    cut = meta.get("cut") or []
    for i, (start, stop) in enumerate(cut):
        if start != end or stop <= start:
            raise SchemaError(
                f"is {[start, stop]}; expected layers from {end} on", f"meta.cut[{i}]"
            )
        end = stop
    if len(cut) % mesh["pp"]:
        raise SchemaError(
            f"has {counted(len(cut), 'stage')}, where the mesh has pp={mesh['pp']}", "meta.cut"
        )


def _check_encoding(encoding: dict[str, Any]) -> None:
    """Check that each column and the label are described by the fields that their kind needs."""
    columns = encoding.get("columns") or []
    has_hashed = any(column and column["kind"] == "hashed" for column in columns)
    if has_hashed and "hash_bits" not in encoding:
        raise SchemaError("is missing, but there are hashed columns", "meta.encoding.hash_bits")

    label = encoding["label"]
    entries = [(f"columns[{i}]", column) for i, column in enumerate(columns)]
    if label:
        for i, column in enumerate(label.get("columns", [])):
            entries.append((f"label.columns[{i}]", column))
        entries.append(("label", label))
    for field, column in entries:
        kind = "" if column is None else column.get("kind", "")
        required = REQUIRED_FIELDS.get(kind, ("values",))
        keys = required if field == "label" else ("name", *required)
        if column is None or not all(key in column for key in keys):
            expected = " and ".join(("a name", *required))
            raise SchemaError(f"is not described by {expected}", f"meta.encoding.{field}")
        if "date" in column and "part" not in column:
            raise SchemaError("is of a date, but does not name its part", f"meta.encoding.{field}")


def _check_scales(field: str, fields: dict[str, Any]) -> None:
    """Check that the scales of an array fill their "scale_shape", which broadcasts to its shape."""
    dims = fields.get("scale_shape")
    if dims is None:
        return
    shape = fields.get("shape", [])
    broadcasts = len(dims) == len(shape) and all(
        a in (1, b) for a, b in zip(dims, shape, strict=True)
    )
    fits = broadcasts or prod(dims) in (1, prod(shape))
    if not fits or prod(dims) != len(fields.get("scales", ())):
        raise SchemaError("does not fit the scales and the shape", f"{field}.scale_shape")


def _parameter_shapes(parameters: list[Any]) -> dict[str, list[int]]:
    """Return the shapes of (name, shape) pairs by name. Raises: SchemaError for a repeated name."""
    shapes: dict[str, list[int]] = {}
    for i, (name, shape) in enumerate(parameters):
        if name in shapes:
            raise SchemaError(
                f"is {describe_json(name)}, which is also an earlier parameter's name",
                f"meta.identity.parameters[{i}][0]",
            )
        shapes[name] = shape
    return shapes


def _check_parts(
    field: str, size: int, parts: list[Any], shapes: dict[str, list[int]], into: dict[str, set[Box]]
) -> None:
    """Check that a layout's parts are boxes of existing parameters, placed as in an arena.

    The boxes are added to `into`, by the parameter's name.
    """
    end = 0
    for i, (name, shape, box, start) in enumerate(parts):
        part_field = f"{field}[1][{i}]"
        if shapes.get(name) != shape:
            qualifier = f"of shape {shapes[name]} " if name in shapes else "not "
            raise SchemaError(
                f"is {describe_json(name)} of shape {shape}, which is {qualifier}in "
                "meta.identity.parameters",
                part_field,
            )
        if not _is_within(box, shape):
            raise SchemaError(f"is {box}, of shape {shape}", f"{part_field}[2]")
        if start != end:
            raise SchemaError(f"is {start}; the part before ends at {end}", f"{part_field}[3]")
        end += round_up(prod(high - low for low, high in box), ALIGN)
        into[name].add(tuple((low, high) for low, high in box))
    if size != end:
        raise SchemaError(f"is {size}; its parts end at {end}", f"{field}[0]")


def _is_within(box: Box, shape: Sequence[int]) -> bool:
    if len(box) != len(shape):
        return False
    return all(start <= stop <= length for (start, stop), length in zip(box, shape, strict=True))


def _tiled(boxes: Sequence[Box], shape: Sequence[int]) -> bool:
    """Return whether sorted boxes cover each element of an array of this shape exactly once.

    The array must be split along one dim after the other.

    >>> _tiled([((0, 2), (0, 1)), ((0, 2), (1, 3)), ((2, 4), (0, 3))], (4, 3))
    True
    >>> _tiled([((0, 2), (0, 1)), ((1, 4), (0, 3))], (4, 3))
    False
    >>> _tiled([((0, 3), (0, 3))], (4, 3)), _tiled([((0, 4), (0, 2))], (4, 3)), _tiled([], (4, 3))
    (False, False, False)
    """
    if not shape:
        return len(boxes) == 1
    end = 0
    for (start, stop), group in groupby(boxes, key=itemgetter(0)):
        if start != end or not _tiled([box[1:] for box in group], shape[1:]):
            return False
        end = stop
    return bool(boxes) and end == shape[0]


def _check_shard(field: str, shard: Shard, layouts: int) -> None:
    """Check that a shard's spans fill its file, and that each has the bytes for its elements."""
    for i, span in enumerate(shard.spans):
        span_field = f"{field}.spans[{i}]"
        if span.layout >= layouts:
            raise SchemaError(
                f"is {span.layout}, of {counted(layouts, 'layout')}", f"{span_field}[1]"
            )
        has_copies = span.array in ("memory", "residual") or span.array.startswith("replica.")
        if bool(span.copies) != has_copies or not all(span.copies):
            raise SchemaError(
                f"does not number the copies of {span.array} rightly", f"{span_field}[8]"
            )
        copies = max(1, sum(map(len, span.copies)))
        if span.elements > (span.stop - span.start) * copies:
            raise SchemaError(
                f"has {counted(span.elements, 'element')} from {span.start} to {span.stop}",
                span_field,
            )
        # An element that a bitmask leaves out still takes its one bit there.
        min_bytes = (span.elements - span.zeros) * itemsize(span.dtype) + span.zeros // 8
        if span.zeros > span.elements or span.nbytes < min_bytes:
            raise SchemaError(
                f"has {counted(span.nbytes, 'byte')} for {counted(span.elements, 'element')}",
                span_field,
            )
    end = shard.header_bytes + sum(span.nbytes for span in shard.spans)
    if shard.nbytes != end:
        raise SchemaError(f"is {shard.nbytes}; its runs end at {end}", f"{field}.bytes")


def _count_copies(spans: Sequence[ArraySpan], ranks: int) -> int:
    """Return the number of copies of one array of one layout, and check their numbering.

    There is one copy, or one for each node, or one for each rank that computes gradients.
    """
    ranges = [numbers for span in spans for numbers in span.copies]
    if not ranges:
        return 1
    array = spans[0].array
    layout = spans[0].layout
    count = 1 + max(numbers[-1] for numbers in ranges)
    listed = sum(map(len, ranges))  # several shards may have parts of a node's copy
    is_per_node = array == "residual"
    fits = (count <= min(listed, ranks)) if is_per_node else (count == listed == ranks)
    if not fits:
        found = f"{listed} copies of {array} of layout {layout}, numbered up to {count - 1}"
        raise SchemaError(f"have {found}, where {ranks} compute gradients", "shards")
    return count


def _check_elements(spans: Sequence[ArraySpan], copies: int, size: int) -> None:
    """Check that each copy of an array fills a layout of this size.

    The copies of a partial array need only have equally many elements.
    """
    array = spans[0].array
    layout = spans[0].layout
    elements = sum(span.elements for span in spans)
    end = max(span.stop for span in spans)
    if array.startswith(WITHOUT_LAYOUT):
        size = end
    if end > size:
        raise SchemaError(
            f"have {array} up to element {end}, where layout {layout} has {size}", "shards"
        )
    if array in PARTIAL:
        fits = elements <= copies * size and elements % copies == 0
    else:
        fits = elements == copies * size
    if not fits:
        each = f" in each of {copies} copies" if copies > 1 else ""
        raise SchemaError(
            f"have {counted(elements, 'element')} of {array}, where layout {layout} has "
            f"{size}{each}",
            "shards",
        )


def _check_levels(manifest: Manifest) -> None:
    """Check that the array `levels` has the bytes of the quantized parameters."""
    expected = sum(level_bytes(shape, dtype) for _, shape, dtype in manifest.meta.get("levels", []))
    stored = sum(
        span.elements for shard in manifest.shards for span in shard.spans if span.array == "levels"
    )
    if stored != expected:
        raise SchemaError(
            f"have {counted(stored, 'byte')} of levels, where meta.levels has {expected}", "shards"
        )


def _check_state(
    index_offset: int, dtypes: dict[str, str], shared_spans: Sequence[ArraySpan]
) -> None:
    """Check that the arrays of tracked state are bytes, and that its JSON index begins within them.

    `index_offset` is the byte offset of that index in the array state.shared, whose spans are
    `shared_spans`. `dtypes` has the dtype of every array, by name. Raises: SchemaError.
    """
    for array, dtype in dtypes.items():
        if not array.startswith("state.") or dtype != "int8":
            raise SchemaError(
                f"have {array} as {dtype} in a checkpoint of the kind state", "shards"
            )
    nbytes = max((span.stop for span in shared_spans), default=0)
    if index_offset >= nbytes:
        raise SchemaError(
            f"is {index_offset}, where state.shared has {counted(nbytes, 'byte')}",
            "meta.state.index",
        )


def level_bytes(shape: Sequence[int], dtype: str) -> int:
    """Return the bytes of a quantized parameter; two levels of int4 are a byte."""
    return prod(shape) if dtype == "int8" else ceil_div(prod(shape), 2)


def learners(meta: dict[str, Any]) -> int:
    """Return the number of data-parallel ranks that compute gradients: all but the servers."""
    if "mesh" not in meta:
        return 1
    count: int = meta["mesh"]["dp"] - meta.get("servers", 0)
    return count

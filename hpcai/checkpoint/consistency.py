"""Checks of a manifest's fields against each other and against the files of its checkpoint, on integers and names only.

All checks run before an array is allocated or a shard is opened. Their time grows like that of sorting the manifest's entries.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import groupby
from math import prod
from operator import itemgetter
from typing import Any

from hpcai.checkpoint import boxes, naming
from hpcai.checkpoint.boxes import Box
from hpcai.checkpoint.schema import SchemaError, describe_json
from hpcai.checkpoint.shards import LONGEST_BYTES, StoredRun, itemsize
from hpcai.core.arena import ALIGN
from hpcai.core.text import counted

LARGEST_PADDING_BYTES, LARGEST_ENTRY_BYTES = 4096 + 64, 200
"""Limits of a shard's header: bytes around all entries, and of one run's entry without the array's name. The header's content is
compared when it is read.
"""

REQUIRED_FIELDS: dict[str, tuple[str, ...]] = {"number": ("mean", "deviation"), "numbers": ("values", "columns"), "hashed": ()}
"""The fields that describe a column or label of each kind, besides its name. Other kinds need "values"."""

Runs = dict[tuple[int, str], list[tuple[int, StoredRun]]]
"""For each (layout, array): pairs of a rank and a run that the rank wrote."""


def check(fields: dict[str, Any], name: str) -> None:
    """Check that the fields of a manifest that fits the schema are consistent. name: the checkpoint's. Raises: SchemaError."""
    meta, layouts = fields["meta"], fields["layouts"]
    _steps(fields["step"], name, meta["progress"])
    _mesh(meta, len(layouts))
    _encoding(meta.get("encoding") or {"label": None})
    if "base" in meta["identity"] and not {"lora_rank", "lora_alpha", "lora_targets"} <= meta["identity"].keys():
        raise SchemaError("names a base model, but lacks the settings of its adapters", "meta.identity")
    shapes = _shapes(meta["identity"]["parameters"])
    shared: dict[str, set[Box]] = {name: set() for name in shapes}
    for i, (size, parts) in enumerate(layouts):
        _parts(f"layouts[{i}]", size, parts, shapes, shared)
    for name, shape in shapes.items():
        if not _tiled(sorted(shared[name]), shape):
            raise SchemaError(
                f"do not have each element of the parameter {describe_json(name)} of shape {shape} exactly once", "layouts"
            )
    runs: Runs = {}
    ranks = set[int]()
    for i, shard in enumerate(fields["shards"]):
        _shard(f"shards[{i}]", shard, meta, runs)
        if shard["rank"] in ranks:
            raise SchemaError(f"is {shard['rank']}, which is also the rank of an earlier shard", f"shards[{i}].rank")
        ranks.add(shard["rank"])
    _arrays(runs, [size for size, _ in layouts], meta["mesh"])
    _levels(runs, meta.get("levels", []))
    _per_rank_arrays(runs, learners(meta))
    _per_node_arrays(runs, learners(meta))


def files(fields: dict[str, Any], sizes: dict[str, int]) -> str:
    """Return what is wrong with the shards' files; empty if they match the manifest. sizes: bytes by name (`Store.files`)."""
    for shard in fields["shards"]:
        file, expected = shard["file"], shard["bytes"]
        size = sizes.get(file)
        if size is None:
            return f"{file} is missing"
        if size < 0:
            return f"{file} is no regular file"
        if size != expected:
            return f"{file} is cut short" if size < expected else f"{file} is longer than it was"
    return ""


def _steps(step: int, name: str, progress: dict[str, Any]) -> None:
    if naming.in_order([name]) and name != naming.name_of(step):
        raise SchemaError(f"is {step}, in a checkpoint that is called {name}", "step")
    if progress["step"] != step:
        raise SchemaError(f"is {progress['step']}, where step is {step}", "meta.progress.step")
    before = 0
    for i, record in enumerate(progress["history"]):
        if not before < record["step"] <= step:
            raise SchemaError(
                f"is {record['step']}; expected a step after {before}, up to {step}", f"meta.progress.history[{i}].step"
            )
        before = record["step"]


def _mesh(meta: dict[str, Any], layouts: int) -> None:
    mesh = meta["mesh"]
    if mesh["dp"] * mesh["tp"] * mesh["pp"] != meta["ranks"]:
        raise SchemaError(f"is {meta['ranks']}, where the mesh is {mesh['dp']} x {mesh['tp']} x {mesh['pp']}", "meta.ranks")
    if learners(meta) < 1:
        raise SchemaError(f"is {meta['servers']}, where the mesh has dp={mesh['dp']}", "meta.servers")
    for field, count in (("layouts", layouts), ("meta.counters", len(meta["counters"]))):
        if count != mesh["tp"] * mesh["pp"]:
            raise SchemaError(f"has {count}, where the mesh has {mesh['tp']} x {mesh['pp']} places", field)
    end, cut = 0, meta.get("cut") or []
    for i, (start, stop) in enumerate(cut):
        if start != end or stop <= start:
            raise SchemaError(f"is {[start, stop]}; expected layers from {end} on", f"meta.cut[{i}]")
        end = stop
    if len(cut) % mesh["pp"]:
        raise SchemaError(f"has {counted(len(cut), 'stage')}, where the mesh has pp={mesh['pp']}", "meta.cut")


def _encoding(encoding: dict[str, Any]) -> None:
    if any(column and column["kind"] == "hashed" for column in encoding.get("columns") or []) and "hash_bits" not in encoding:
        raise SchemaError("is missing, but there are hashed columns", "meta.encoding.hash_bits")
    columns = [(f"columns[{i}]", column) for i, column in enumerate(encoding.get("columns") or [])]
    columns += [(f"label.columns[{i}]", column) for i, column in enumerate((encoding["label"] or {}).get("columns", []))]
    for field, meaning in (*columns, *([("label", encoding["label"])] if encoding["label"] else [])):
        required = REQUIRED_FIELDS.get((meaning or {}).get("kind", ""), ("values",))
        if meaning is None or (field != "label" and "name" not in meaning) or not all(name in meaning for name in required):
            raise SchemaError(f"is not described by {' and '.join(('a name', *required))}", f"meta.encoding.{field}")
        if "date" in meaning and "part" not in meaning:
            raise SchemaError("is of a date, but does not name its part", f"meta.encoding.{field}")


def _shapes(parameters: list[Any]) -> dict[str, list[int]]:
    shapes: dict[str, list[int]] = {}
    for i, (name, shape) in enumerate(parameters):
        if name in shapes:
            raise SchemaError(
                f"is {describe_json(name)}, which is also an earlier parameter's name", f"meta.identity.parameters[{i}][0]"
            )
        shapes[name] = shape
    return shapes


def _parts(field: str, size: int, parts: list[Any], shapes: dict[str, list[int]], into: dict[str, set[Box]]) -> None:
    """Check that a layout's parts are boxes of existing parameters, placed as an arena places them; add the boxes to `into`."""
    end = 0
    for i, (name, shape, box, start) in enumerate(parts):
        part_field = f"{field}[1][{i}]"
        if shapes.get(name) != shape:
            qualifier = f"of shape {shapes[name]} " if name in shapes else "not "
            raise SchemaError(
                f"is {describe_json(name)} of shape {shape}, which is {qualifier}in meta.identity.parameters", part_field
            )
        if len(box) != len(shape) or not all(a <= b <= n for (a, b), n in zip(box, shape, strict=True)):
            raise SchemaError(f"is {box}, of shape {shape}", f"{part_field}[2]")
        if start != end:
            raise SchemaError(f"is {start}; the part before ends at {end}", f"{part_field}[3]")
        end += -(-prod(b - a for a, b in box) // ALIGN) * ALIGN
        into[name].add(tuple((a, b) for a, b in box))
    if size != end:
        raise SchemaError(f"is {size}; its parts end at {end}", f"{field}[0]")


def _tiled(cut: Sequence[Box], shape: Sequence[int]) -> bool:
    """Return whether sorted boxes cover each element of an array of this shape exactly once, cut along one dim after the other.

    >>> _tiled([((0, 2), (0, 1)), ((0, 2), (1, 3)), ((2, 4), (0, 3))], (4, 3))
    True
    >>> _tiled([((0, 2), (0, 1)), ((1, 4), (0, 3))], (4, 3))
    False
    >>> _tiled([((0, 3), (0, 3))], (4, 3)), _tiled([((0, 4), (0, 2))], (4, 3)), _tiled([], (4, 3))
    (False, False, False)
    """
    if not shape:
        return len(cut) == 1
    end = 0
    for (start, stop), group in groupby(cut, key=itemgetter(0)):
        if start != end or not _tiled([box[1:] for box in group], shape[1:]):
            return False
        end = stop
    return bool(cut) and end == shape[0]


def _shard(field: str, shard: dict[str, Any], meta: dict[str, Any], into: Runs) -> None:
    """Check that a shard's file name and layout belong to its rank, and that its runs fill the file; add the runs to `into`."""
    rank, ranks, mesh, file = shard["rank"], meta["ranks"], meta["mesh"], shard["file"]
    if rank >= ranks:
        raise SchemaError(f"is {rank}, of {counted(ranks, 'rank')}", f"{field}.rank")
    if file != naming.shard(rank, ranks):
        raise SchemaError(f"is {describe_json(file)}; the file of rank {rank} is {naming.shard(rank, ranks)}", f"{field}.file")
    layout = rank // (mesh["dp"] * mesh["tp"]) * mesh["tp"] + rank % mesh["tp"]
    if shard["layout"] != layout:
        raise SchemaError(f"is {shard['layout']}; the layout of rank {rank} is {layout}", f"{field}.layout")
    runs = [StoredRun(*run) for run in shard["runs"]]
    end = shard["header"][0]
    limit = LARGEST_PADDING_BYTES + sum((LARGEST_ENTRY_BYTES + len(run.array)) * (1 + (run.nonzero is not None)) for run in runs)
    if end > limit:
        raise SchemaError(f"is {counted(end, 'byte')}; expected {limit} at most for its runs", f"{field}.header[0]")
    for i, run in enumerate(runs):
        run_field = f"{field}.runs[{i}]"
        nbytes = (run.stop - run.start) * itemsize(run.dtype)
        if not 0 < nbytes <= LONGEST_BYTES:
            raise SchemaError(f"has elements {run.start} to {run.stop}; expected 1 to {LONGEST_BYTES:,} bytes", run_field)
        if run.at != end:
            raise SchemaError(f"is {run.at}; the run before ends at {end}", f"{run_field}[4]")
        if run.nonzero is not None and run.nonzero > run.stop - run.start:
            raise SchemaError(f"is {run.nonzero}, of {counted(run.stop - run.start, 'element')}", f"{run_field}[6]")
        end += run.nbytes
        into.setdefault((layout, run.array), []).append((rank, run))
    if shard["bytes"] != end:
        raise SchemaError(f"is {shard['bytes']}; its runs end at {end}", f"{field}.bytes")


def _arrays(runs: Runs, sizes: list[int], mesh: dict[str, int]) -> None:
    """Check that runs of an array do not overlap, lie within its layout and have one dtype, and that parameters and optimizer
    state are complete.
    """
    dtypes: dict[str, str] = {}
    for (layout, array), array_runs in runs.items():
        end, whole = 0, array.startswith(("params", "optimizer.", "reducer.", "replica.", "outer.", "levels", "untrained"))
        for _, run in sorted(array_runs, key=lambda pair: pair[1].start):
            if run.start < end or (whole and run.start > end):
                raise SchemaError(
                    f"have {array} of layout {layout} from element {run.start}, where the run before ends at {end}", "shards"
                )
            if dtypes.setdefault(array, run.dtype) != run.dtype:
                raise SchemaError(f"have {array} as {run.dtype} and as {dtypes[array]}", "shards")
            end = run.stop
        for rank in {rank for rank, _ in array_runs}:
            _writer(array, rank // mesh["tp"] % mesh["dp"], rank)
        if not array.startswith(("reducer.", "levels", "untrained")) and (end > sizes[layout] or (whole and end < sizes[layout])):
            raise SchemaError(f"have {counted(end, 'element')} of {array}, where layout {layout} has {sizes[layout]}", "shards")
    layout_counts, filled = Counter(array for _, array in runs), sum(size > 0 for size in sizes)
    for array in {"params", *dtypes}:
        if array.startswith(("params", "optimizer.")) and layout_counts[array] != filled:
            raise SchemaError(f"have {array} of {layout_counts[array]} layouts instead of {filled}", "shards")


def _levels(runs: Runs, levels: list[Any]) -> None:
    """Check that the array `levels` has the bytes of the quantised parameters."""
    expected = sum(level_bytes(shape, dtype) for _, shape, dtype in levels)
    stored = sum(run.stop - run.start for (_, array), array_runs in runs.items() if array == "levels" for _, run in array_runs)
    if stored != expected:
        raise SchemaError(f"have {counted(stored, 'byte')} of levels, where meta.levels has {expected}", "shards")


def level_bytes(shape: Sequence[int], dtype: str) -> int:
    """Return the bytes of a quantised parameter; two levels of int4 are a byte."""
    return prod(shape) if dtype == "int8" else -(-prod(shape) // 2)


def learners(meta: dict[str, Any]) -> int:
    """Return the number of data-parallel ranks that compute gradients: all but parameter servers."""
    count: int = meta["mesh"]["dp"] - meta.get("servers", 0)
    return count


def _per_rank_arrays(runs: Runs, ranks: int) -> None:
    """Check per-rank arrays, such as residuals: either no rank of a layout has such an array, or all ranks that compute gradients
    have it, with the same elements.
    """
    spans: dict[tuple[int, str], list[list[slice]]] = {}
    for (layout, array), array_runs in runs.items():
        if array.startswith(("memory.", "replica.")):
            name = "memories" if array.startswith("memory.") else array.rpartition(".")[0]
            spans.setdefault((layout, name), []).append(boxes.merged(slice(run.start, run.stop) for _, run in array_runs))
    for (layout, name), rank_spans in spans.items():
        if len(rank_spans) != ranks:
            raise SchemaError(
                f"have {name} of {counted(len(rank_spans), 'rank')} of layout {layout}, where {ranks} compute gradients",
                "shards",
            )
        if any(span != rank_spans[0] for span in rank_spans):
            raise SchemaError(f"have {name} of layout {layout} that cover different elements on different ranks", "shards")


def _per_node_arrays(runs: Runs, ranks: int) -> None:
    """Check the residuals of nodes: in each layout the nodes are numbered from 0 on, and all have the same elements."""
    spans: dict[int, dict[int, list[slice]]] = {}
    for (layout, array), array_runs in runs.items():
        kind, _, node = array.partition(".")
        if kind == "residual":
            spans.setdefault(layout, {})[int(node)] = boxes.merged(slice(run.start, run.stop) for _, run in array_runs)
    for layout, by_node in spans.items():
        last = max(by_node)
        if last >= min(len(by_node), ranks):
            found = f"{counted(len(by_node), 'node')} and {counted(ranks, 'rank')}"
            raise SchemaError(f"have residual.{last} of layout {layout}, which has residuals of {found}", "shards")
        if any(span != by_node[0] for span in by_node.values()):
            raise SchemaError(f"have residuals of layout {layout} that cover different elements on different nodes", "shards")


def _writer(array: str, data_parallel: int, rank: int) -> None:
    """Check that this rank may write the array: its own residual, or a reducer's state if its index along dp is 0."""
    kind, _, number = array.partition(".")
    owner = {"memory": number.split(".")[0], "reducer": "0", "replica": number.rpartition(".")[2]}.get(kind, str(data_parallel))
    if owner != str(data_parallel):
        raise SchemaError(f"have {array} from rank {rank}, which is rank {data_parallel} along dp", "shards")

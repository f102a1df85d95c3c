"""Checkpoints of formats 2 to 5, in which each rank wrote a shard, and the manifest lists every
run.

Their manifests are checked here and converted, so that the reader knows one format.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from hpcai.checkpoint import boxes, consistency, naming, shards
from hpcai.checkpoint.contents import Kind, Shard, spans_of
from hpcai.checkpoint.schema import SchemaError, describe_json
from hpcai.checkpoint.shards import LONGEST_BYTES, StoredRun, itemsize
from hpcai.core.text import counted

LARGEST_PADDING_BYTES, LARGEST_ENTRY_BYTES = 4096 + 64, 200
"""Limits of a shard's header: bytes around all entries, and of one run's entry without the array's
name.

The header's content is compared when it is read.
"""

Runs = dict[tuple[int, str], list[tuple[int, StoredRun]]]
"""For each (layout, array): pairs of a rank and a run that the rank wrote."""


def check(fields: dict[str, Any]) -> None:
    """Check the shards of a manifest that fits the schema. Raises: SchemaError."""
    meta = fields["meta"]
    if "kind" in fields:
        raise SchemaError(f"has the field 'kind', which format {fields['format']} lacks")
    runs: Runs = {}
    ranks = set[int]()
    for i, shard in enumerate(fields["shards"]):
        _shard(f"shards[{i}]", shard, meta, runs)
        if shard["rank"] in ranks:
            raise SchemaError(
                f"is {shard['rank']}, which is also the rank of an earlier shard",
                f"shards[{i}].rank",
            )
        ranks.add(shard["rank"])
    _arrays(runs, meta["mesh"])
    _per_rank_arrays(runs, consistency.learners(meta))
    _per_node_arrays(runs, consistency.learners(meta))


def kind_of(fields: dict[str, Any]) -> Kind:
    """Return the kind of a checkpoint, which these formats do not state."""
    meta = fields["meta"]
    if "reinforcement" in meta:
        return "agent"
    if "embeddings" in meta:
        return "embeddings"
    return "model" if fields["step"] == 0 and "options" not in meta else "training"


def shard_of(entry: dict[str, Any]) -> Shard:
    """Return the shard that an entry of the manifest describes."""
    runs = tuple(StoredRun(*run)._replace(layout=entry["layout"]) for run in entry["runs"])
    header_bytes, header_checksum = entry["header"]
    return Shard(entry["file"], entry["bytes"], header_bytes, header_checksum, spans_of(runs), runs)


def is_header(raw: bytes, runs: Sequence[StoredRun]) -> bool:
    """Return whether these bytes are the header of a rank's shard with these runs."""
    entries = shards.tensors(run._replace(layout=0) for run in runs)
    expected = json.dumps(entries, separators=(",", ":")).encode()
    return int.from_bytes(raw[:8], "little") == len(raw) - 8 and raw[8:].rstrip(b" ") == expected


def _shard(field: str, shard: dict[str, Any], meta: dict[str, Any], into: Runs) -> None:
    """Check that a shard's file name and layout belong to its rank, and that its runs fill the
    file; add the runs to `into`.
    """
    rank = shard["rank"]
    file = shard["file"]
    ranks = meta["ranks"]
    mesh = meta["mesh"]
    if rank >= ranks:
        raise SchemaError(f"is {rank}, of {counted(ranks, 'rank')}", f"{field}.rank")
    if file != naming.shard(rank, ranks):
        raise SchemaError(
            f"is {describe_json(file)}; the file of rank {rank} is {naming.shard(rank, ranks)}",
            f"{field}.file",
        )
    layout = rank // (mesh["dp"] * mesh["tp"]) * mesh["tp"] + rank % mesh["tp"]
    if shard["layout"] != layout:
        raise SchemaError(
            f"is {shard['layout']}; the layout of rank {rank} is {layout}", f"{field}.layout"
        )
    runs = [StoredRun(*run) for run in shard["runs"]]
    end = shard["header"][0]
    limit = LARGEST_PADDING_BYTES + sum(
        (LARGEST_ENTRY_BYTES + len(run.array)) * (1 + (run.nonzero is not None)) for run in runs
    )
    if end > limit:
        raise SchemaError(
            f"is {counted(end, 'byte')}; expected {limit} at most for its runs",
            f"{field}.header[0]",
        )
    for i, run in enumerate(runs):
        run_field = f"{field}.runs[{i}]"
        nbytes = (run.stop - run.start) * itemsize(run.dtype)
        if not 0 < nbytes <= LONGEST_BYTES:
            raise SchemaError(
                f"has elements {run.start} to {run.stop}; expected 1 to {LONGEST_BYTES:,} bytes",
                run_field,
            )
        if run.at != end:
            raise SchemaError(f"is {run.at}; the run before ends at {end}", f"{run_field}[4]")
        if run.nonzero is not None and run.nonzero > run.stop - run.start:
            raise SchemaError(
                f"is {run.nonzero}, of {counted(run.stop - run.start, 'element')}",
                f"{run_field}[6]",
            )
        end += run.nbytes
        into.setdefault((layout, run.array), []).append((rank, run))
    if shard["bytes"] != end:
        raise SchemaError(f"is {shard['bytes']}; its runs end at {end}", f"{field}.bytes")


def _arrays(runs: Runs, mesh: dict[str, int]) -> None:
    """Check that runs of an array do not overlap, have one dtype, and come from ranks that may
    write them.
    """
    dtypes: dict[str, str] = {}
    for (layout, array), array_runs in runs.items():
        end = 0
        for _, run in sorted(array_runs, key=lambda pair: pair[1].start):
            if run.start < end or (run.start > end and not array.startswith(consistency.PARTIAL)):
                raise SchemaError(
                    f"have {array} of layout {layout} from element {run.start}, where the run "
                    f"before ends at {end}",
                    "shards",
                )
            if dtypes.setdefault(array, run.dtype) != run.dtype:
                raise SchemaError(f"have {array} as {run.dtype} and as {dtypes[array]}", "shards")
            end = run.stop
        for rank in {rank for rank, _ in array_runs}:
            _writer(array, rank // mesh["tp"] % mesh["dp"], rank)


def _per_rank_arrays(runs: Runs, ranks: int) -> None:
    """Check per-rank arrays, such as residuals: either no rank of a layout has such an array, or
    all ranks that compute gradients have it, with the same elements.
    """
    spans: dict[tuple[int, str], list[list[slice]]] = {}
    for (layout, array), array_runs in runs.items():
        if array.startswith(("memory.", "replica.")):
            name = "memories" if array.startswith("memory.") else array.rpartition(".")[0]
            spans.setdefault((layout, name), []).append(
                boxes.merged(slice(run.start, run.stop) for _, run in array_runs)
            )
    for (layout, name), rank_spans in spans.items():
        if len(rank_spans) != ranks:
            raise SchemaError(
                f"have {name} of {counted(len(rank_spans), 'rank')} of layout {layout}, where "
                f"{ranks} compute gradients",
                "shards",
            )
        if any(span != rank_spans[0] for span in rank_spans):
            raise SchemaError(
                f"have {name} of layout {layout} that cover different elements on different ranks",
                "shards",
            )


def _per_node_arrays(runs: Runs, ranks: int) -> None:
    """Check the residuals of nodes: in each layout the nodes are numbered from 0 on, and all have
    the same elements.
    """
    spans: dict[int, dict[int, list[slice]]] = {}
    for (layout, array), array_runs in runs.items():
        kind, _, node = array.partition(".")
        if kind == "residual":
            spans.setdefault(layout, {})[int(node)] = boxes.merged(
                slice(run.start, run.stop) for _, run in array_runs
            )
    for layout, by_node in spans.items():
        last = max(by_node)
        if last >= min(len(by_node), ranks):
            found = f"{counted(len(by_node), 'node')} and {counted(ranks, 'rank')}"
            raise SchemaError(
                f"have residual.{last} of layout {layout}, which has residuals of {found}", "shards"
            )
        if any(span != by_node[0] for span in by_node.values()):
            raise SchemaError(
                f"have residuals of layout {layout} that cover different elements on different "
                "nodes",
                "shards",
            )


def _writer(array: str, data_parallel: int, rank: int) -> None:
    """Check that this rank may write the array: its own residual, or a reducer's state if its index
    along dp is 0.
    """
    kind, _, number = array.partition(".")
    owner = {
        "memory": number.split(".")[0],
        "reducer": "0",
        "replica": number.rpartition(".")[2],
    }.get(kind, str(data_parallel))
    if owner != str(data_parallel):
        raise SchemaError(
            f"have {array} from rank {rank}, which is rank {data_parallel} along dp", "shards"
        )

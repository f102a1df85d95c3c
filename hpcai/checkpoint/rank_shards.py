"""Checkpoints of formats 2 to 5, which have a shard per rank and list every run in the manifest.

Their manifests are checked here and converted, so that the reader knows one format. The checks that
all formats share follow in consistency.py.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from hpcai.checkpoint import consistency, naming, shards
from hpcai.checkpoint.contents import Kind, Shard, spans_of
from hpcai.checkpoint.schema import SchemaError, describe_json
from hpcai.checkpoint.shards import MAX_RUN_BYTES, StoredRun, itemsize
from hpcai.common.arena import merge_slices
from hpcai.common.text import counted

MAX_PADDING_BYTES = 4096 + 64
"""The most bytes that a shard's header has besides its entries."""

MAX_ENTRY_BYTES = 200
"""The most bytes of one entry in a shard's header, without the array's name."""

_LENGTH_BYTES = 8
"""A shard begins with the length of its header's text, in this many bytes."""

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
        _check_shard(f"shards[{i}]", shard, meta, runs)
        if shard["rank"] in ranks:
            raise SchemaError(
                f"is {shard['rank']}, which is also the rank of an earlier shard",
                f"shards[{i}].rank",
            )
        ranks.add(shard["rank"])
    _check_arrays(runs, meta["mesh"])
    _check_copies(runs)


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
    stated_length = int.from_bytes(raw[:_LENGTH_BYTES], "little")
    padded_text = raw[_LENGTH_BYTES:]
    return stated_length == len(raw) - _LENGTH_BYTES and padded_text.rstrip(b" ") == expected


def _check_shard(field: str, shard: dict[str, Any], meta: dict[str, Any], into: Runs) -> None:
    """Check that a shard's file name and layout fit its rank, and that its runs fill the file.

    The runs are added to `into`.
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
    stage = rank // (mesh["dp"] * mesh["tp"])
    layout = stage * mesh["tp"] + rank % mesh["tp"]
    if shard["layout"] != layout:
        raise SchemaError(
            f"is {shard['layout']}; the layout of rank {rank} is {layout}", f"{field}.layout"
        )
    runs = [StoredRun(*run) for run in shard["runs"]]
    header_bytes, _ = shard["header"]
    max_header_bytes = MAX_PADDING_BYTES
    for run in runs:
        entries = 1 if run.nonzero is None else 2  # a bitmask has its own entry
        max_header_bytes += entries * (MAX_ENTRY_BYTES + len(run.array))
    if header_bytes > max_header_bytes:
        raise SchemaError(
            f"is {counted(header_bytes, 'byte')}; expected {max_header_bytes} at most for its runs",
            f"{field}.header[0]",
        )
    end = header_bytes
    for i, run in enumerate(runs):
        run_field = f"{field}.runs[{i}]"
        nbytes = (run.stop - run.start) * itemsize(run.dtype)
        if not 0 < nbytes <= MAX_RUN_BYTES:
            raise SchemaError(
                f"has elements {run.start} to {run.stop}; expected 1 to {MAX_RUN_BYTES:,} bytes",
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


def _check_arrays(runs: Runs, mesh: dict[str, int]) -> None:
    """Check that an array's runs do not overlap, and come from the right ranks."""
    for (layout, array), array_runs in runs.items():
        end = 0
        for run in sorted((run for _, run in array_runs), key=lambda run: run.start):
            has_illegal_gap = run.start > end and not array.startswith(consistency.PARTIAL)
            if run.start < end or has_illegal_gap:
                raise SchemaError(
                    f"have {array} of layout {layout} from element {run.start}, where the run "
                    f"before ends at {end}",
                    "shards",
                )
            end = run.stop
        for rank in {rank for rank, _ in array_runs}:
            dp_rank = rank // mesh["tp"] % mesh["dp"]
            _check_writer(array, dp_rank, rank)


def _check_copies(runs: Runs) -> None:
    """Check that the copies of ranks or nodes are numbered from 0, and have the same elements."""
    covered = {
        key: merge_slices(slice(run.start, run.stop) for _, run in array_runs)
        for key, array_runs in runs.items()
    }
    for (layout, array), elements in covered.items():
        name, copy = shards.name_and_copy(array)
        if copy and covered.get((layout, f"{name}.{copy - 1}")) != elements:
            raise SchemaError(
                f"have {array} of layout {layout}, but no {name}.{copy - 1} of the same elements",
                "shards",
            )


def _check_writer(array: str, dp_rank: int, rank: int) -> None:
    """Check that this rank may write the array.

    A rank writes only its own residual and replica, and a reducer's state only if its dp rank is 0.
    """
    kind, _, number = array.partition(".")
    if kind == "memory":
        owner = number.split(".")[0]
    elif kind == "replica":
        owner = number.rpartition(".")[2]
    elif kind == "reducer":
        owner = "0"
    else:
        return
    if owner != str(dp_rank):
        raise SchemaError(
            f"have {array} from rank {rank}, which is rank {dp_rank} along dp", "shards"
        )

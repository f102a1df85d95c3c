"""A shard's file in memory: where the runs of a node's ranks lie in it, and how it is written."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from hpcai.checkpoint import local, naming, shards
from hpcai.checkpoint.contents import Shard, spans_of
from hpcai.checkpoint.shards import NO_CHECKSUM, ArrayRun, StoredRun, checksum, itemsize
from hpcai.checkpoint.storage import Store
from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.errors import CheckpointError

RUN_BYTES = 1 << 20
"""Runs are cut to this length, so that a reader of a few elements reads little else."""

MAX_CUT_RUNS = 1 << 14
"""A shard that would be cut into more runs than this has longer ones."""


class Extent(NamedTuple):
    """A run that a rank writes, without its values."""

    array: str
    layout: int
    dtype: str
    start: int
    stop: int

    @classmethod
    def of(cls, run: ArrayRun, layout: int) -> Extent:
        """Return the extent of a run of a flat array with this layout."""
        return cls(run.array, layout, run.values.dtype.name, run.start, run.start + run.values.size)


class ShardPlan(NamedTuple):
    """The runs of a shard, at their positions but without checksums, and the bytes of its file."""

    runs: list[StoredRun]
    nbytes: int

    def describe(self, file: str) -> Shard:
        """Return the entry that the manifest will have, but for the checksum."""
        header_bytes = self.runs[0].at  # the first run begins where the header ends
        return Shard(file, self.nbytes, header_bytes, NO_CHECKSUM, spans_of(self.runs))


def plan(extents: Sequence[Extent]) -> tuple[ShardPlan, list[int]]:
    """Return the plan of a shard with these non-empty extents, and the byte offset of each.

    Extents that touch become one run. So a node of consecutive ranks has one run for each bucket,
    however many ranks it has.
    Raises: CheckpointError if the header would be too long.
    """
    order = sorted(range(len(extents)), key=lambda i: _file_order(extents[i]))
    offsets = [0] * len(extents)
    joined: list[Extent] = []
    nbytes = 0
    for i in order:
        extent = extents[i]
        offsets[i] = nbytes
        nbytes += (extent.stop - extent.start) * itemsize(extent.dtype)
        if joined and _continues(joined[-1], extent):
            joined[-1] = joined[-1]._replace(stop=extent.stop)
        else:
            joined.append(extent)
    run_bytes = min(max(RUN_BYTES, nbytes // MAX_CUT_RUNS), shards.MAX_RUN_BYTES)
    runs = [run for extent in joined for run in _split_into_runs(extent, run_bytes)]
    header_bytes = len(shards.header(runs))
    if header_bytes > shards.MAX_HEADER_BYTES:
        raise CheckpointError(
            f"a checkpoint's shard would have a header of {header_bytes:,} bytes for "
            f"{counted(len(runs), 'run')}; expected at most {shards.MAX_HEADER_BYTES:,}: place "
            "consecutive ranks on each node, or give a larger --bucket-bytes"
        )
    shard_plan = ShardPlan(shards.with_offsets(runs, header_bytes), header_bytes + nbytes)
    return shard_plan, [header_bytes + offset for offset in offsets]


def _continues(previous: Extent, extent: Extent) -> bool:
    """Return whether `extent` begins where `previous` ends, in the same flat array."""
    return (
        previous.array == extent.array
        and previous.layout == extent.layout
        and previous.dtype == extent.dtype
        and previous.stop == extent.start
    )


def _file_order(extent: Extent) -> tuple[int, int, str, int]:
    """Return the key by which extents are ordered in a file.

    Wide dtypes come first, which aligns all runs.
    """
    return -itemsize(extent.dtype), extent.layout, extent.array, extent.start


def _split_into_runs(extent: Extent, run_bytes: int) -> list[StoredRun]:
    """Cut an extent into runs of at most `run_bytes`, as yet without offsets and checksums."""
    step = max(1, run_bytes // itemsize(extent.dtype))
    bounds = [*range(extent.start, extent.stop, step), extent.stop]
    return [
        StoredRun(extent.array, start, stop, extent.dtype, 0, NO_CHECKSUM, layout=extent.layout)
        for start, stop in itertools.pairwise(bounds)
    ]


class ShardImage(NamedTuple):
    """A shard's file in memory.

    Ranks copy their arrays into it once, and its bytes go to the store unchanged.
    """

    file: str
    plan: ShardPlan
    memory: Array

    def write(self, store: Store, name: str) -> Shard:
        """Write the file into the checkpoint `name`, and return its entry for the manifest.

        Raises: OSError.
        """
        content = self.memory.data[: self.plan.nbytes]
        runs = [
            run._replace(checksum=checksum(content[run.at : run.at + run.nbytes]))
            for run in self.plan.runs
        ]
        header = shards.header(runs)
        content[: len(header)] = header
        store.write(name, self.file, content)
        return self.plan.describe(self.file)._replace(header_checksum=checksum(header))

    def sparse(self) -> ShardImage:
        """Return a copy of the image in which runs that are mostly 0 are packed with a bitmask."""
        runs = []
        contents = []
        for run in self.plan.runs:
            dense = self.memory[run.at : run.at + run.nbytes]
            content, nonzero = shards.pack_sparse(dense.view(run.dtype)) or (dense, None)
            runs.append(run._replace(nonzero=nonzero))
            contents.append(content)
        header_bytes = len(shards.header(runs))
        nbytes = header_bytes + sum(content.nbytes for content in contents)
        memory = local.buffer(nbytes)
        np.concatenate(contents, out=memory[header_bytes:nbytes])
        return ShardImage(
            self.file, ShardPlan(shards.with_offsets(runs, header_bytes), nbytes), memory
        )


def written_shards(store: Store, name: str, count: int) -> list[Shard]:
    """Read the entries of a checkpoint under way; none until `count` files are whole."""
    found = []
    staged = store.staged(name)
    try:
        sizes = store.files(staged)
        files = sorted(filter(naming.OWN_FILES.fullmatch, sizes))
        for file in files if len(files) == count else ():
            length = store.read(staged, file, 0, 8)
            header = store.read(staged, file, 0, 8 + int.from_bytes(length, "little"))
            runs = shards.read_header(header)
            if runs[-1].at + runs[-1].nbytes == sizes[file]:
                found.append(
                    Shard(file, sizes[file], len(header), checksum(header), spans_of(runs))
                )
    except (OSError, ValueError):
        return []
    return found if len(found) == count else []

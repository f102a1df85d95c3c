"""Lays out the tracked names in the two arrays of bytes of a checkpoint.

SHARED has what all ranks have, and then the index. Each rank writes one chunk of it, so the ranks
share the work and each byte is stored once. PARTS has what only single ranks have: sharded arrays,
DTensors, and the records of per-rank state. A *run* is a contiguous range of either array that one
rank writes. encoding.py has the other terms, and docs/notes/training.md the format.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np

from hpcai.checkpoint.contents import FlatLayout, Manifest
from hpcai.checkpoint.shards import ArrayRun
from hpcai.common.xp import Array
from hpcai.run.state import Capture
from hpcai.run.tracked import arrays, dtensors, encoding
from hpcai.run.tracked.declarations import Declaration
from hpcai.run.tracked.encoding import PARTS, RECORD, SHARED, ArrayAddress
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.tree import StateNode, array_leaves, is_shard


class StateLayout:
    """One checkpoint, to which all ranks add the same names in the same order.

    Each rank computes the offsets by itself, so another order would make ranks overwrite each
    other's bytes. The trees have numpy's arrays.
    """

    def __init__(self, ranks: StateRanks):
        self._ranks = ranks
        self._index: dict[str, dict[str, Any]] = {}
        self._shared: list[Array] = []
        self._shared_bytes = 0
        self._parts: list[ArrayRun] = []
        self._parts_bytes = 0

    def add_tree(
        self, name: str, declaration: Declaration, tree: StateNode, initial_digests: list[str]
    ) -> None:
        """Add replicated or sharded state. Collective.

        `initial_digests` are those of the structures with which the run began. A resume accepts
        them too, since a restarted program lacks what the steps add, such as Adam's moments.
        """
        leaves, addresses = self._add_dtensors(name, tree)
        sharded = {path: x for path, x in leaves.items() if is_shard(x, declaration.axis)}
        replicated = {path: x for path, x in leaves.items() if path not in sharded}
        addresses |= self._add_shared(name, declaration, replicated)
        if declaration.axis is not None:
            addresses |= self._add_sharded(sharded, declaration.axis)
        if self._ranks.rank == 0:
            # Only rank 0 writes the index, so the others need not encode the tree.
            self._index[name] |= {
                "tree": encoding.encode(tree, name, addresses),
                "beginnings": initial_digests,
            }

    def add_records(
        self,
        name: str,
        declaration: Declaration,
        tree: StateNode,
        initial_digests: list[str],
        common: Collection[str],
    ) -> None:
        """Add state of which each rank has its own. Collective.

        The arrays at the paths `common` are equal on all ranks, and are stored once.
        `initial_digests` is as in `add_tree`, and goes into the record, since it may differ too.
        """
        leaves, addresses = self._add_dtensors(name, tree)
        shared = {path: x for path, x in leaves.items() if path in common}
        local = {path: x for path, x in leaves.items() if path not in common}
        addresses |= self._add_shared(name, declaration, shared)
        addresses |= _consecutive_addresses(RECORD, local)
        # Each record has its own JSON, since the ranks' plain values and shapes may differ.
        fields = {"tree": encoding.encode(tree, name, addresses), "beginnings": initial_digests}
        text = encoding.json_bytes(fields)
        array_bytes = sum(x.nbytes for x in local.values())
        (rank_offset,), (total_bytes,) = self._ranks.offsets([array_bytes + text.nbytes])

        # This rank's record has its arrays, then their JSON.
        end = start = self._parts_bytes + rank_offset
        for piece in (*map(arrays.as_bytes, local.values()), text):
            self._parts.append(ArrayRun(PARTS, end, piece))
            end += piece.nbytes
        self._parts_bytes += total_bytes

        # A table after all records has a row for each rank. So a reader finds any rank's record,
        # and the index does not grow with the ranks.
        location = encoding.RecordLocation(start, json_start=start + array_bytes, stop=end)
        row = arrays.as_bytes(np.array(location, np.int64))
        self._index[name]["table"] = self._parts_bytes
        self._parts.append(ArrayRun(PARTS, self._parts_bytes + self._ranks.rank * row.nbytes, row))
        self._parts_bytes += self._ranks.size * row.nbytes

    def capture(self, step: int, about_names: Mapping[str, Any], about: dict[str, Any]) -> Capture:
        """Return this rank's runs: a chunk of the shared bytes, and its own parts.

        Rank 0 adds the index.

        Args:
            step: the number of steps done.
            about_names: more fields of the index, by name.
            about: more fields of the manifest's `meta.state`.
        """
        for name, fields in about_names.items():
            self._index[name] |= fields
        chunk = self._ranks.comm.chunk(self._shared_bytes)
        runs = []
        offset = 0
        for x in self._shared:
            start = max(chunk.start, offset)
            stop = min(chunk.stop, offset + x.nbytes)
            if start < stop:
                in_chunk = arrays.as_bytes(x)[start - offset : stop - offset]
                runs.append(ArrayRun(SHARED, start, in_chunk))
            offset += x.nbytes
        index_offset = offset  # the index follows the arrays
        if self._ranks.rank == 0:
            runs.append(ArrayRun(SHARED, index_offset, encoding.json_bytes(self._index)))
        # Every manifest has an identity and a layout, although tracked state is no model.
        meta = {
            "identity": {"model": "state", "dtype": "int8", "parameters": []},
            "state": {"ranks": self._ranks.size, "index": index_offset, **about},
        }
        return Capture(Manifest("state", step, meta, [FlatLayout(0, ())]), runs + self._parts)

    def _add_dtensors(
        self, name: str, tree: StateNode
    ) -> tuple[dict[str, Array], dict[str, ArrayAddress]]:
        """Place a tree's DTensors. Return its other arrays, and the addresses of the DTensors.

        Each is stored as its full array, flat, so that a resume can cut it for any mesh.
        """
        leaves = array_leaves(tree, name)
        addresses = {}
        if tensors := dtensors.within(tree, name):
            chunks = dtensors.chunks(tensors, leaves, self._ranks)
            for path, tensor in tensors.items():
                start, values = chunks[path]
                dtype = arrays.dtype_name(values.dtype)
                addresses[path] = ArrayAddress(PARTS, self._parts_bytes, dtype, tuple(tensor.shape))
                offset = self._parts_bytes + start * values.itemsize
                self._parts.append(ArrayRun(PARTS, offset, arrays.as_bytes(values)))
                self._parts_bytes += addresses[path].nbytes
                del leaves[path]
        return leaves, addresses

    def _add_shared(
        self, name: str, declaration: Declaration, leaves: Mapping[str, Array]
    ) -> dict[str, ArrayAddress]:
        """Append arrays that all ranks have to the shared bytes, and begin the name's index entry.

        Returns: their addresses by path, which count from the first of these arrays.
        """
        start = self._shared_bytes
        self._shared += leaves.values()
        self._shared_bytes += sum(x.nbytes for x in leaves.values())
        self._index[name] = {
            "spread": declaration.spread,
            "axis": declaration.axis,
            "shared": [start, self._shared_bytes],
        }
        return _consecutive_addresses(SHARED, leaves)

    def _add_sharded(self, leaves: Mapping[str, Array], axis: int) -> dict[str, ArrayAddress]:
        """Place this rank's rows of sharded arrays, and return the full arrays' addresses."""
        starts, totals = self._ranks.offsets([x.shape[axis] for x in leaves.values()])
        addresses = {}
        for (path, x), start, total in zip(leaves.items(), starts, totals, strict=True):
            # With the sharded axis first, a rank's part is one range of bytes on any number of
            # ranks.
            rows = np.moveaxis(x, axis, 0)
            row_bytes = math.prod(rows.shape[1:]) * x.itemsize
            shape = list(x.shape)
            shape[axis] = total
            dtype = arrays.dtype_name(x.dtype)
            addresses[path] = ArrayAddress(PARTS, self._parts_bytes, dtype, shape)
            offset = self._parts_bytes + start * row_bytes
            self._parts.append(ArrayRun(PARTS, offset, arrays.as_bytes(rows)))
            self._parts_bytes += total * row_bytes
        return addresses


def _consecutive_addresses(area: str, leaves: Mapping[str, Array]) -> dict[str, ArrayAddress]:
    """Return the addresses of arrays that follow each other from the start of an area."""
    addresses = {}
    offset = 0
    for path, x in leaves.items():
        addresses[path] = ArrayAddress(area, offset, arrays.dtype_name(x.dtype), x.shape)
        offset += x.nbytes
    return addresses

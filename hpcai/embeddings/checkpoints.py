"""Checkpoints of embedding tables, in the format of all hpcai's checkpoints.

The tables and the dense arrays have one flat layout, as in one process. A rank's rows of a table
are one run of that layout, so any number of ranks can read them.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import finding, format, naming, schema, storage
from hpcai.checkpoint.contents import Manifest
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.retention import Retention
from hpcai.checkpoint.shards import ArrayRun
from hpcai.checkpoint.storage import Store
from hpcai.checkpoint.writer import CheckpointWriter
from hpcai.comm import Communicator
from hpcai.common import arena, log
from hpcai.common.text import one_line, short_repr
from hpcai.common.xp import Array
from hpcai.errors import CheckpointError, UsageError
from hpcai.run.state import Capture

KEEP = 2
"""How many of the newest checkpoints stay."""

MAX_NAME_LENGTH = 200
"""The most characters in the name of a table or of a dense array."""


class TableShard(NamedTuple):
    """A rank's part of a table: the ids of its rows, their values, and their optimizer state."""

    shape: tuple[int, int]
    rows: slice
    values: Array
    state: dict[str, Array]


class TableCheckpoints:
    """Saves and restores the shards of all ranks.

    The methods are collective; `Embeddings` documents them.
    """

    def __init__(self, comm: Communicator, shards: dict[str, TableShard], optimizer: str):
        self.comm = comm
        self.shards = shards
        self.optimizer = optimizer
        any_shard = next(iter(shards.values()))
        self.dtype = any_shard.values.dtype
        self.state_arrays = [f"optimizer.{key}" for key in any_shard.state]
        self.continued: dict[str, int] = {}
        """For each store, the last step that these tables wrote to it or were restored from."""

    def save(
        self, run_dir: str | Path, step: int, info: Mapping[str, Any], dense: Mapping[str, Array]
    ) -> str:
        """Write a checkpoint, and return its path."""
        store = self._open(run_dir, dense)
        capture = self.capture(step, self.comm.on_root(lambda: _as_json(info)), dense)
        retention = Retention(store, KEEP)
        self.comm.on_root(lambda: self._prepare(retention))
        path = CheckpointWriter(self.comm, retention).save(capture.manifest, capture.runs)
        self.continued[_address(store)] = step
        return path

    def restore(
        self, run_dir: str | Path, dense: Mapping[str, Array]
    ) -> tuple[int, dict[str, Any]] | None:
        """Fill the shards and `dense` from the newest intact checkpoint.

        Returns: its step and info; None if there is no checkpoint.
        """
        store = self._open(run_dir, dense)
        restored = finding.search(store, "", lambda reader: self.read(reader, dense), self.comm)
        if restored is not None:
            step, _ = restored
            self.continued = {_address(store): step}
        return restored

    def capture(self, step: int, info: dict[str, Any], dense: Mapping[str, Array]) -> Capture:
        """Return this rank's part of a checkpoint, as views. Not collective."""
        layout = self._layout(dense)
        meta = {"identity": self._identity(layout), "embeddings": info, "ranks": self.comm.size}
        runs = list(self._table_runs(layout))
        if self.comm.rank == 0:
            runs += self._other_runs(layout, dense)
        return Capture(Manifest("embeddings", step, meta, [format.full_layout(layout)]), runs)

    def read(
        self, reader: CheckpointReader, dense: Mapping[str, Array]
    ) -> tuple[int, dict[str, Any]]:
        """Fill this rank's rows from the files, and the dense arrays from rank 0.

        Return the step and the info.
        """
        reader.require_kind("embeddings")
        layout = self._layout(dense)
        self._require_same_tables(reader, layout)
        dense_slots = layout.slots[len(self.shards) :]
        dense_start = dense_slots[0].start if dense_slots else layout.size
        flat = np.empty(layout.size - dense_start, self.dtype)

        def read_dense() -> None:
            reader.read_into(
                flat, "params", 0, [slice(dense_start, layout.size)], offset=dense_start
            )

        self.comm.on_root(read_dense)
        self.comm.broadcast(flat)
        for slot in dense_slots:
            stored = flat[slot.start - dense_start : slot.stop - dense_start]
            dense[slot.name][...] = stored.reshape(slot.shape)
        for array, start, values in self._table_runs(layout):
            reader.read_into(values, array, 0, [slice(start, start + values.size)], offset=start)
        return reader.step, reader.meta["embeddings"]

    def _open(self, run_dir: str | Path, dense: Mapping[str, Array]) -> Store:
        """Check the arguments, and return the store."""
        store = self.comm.on_all(lambda: self._checked_store(run_dir, dense))
        self.comm.require_same(
            run_dir=str(run_dir), dense={name: array.shape for name, array in dense.items()}
        )
        return store

    def _checked_store(self, run_dir: str | Path, dense: Mapping[str, Array]) -> Store:
        """Check the arguments, and open the store of the run's checkpoints."""
        if not isinstance(run_dir, (str, os.PathLike)) or not str(run_dir):
            raise UsageError(f"run_dir: expected a folder or a URL, got {short_repr(run_dir)}")
        _, folder = naming.split(str(run_dir))
        if naming.CHECKPOINT_NAME.fullmatch(folder) or folder == "checkpoints":
            raise UsageError(
                f"run_dir: expected the folder above checkpoints/step-N, got {run_dir}"
            )
        if not isinstance(dense, Mapping):
            raise UsageError(f"dense: expected a dict of numpy arrays, got {type(dense).__name__}")
        for name, array in dense.items():
            self._check_dense(name, array)
        return storage.open_store(f"{str(run_dir).rstrip('/')}/checkpoints")

    def _check_dense(self, name: Any, array: Any) -> None:
        """Raise UsageError for a taken name, or an array of another dtype or read-only."""
        if not isinstance(name, str) or not 0 < len(name) <= MAX_NAME_LENGTH or name in self.shards:
            raise UsageError(f"dense: expected a name that no table has, got {short_repr(name)}")
        if not isinstance(array, np.ndarray):
            got = type(array).__name__
        elif not array.flags.writeable:
            got = f"read-only {array.dtype}"
        elif array.dtype != self.dtype:
            got = str(array.dtype)
        else:
            return
        raise UsageError(
            f"dense[{name!r}]: expected a writeable numpy array of {self.dtype}, got {got}"
        )

    def _layout(self, dense: Mapping[str, Array]) -> arena.Layout:
        tables = {name: shard.shape for name, shard in self.shards.items()}
        return arena.layout(tables | {name: dense[name].shape for name in sorted(dense)})

    def _identity(self, layout: arena.Layout) -> dict[str, Any]:
        parameters = [[slot.name, list(slot.shape)] for slot in layout.slots]
        return {
            "model": "embeddings",
            "dtype": f"f{8 * self.dtype.itemsize}",
            "optimizer": self.optimizer,
            "parameters": parameters,
        }

    def _prepare(self, retention: Retention) -> None:
        """Set aside checkpoints that these tables do not continue, which `restore` would prefer."""
        store = retention.store
        last_step = self.continued.get(_address(retention.store), -1)
        try:
            store.probe()
            store.discard()
            others = [name for name in store.names() if naming.step_of(name) > last_step]
            if others:
                folder = store.set_aside(others)
                log.notice(f"moved checkpoints that this run does not continue to {folder}")
            retention.scan()
        except OSError as error:
            raise CheckpointError(
                f"checkpoints cannot be written to {_address(store)}: {one_line(error)}"
            ) from None

    def _table_runs(self, layout: arena.Layout) -> Iterator[ArrayRun]:
        """Yield this rank's rows and their optimizer state, as views."""
        names = ["params", *self.state_arrays]
        for slot, shard in zip(layout.slots, self.shards.values(), strict=False):
            _, width = shard.shape
            start = slot.start + shard.rows.start * width
            for name, values in zip(names, [shard.values, *shard.state.values()], strict=True):
                yield ArrayRun(name, start, values.reshape(-1))

    def _other_runs(self, layout: arena.Layout, dense: Mapping[str, Array]) -> Iterator[ArrayRun]:
        """Yield the dense arrays, and zeros wherever else the format expects elements."""
        slots = layout.slots[len(self.shards) :]
        for slot in slots:
            yield ArrayRun("params", slot.start, dense[slot.name].reshape(-1))
        for array in ("params", *self.state_arrays):
            unused = list(arena.gaps(layout))
            if array != "params":  # dense arrays have no optimizer state here
                unused += [slice(slot.start, slot.stop) for slot in slots]
            for part in unused:
                yield ArrayRun(array, part.start, np.zeros(part.stop - part.start, self.dtype))

    def _require_same_tables(self, reader: CheckpointReader, layout: arena.Layout) -> None:
        """Raise CheckpointError unless a checkpoint has this dtype, optimizer and these arrays."""
        current = self._identity(layout)
        stored = reader.meta["identity"]
        comparisons = [(field, current[field], stored[field]) for field in ("dtype", "optimizer")]
        for expected, got in zip(_array_labels(current), _array_labels(stored), strict=False):
            comparisons.append(("array", expected, got))
        for field, expected, got in comparisons:
            if expected != got:
                raise CheckpointError(
                    f"expected a checkpoint with the {field} {expected}, got {got} in "
                    f"{reader.path}; give the settings of its run, or another folder"
                )


def _array_labels(identity: Mapping[str, Any]) -> list[str]:
    """Return each array's name and shape, and an end marker, so that a longer list differs."""
    return [f"{name} {tuple(shape)}" for name, shape in identity["parameters"]] + ["(none further)"]


def _address(store: Store) -> str:
    """Return the canonical path or URL of a store."""
    path = store.path("")
    return path if "://" in path else os.path.realpath(path)


def _as_json(info: Any) -> dict[str, Any]:
    """Return a copy of `info` as it will be read back from JSON.

    Raises: UsageError unless it is a dict of JSON values that a manifest can hold.
    """
    try:
        copy = json.loads(json.dumps(info, allow_nan=False))
    except (TypeError, ValueError, RecursionError) as error:
        raise UsageError(
            f"info: expected a dict of JSON values, got {short_repr(info)} ({error})"
        ) from None
    if not isinstance(copy, dict) or schema.depth(copy) >= schema.MAX_DEPTH:
        raise UsageError(
            f"info: expected a dict of fewer than {schema.MAX_DEPTH} levels, got {short_repr(info)}"
        )
    return copy

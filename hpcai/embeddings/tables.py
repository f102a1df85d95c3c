"""Embedding tables over ranks.

Each rank owns a contiguous range of each table's rows, and their optimizer state.

A lookup sends each distinct id to the row's owner, which answers with the row. An update sends ids
and gradients to the owner, which runs the optimizer on these rows only. So the work of a step does
not grow with the tables.
"""

from __future__ import annotations

import functools
import operator
import zlib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple, ParamSpec, TypeVar

import numpy as np

from hpcai.checkpoint.format import CheckpointReader
from hpcai.comm import job, votes
from hpcai.common.arguments import integer, number, require
from hpcai.common.memory import available
from hpcai.common.text import did_you_mean, short_repr
from hpcai.common.xp import Array
from hpcai.embeddings.checkpoints import MAX_NAME_LENGTH, TableCheckpoints, TableShard
from hpcai.embeddings.exchange import exchange_rows
from hpcai.errors import CheckpointError, HpcaiError, NonFiniteError, UsageError
from hpcai.ops import foreign
from hpcai.ops.random import generator
from hpcai.optim.optimizers import ELEMENTWISE, OPTIMIZERS, Optimizer, sgd
from hpcai.run.state import Capture

P = ParamSpec("P")
T = TypeVar("T")

MAX_ROWS = 1 << 40
MAX_WIDTH = 1 << 16

BLOCK_ELEMENTS = 1 << 16
"""Each block of about this many initial values has its own random stream.

So a rank draws only its own blocks.
"""

FAILED = -1
LOOKUP = -2
"""The codes by which ranks compare their calls. The code of an update is its learning rate."""


class _Routed(NamedTuple):
    """The ids that a rank sends for one table, in ascending order, and their values.

    values: in a lookup, the position of each requested id among `ids`; in an update, the gradients.
    """

    ids: Array
    values: Array


def _collective(method: Callable[P, T]) -> Callable[P, T]:
    """Mark a method's errors as raised on all ranks, so that an uncaught error is printed once."""

    @functools.wraps(method)
    def wrapper(*args: P.args, **keywords: P.kwargs) -> T:
        try:
            return method(*args, **keywords)
        except (UsageError, CheckpointError, NonFiniteError) as error:
            error.everywhere = job.has_all(getattr(args[0], "comm", None))  # args[0] is self
            raise

    return wrapper


class Embeddings:
    """Embedding tables whose rows are sharded over ranks.

    All ranks call the methods together, and all raise their errors.

    Args:
        shapes: each table's name, with its numbers of rows and columns.
        optimizer: an elementwise optimizer of `hpcai.optim`; default `sgd()`.
        seed: the initial values depend on the seed and the table's name, not on the number of
            ranks.
        std: the standard deviation of the normal initial values, for all tables or by name.
        dtype: float32 or float64.
        reproducible: send each gradient to the row's owner, instead of one sum for each distinct
            id. If the ranks have consecutive parts of a batch, the tables then have the same bits
            on any number of ranks.
        comm: the ranks, as an hpcai or mpi4py communicator; default: all.
    Attributes:
        steps: the number of updates so far.
        comm: the ranks.
    Raises: UsageError, also if the ranks' arguments differ, or if the tables do not fit into
        memory.

    >>> from hpcai.comm import threads
    >>> def program(comm):
    ...     tables = Embeddings({"user": (1000, 2)}, std=0, comm=comm)
    ...     tables.update({"user": [7]}, {"user": [[1.0, -2.0]]}, lr=0.5)
    ...     return tables.lookup({"user": [7, 999]})["user"].tolist()
    >>> threads.run(2, program)[0]
    [[-1.0, 2.0], [0.0, 0.0]]
    """

    sharded_axis = 0  # tells Run.track that `state_dict` has this rank's rows

    @_collective
    def __init__(
        self,
        shapes: Mapping[str, tuple[int, int]],
        optimizer: Optimizer | None = None,
        *,
        seed: int = 0,
        std: float | Mapping[str, float] = 0.01,
        dtype: Any = np.float32,
        reproducible: bool = False,
        comm: Any = None,
    ):
        self.comm = job.default(comm)
        private_comm = self.comm.split(0)  # so that rows never meet the program's messages
        assert private_comm is not None
        self._comm = private_comm
        self._optimizer = sgd() if optimizer is None else optimizer
        self._reproducible = bool(reproducible)
        self.steps = 0
        self._shapes, stds, self._dtype = private_comm.on_all(
            lambda: _check_arguments(shapes, self._optimizer, seed, std, dtype)
        )
        private_comm.require_same(
            "give all ranks the same tables",
            shapes=self._shapes,
            optimizer=self._optimizer.name,
            seed=int(seed),
            std=stds,
            dtype=self._dtype.name,
            reproducible=self._reproducible,
        )
        # For each table: each rank's first row, and then the number of rows.
        self._bounds = {}
        for name, (rows, _) in self._shapes.items():
            starts = [private_comm.chunk(rows, rank).start for rank in range(private_comm.size)]
            self._bounds[name] = np.array([*starts, rows])
        self._require_memory()
        self._shards = {name: self._new_shard(name, int(seed), stds[name]) for name in self._shapes}
        self._checkpoints = TableCheckpoints(private_comm, self._shards, self._optimizer.name)

    @_collective
    def lookup(self, ids: Mapping[str, Any]) -> dict[str, Array]:
        """Return copies of the rows with these ids.

        Args:
            ids: for some of the tables, an array of integers of any shape. Ranks may give other
                tables and shapes, or none. The tables are in host memory, to which arrays on a GPU
                are copied.
        Returns: for each of these tables a numpy array of the ids' shape, with a further axis for
            the columns.
        Raises: UsageError (an unknown table, an id out of range).
        Cost: an all-to-all of counts and two exchanges for all tables together; each distinct id
            and its row travel once.
        """

        def route_distinct_ids() -> dict[str, _Routed]:
            return {
                name: _Routed(*_distinct(array)) for name, array in self._checked_ids(ids).items()
            }

        routed, sent_counts, received_counts, requested = self._send_ids(
            route_distinct_ids, lambda: LOOKUP
        )
        rows = [
            shard.values.take(local_rows, 0)
            for shard, local_rows in zip(self._shards.values(), requested, strict=True)
        ]
        # The rows go back the way that the ids came, so the counts change places.
        replies = exchange_rows(self._comm, rows, received_counts, sent_counts)
        answers = dict(zip(self._shards, replies, strict=True))
        return {name: answers[name].take(routed[name].values, 0) for name in ids}

    @_collective
    def update(self, ids: Mapping[str, Any], gradients: Mapping[str, Any], lr: float) -> None:
        """Make one step of the optimizer on the rows that any rank names.

        Other rows and their optimizer state stay as they are.

        A row's gradient is the sum over all its occurrences on all ranks. For a mean, divide by the
        size of the global batch.

        Args:
            ids: as for `lookup`.
            gradients: of the loss, for the arrays that `lookup(ids)` returns, and of their shapes.
            lr: the learning rate, equal on all ranks.
        Raises: UsageError; NonFiniteError if a gradient is NaN or infinite. The tables are then
            unchanged.
        Cost: as `lookup`.
        """

        def route_gradients() -> dict[str, _Routed]:
            """Check the arguments, and return each table's ids and gradients, ready to send."""
            require(lr=(lr, number(0)))
            checked = self._checked_ids(ids)
            if not isinstance(gradients, Mapping) or gradients.keys() != ids.keys():
                is_dict = isinstance(gradients, Mapping)
                got = list(gradients) if is_dict else type(gradients).__name__
                raise UsageError(
                    f"gradients: expected a dict with the keys of ids, {list(ids)}, got {got}"
                )
            return {
                name: self._routed_gradient(name, array, gradients.get(name))
                for name, array in checked.items()
            }

        routed, sent_counts, received_counts, requested = self._send_ids(
            route_gradients, lambda: lr
        )
        received_gradients = exchange_rows(
            self._comm, [table.values for table in routed.values()], sent_counts, received_counts
        )
        for shard, rows, gradient in zip(
            self._shards.values(), requested, received_gradients, strict=True
        ):
            if len(rows):
                self._update_rows(shard, *_sum_by_id(rows, gradient), float(lr))
        self.steps += 1

    def shard(self, name: str) -> tuple[slice, Array]:
        """Return the ids of this rank's rows of a table, and these rows. Not collective.

        The rows are not a copy: write into them to start from values of your own.
        Raises: UsageError (an unknown table).
        """
        self._require_table(name)
        return self._shards[name].rows, self._shards[name].values

    @_collective
    def save(
        self,
        run_dir: str | Path,
        info: Mapping[str, Any] | None = None,
        dense: Mapping[str, Array] | None = None,
    ) -> str:
        """Write the checkpoint `run_dir/checkpoints/step-N`, where N is `steps`.

        Each node writes its own rows.

        The two newest checkpoints stay. Checkpoints that these tables do not continue move to a
        folder `previous-N`.

        Args:
            run_dir: a folder that all ranks share, or a URL.
            info: JSON values to keep, such as the position in the data. Rank 0's are written.
            dense: further numpy arrays of the tables' dtype, such as the weights of other layers.
                Rank 0's are written.
        Returns: the checkpoint's path.
        Raises: CheckpointError if it cannot be written, in which case older checkpoints stay;
            UsageError.
        Cost: the memory of one more copy of this rank's rows and optimizer state.
        """
        return self._checkpoints.save(
            run_dir, self.steps, {} if info is None else info, {} if dense is None else dense
        )

    @_collective
    def restore(
        self, run_dir: str | Path, dense: Mapping[str, Array] | None = None
    ) -> dict[str, Any] | None:
        """Read rows, optimizer state and `steps` from the newest intact checkpoint.

        Any number of ranks may have written it.

        Args:
            run_dir: as for `save`.
            dense: arrays of the names and shapes that `save` was given. They are filled in place.
        Returns: the checkpoint's `info`; None if `run_dir` has no checkpoint yet.
        Raises: CheckpointError if the checkpoint has other tables or another optimizer. Also if all
            checkpoints are damaged; the rows may then be partly overwritten.
        """
        restored = self._checkpoints.restore(run_dir, {} if dense is None else dense)
        if restored is None:
            return None
        self.steps, info = restored
        return info

    def state_dict(self) -> dict[str, Any]:
        """Return `steps`, and views of this rank's rows and their optimizer state. Not collective.

        `Run.track` uses it, and saves the rows of all ranks for any number of ranks.
        """
        tables = {
            name: {"rows": shard.values, **shard.state} for name, shard in self._shards.items()
        }
        return {"steps": self.steps, "optimizer": self._optimizer.name, "tables": tables}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from this rank's `state_dict`. Not collective.

        Raises: CheckpointError for other tables or settings.
        """
        current = self.state_dict()
        expected = _describe_state(current)
        got = _describe_state(state)
        for name in expected | got:
            if expected.get(name) != got.get(name):
                raise CheckpointError(
                    f"{name}: expected {expected.get(name, 'nothing')} in the tables' state, got "
                    f"{got.get(name, 'nothing')}; give the settings of their run"
                )
        for name, arrays in current["tables"].items():
            for key, array in arrays.items():
                array[...] = state["tables"][name][key]
        self.steps = int(state["steps"])

    def _require_memory(self) -> None:
        """Raise UsageError if a node cannot hold its rows and their optimizer state. Collective."""
        copies = 1 + len(self._optimizer.init(np.zeros(1, self._dtype)))  # rows, and each state
        local_elements = sum(
            int(np.diff(self._bounds[name])[self._comm.rank]) * width
            for name, (_, width) in self._shapes.items()
        )
        local_bytes = local_elements * copies * self._dtype.itemsize
        node_bytes = self._comm.split_by_node().allreduce_object(local_bytes, operator.add)
        free_bytes = available()
        shortage = votes.first(
            self._comm, (node_bytes, free_bytes) if node_bytes > free_bytes else None
        )
        if shortage:
            nbytes, limit = shortage
            raise UsageError(
                f"expected tables that fit into a node's {limit:,} free bytes, got {nbytes:,} "
                "bytes with their optimizer state; use more nodes or smaller tables"
            )

    def _new_shard(self, name: str, seed: int, std: float) -> TableShard:
        """Return this rank's rows of a table, with initial values and fresh optimizer state."""
        shape = self._shapes[name]
        row_count, width = shape
        local_rows = self._comm.chunk(row_count)
        values = np.zeros((local_rows.stop - local_rows.start, width), self._dtype)
        if std:
            _fill_normal(values, local_rows, name, seed, std)
        state = {
            key: array.reshape(values.shape)
            for key, array in self._optimizer.init(values.reshape(-1)).items()
        }
        return TableShard(shape, local_rows, values, state)

    def _require_table(self, name: Any) -> None:
        if name not in self._shapes:
            hint = did_you_mean(str(name), self._shapes)
            raise UsageError(
                f"expected one of the tables {short_repr(list(self._shapes))}, got "
                f"{short_repr(name)}{hint}"
            )

    def _checked_ids(self, ids: Mapping[str, Any]) -> dict[str, Array]:
        """Return the ids of all tables as i64, in the tables' order."""
        if not isinstance(ids, Mapping):
            raise UsageError(
                f"ids: expected a dict with an array for each table, got {type(ids).__name__}"
            )
        checked = dict.fromkeys(self._shapes, np.zeros(0, np.int64))
        for name, value in ids.items():
            self._require_table(name)
            array = _as_array(f"ids[{name!r}]", value, "iu", "integers")
            rows, _ = self._shapes[name]
            if array.size and not 0 <= array.min() <= array.max() < rows:
                wrong = array.min() if array.min() < 0 else array.max()
                raise UsageError(
                    f"ids[{name!r}]: expected ids from 0 to {rows - 1:,}, got {wrong:,} on rank "
                    f"{self._comm.rank}"
                )
            checked[name] = array.astype(np.int64, copy=False)
        return checked

    def _routed_gradient(self, name: str, ids: Array, value: Any) -> _Routed:
        """Check a table's gradient, and arrange its rows by id for sending to their owners."""
        _, width = self._shapes[name]
        shape = (*ids.shape, width)
        if value is None:
            value = []
        gradient = _as_array(f"gradients[{name!r}]", value, "iuf", "numbers")
        if gradient.shape != shape and (gradient.size or ids.size):
            raise UsageError(
                f"gradients[{name!r}]: expected the shape {shape}, got {gradient.shape}"
            )
        with np.errstate(over="ignore", invalid="ignore"):
            ids = ids.reshape(-1)
            gradient = gradient.astype(self._dtype, copy=False).reshape(-1, width)
            if self._comm.size > 1 and self._reproducible:
                order = np.argsort(ids, kind="stable")
                ids = ids[order]
                gradient = gradient.take(order, 0)
            elif self._comm.size > 1:
                ids, gradient = _sum_by_id(ids, gradient)
        if not np.isfinite(gradient).all():
            raise NonFiniteError(
                f"gradients[{name!r}]: expected finite numbers, got NaN or infinity in step "
                f"{self.steps + 1:,} on rank {self._comm.rank}; try a lower learning rate"
            )
        return _Routed(ids, gradient)

    def _send_ids(
        self, route: Callable[[], dict[str, _Routed]], code: Callable[[], float]
    ) -> tuple[dict[str, _Routed], Array, Array, list[Array]]:
        """Check a call by `route`, and send its ids to their owners.

        `route()` returns each table's ids, or raises. `code()` returns LOOKUP or the learning rate,
        and is sent along with the counts, so checks cost no message.

        Returns: the result of `route`; the (ranks, tables) numbers of ids sent and received; for
            each table the requested indices into this rank's rows.
        """
        # A row for each rank: the call's code, and then the number of ids for each table.
        header = np.full((self._comm.size, 1 + len(self._shapes)), FAILED, np.float64)
        failure = None
        try:
            routed = route()
            header[:, 0] = code()
            for column, (name, table) in enumerate(routed.items(), 1):
                if self._comm.size > 1:
                    header[:, column] = np.diff(table.ids.searchsorted(self._bounds[name]))
                else:
                    header[:, column] = len(table.ids)
        except HpcaiError as error:
            failure = error
        sent = header[:, 1:].astype(np.int64)
        self._comm.alltoall(header)
        codes = header[:, 0]
        if (codes == FAILED).any():
            first_error = self._comm.broadcast_object(failure, int(np.argmax(codes == FAILED)))
            raise first_error  # type: ignore[misc]
        if (codes != codes[0]).any():
            rank = int(np.argmax(codes != codes[0]))
            root_call = _call_name(codes[0])
            other_call = _call_name(codes[rank])
            raise UsageError(
                f"expected the same call on all ranks, got {root_call} on rank 0 and "
                f"{other_call} on rank {rank}"
            )
        received = header[:, 1:].astype(np.int64)
        received_ids = exchange_rows(
            self._comm, [table.ids for table in routed.values()], sent, received
        )
        requested = [
            ids - shard.rows.start
            for ids, shard in zip(received_ids, self._shards.values(), strict=True)
        ]
        return routed, sent, received, requested

    def _update_rows(self, shard: TableShard, rows: Array, gradient: Array, lr: float) -> None:
        """Run the optimizer on copies of these distinct local rows, and write them back."""
        arrays = [shard.values, *shard.state.values()]
        copies = [array.take(rows, 0) for array in arrays]
        params, *state_arrays = (copy.reshape(-1) for copy in copies)
        state = dict(zip(shard.state, state_arrays, strict=True))
        self._optimizer.update(params, gradient.reshape(-1), state, self.steps, lr, 1.0)
        for array, copy in zip(arrays, copies, strict=True):
            array[rows] = copy


class TablesState:
    """Tables as the RunState of a run whose checkpoints are those of `Embeddings.save`.

    info: as for `save`.
    """

    def __init__(self, tables: Embeddings, info: dict[str, Any]):
        self._tables = tables
        self._info = info

    def capture(self, step: int) -> Capture:
        """Return this rank's part of the checkpoint after `step` steps, as views."""
        return self._tables._checkpoints.capture(step, self._info, {})

    def read(self, reader: CheckpointReader) -> dict[str, Any]:
        """Restore the tables from this checkpoint, and return its info. Collective."""
        self._tables.steps, info = self._tables._checkpoints.read(reader, {})
        return info


def _call_name(code: float) -> str:
    return "lookup" if code == LOOKUP else f"update with lr={code}"


def _fill_normal(values: Array, rows: slice, table: str, seed: int, std: float) -> None:
    """Fill `values`, these rows of a table, with normal numbers that depend on no rank count."""
    width = values.shape[1]
    block_rows = BLOCK_ELEMENTS // width
    table_key = zlib.crc32(table.encode()) << 32
    for block_start in range(rows.start - rows.start % block_rows, rows.stop, block_rows):
        stream = generator(seed, (table_key + block_start // block_rows) % 2**64)
        drawn_rows = min(block_rows, rows.stop - block_start)
        block = stream.standard_normal((drawn_rows, width), np.float32)
        # The first block may begin on another rank.
        block = block[max(0, rows.start - block_start) :]
        offset = max(0, block_start - rows.start)
        values[offset : offset + len(block)] = block * std


def _check_arguments(
    shapes: Any, optimizer: Any, seed: Any, std: Any, dtype: Any
) -> tuple[dict[str, tuple[int, int]], dict[str, float], np.dtype]:
    """Return the shapes, each table's standard deviation, and the dtype. Raises: UsageError."""
    if not isinstance(shapes, Mapping) or not shapes:
        raise UsageError(
            f"shapes: expected a dict such as {{'user': (1000, 16)}}, got {short_repr(shapes)}"
        )
    stds = std if isinstance(std, Mapping) else dict.fromkeys(shapes, std)
    if stds.keys() != shapes.keys():
        raise UsageError(
            f"std: expected a number, or a dict with the keys {list(shapes)}, got {list(stds)}"
        )
    for name, shape in shapes.items():
        is_name = isinstance(name, str) and 0 < len(name) <= MAX_NAME_LENGTH
        is_pair = isinstance(shape, (tuple, list)) and len(shape) == 2
        if not (is_name and is_pair):
            raise UsageError(
                f"shapes: expected a name with (rows, columns), got {short_repr(name)} with "
                f"{short_repr(shape)}"
            )
        rows, columns = shape
        require(
            **{
                f"rows of {name}": (rows, integer(1, MAX_ROWS)),
                f"columns of {name}": (columns, integer(1, MAX_WIDTH)),
            }
        )
        require(std=(stds[name], number(0, 1e30)))
    require(seed=(seed, integer(0, 2**64 - 1)))
    is_supported = isinstance(optimizer, Optimizer) and (
        optimizer.name in ELEMENTWISE or optimizer.name not in OPTIMIZERS
    )
    if not is_supported:
        got = optimizer.name if isinstance(optimizer, Optimizer) else short_repr(optimizer)
        raise UsageError(
            "optimizer: expected one that treats each element on its own, such as "
            f"hpcai.optim.adam(), got {got}"
        )
    if dtype is None or not any(_is_dtype(dtype, kind) for kind in (np.float32, np.float64)):
        raise UsageError(f"dtype: expected numpy's float32 or float64, got {short_repr(dtype)}")
    sizes = {}
    for name in sorted(shapes):
        rows, columns = shapes[name]
        sizes[name] = (int(rows), int(columns))
    return sizes, {name: float(stds[name]) for name in sizes}, np.dtype(dtype)


def _describe_state(state: Mapping[str, Any]) -> dict[str, str]:
    """Return the optimizer of a `state_dict`, and the dtype and shape of each array."""
    described = {"optimizer": state["optimizer"]}
    for name, arrays in state["tables"].items():
        described |= {
            f"{key} of {name}": f"{array.dtype} {array.shape}" for key, array in arrays.items()
        }
    return described


def _is_dtype(value: Any, kind: type) -> bool:
    try:
        return bool(np.dtype(value) == kind)
    except (TypeError, ValueError):
        return False


def _as_array(argument: str, value: Any, kinds: str, expected: str) -> Array:
    """Return a value as a numpy array whose dtype has one of numpy's `kinds`, such as "iu".

    `argument` names the value in errors, and `expected` these kinds. Raises: UsageError.
    """
    try:
        array = foreign.as_numpy(value)
    except (TypeError, ValueError, RuntimeError) as error:
        # RuntimeError: PyTorch's, for a tensor that requires a gradient
        raise UsageError(
            f"{argument}: expected an array of {expected}, got {type(value).__name__} ({error})"
        ) from None
    if array.size and array.dtype.kind not in kinds:
        raise UsageError(f"{argument}: expected an array of {expected}, got {array.dtype}")
    return array


def _distinct(ids: Array) -> tuple[Array, Array]:
    """Return the distinct ids in ascending order, and the position of each id among them."""
    distinct, positions = np.unique(ids, return_inverse=True)
    return distinct, positions.reshape(ids.shape)


def _sum_by_id(ids: Array, rows: Array) -> tuple[Array, Array]:
    """Return the distinct ids in ascending order, and the sum of each id's rows.

    The sums are taken in f64, in the rows' order.
    """
    distinct, positions = _distinct(ids)
    width = rows.shape[1]
    flat_positions = (positions[:, None] * width + np.arange(width)).reshape(-1)
    sums = np.bincount(flat_positions, rows.reshape(-1))
    return distinct, sums.astype(rows.dtype, copy=False).reshape(-1, width)

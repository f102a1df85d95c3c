"""ZeRO: shards of optimizer state, gradients and parameters among data-parallel ranks.

    stage  what is sharded                                                bytes a rank
    0      nothing                                                        16N
    1      optimizer state: reduce-scatter, update, all-gather            8N + 8N/P
    2      gradients too: a unit is reduced when backward leaves it       4N + 12N/P + a unit
    3      parameters too: a unit is gathered when a layer needs it       16N/P + two units

The bytes are for N elements, P ranks, f32 and Adam. A *unit* is a slice of the flat layout that one
collective sends; a rank's shard is its chunk of every unit. Where transfers overlap computation
(transfers.py), a rank holds twice as many units.
Source: Rajbhandari et al., arXiv:1910.02054.
Cost: stages 1 and 2 send the bytes of an all-reduce; stage 3 sends 1.5 times as many.
"""

from __future__ import annotations

import contextlib
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.comm import Communicator
from hpcai.common import arena
from hpcai.common.xp import Array, namespace
from hpcai.nn.layers import Addends, Params
from hpcai.nn.models import Model, per_layer
from hpcai.optim.groups import located
from hpcai.optim.optimizers import Optimizer, State
from hpcai.optim.scale import Scale
from hpcai.parallel import gradient_sums
from hpcai.parallel.transfers import UnitTransfers

UNIT_BYTES = 1 << 22
"""A unit ends with the block by which it has so many bytes, so that its buffers stay small."""


class Piece(NamedTuple):
    """A run of elements that one rank updates: its slices in the flat layout and in the shard."""

    flat: slice
    shard: slice

    def without(self, holes: Iterable[slice]) -> list[Piece]:
        """Return the pieces that remain when these slices of the flat layout are cut out."""
        shift = self.shard.start - self.flat.start
        spans = arena.subtract_slices(self.flat, holes)
        return [Piece(span, slice(span.start + shift, span.stop + shift)) for span in spans]


def back_to_back(spans: Iterable[slice]) -> list[Piece]:
    """Return the pieces of a shard that consists of these slices of the flat layout."""
    owned = []
    offset = 0
    for span in spans:
        end = offset + span.stop - span.start
        owned.append(Piece(span, shard=slice(offset, end)))
        offset = end
    return owned


def pieces(units: Sequence[slice], comm: Communicator, rank: int | None = None) -> list[Piece]:
    """Return the chunk of every unit that `rank` (default: this rank) updates."""
    spans = []
    for unit in units:
        chunk = comm.chunk(unit.stop - unit.start, rank)
        spans.append(slice(unit.start + chunk.start, unit.start + chunk.stop))
    return back_to_back(spans)


def shard_size(owned: Sequence[Piece]) -> int:
    """Return the elements of a shard."""
    return owned[-1].shard.stop if owned else 0


def scatter(flat: Array, owned: Sequence[Piece]) -> Array:
    """Return a copy of this rank's shard of a flat array; empty for a rank that owns nothing."""
    return np.concatenate([flat[:0], *(flat[piece.flat] for piece in owned)])


def gather(
    shard: Array, units: Sequence[slice], owned: Sequence[Piece], comm: Communicator, size: int
) -> Array:
    """Return the flat array (size,) from the shards of all ranks. Collective."""
    flat = namespace(shard).zeros(size, shard.dtype)
    for unit, piece in zip(units, owned, strict=True):
        flat[piece.flat] = shard[piece.shard]
        comm.allgather(flat[unit])
    return flat


class FullGradients:
    """Gradients of all layers in one flat array.

    A gradient that is written again before the next `begin` is added.
    """

    def __init__(self, model: Model, flat: Array):
        self.model = model
        self.flat = flat
        self.views = per_layer(model, flat)
        self._names = [
            {key: layer.slot_name(key) for key in layer.parameters} for layer in model.layers
        ]
        self.written: set[str] = set()

    def begin(self) -> None:
        """Start a step: the next write of each gradient assigns it."""
        self.written.clear()

    def __getitem__(self, i: int) -> Params:
        """Return the arrays into which layer i's gradients are written.

        They are Addends if this step has already written any of them.
        """
        names = self._names[i]
        unwritten = [key for key in names if names[key] not in self.written]
        self.written.update(names.values())
        if len(unwritten) == len(names):
            return self.views[i]
        for key in unwritten:
            self.views[i][key][...] = 0
        return Addends(self.views[i])

    def finish(self) -> None:
        """Do nothing: the gradients are complete."""


class ShardedGradients:
    """This rank's shard of the gradients, summed over ranks.

    Layers write into one unit, which is reduced when they reach the next.

    Attributes:
        compress: if set, `compress(i, x)` reduces unit i in place, at least this rank's chunk.
    """

    def __init__(
        self,
        model: Model,
        units: Sequence[slice],
        comm: Communicator,
        dtype: np.dtype,
        sent: np.dtype,
        xp: Any,
        transfers: UnitTransfers,
    ):
        """Allocate the shard, and the buffers for one unit.

        Args:
            dtype: of arithmetic.
            sent: the dtype in which units are sent, or given to `compress`.
            xp: the library of the arrays.
        """
        self.model = model
        self.units = units
        self.comm = comm
        self.owned = pieces(units, comm)
        self.flat = xp.zeros(shard_size(self.owned), dtype)
        self.transfers = transfers
        self.sent, self.working = _buffers(units, comm, dtype, sent, xp, transfers)
        self.views, self.unit_of = _unit_views(model, units, self.working)
        self.compress: Callable[[int, Array], None] | None = None
        self._current_unit = -1  # none
        self._visited = set[str]()  # the gradients written to the current unit

    def begin(self) -> None:
        """Start a step."""
        self.flat[:] = 0

    def __getitem__(self, i: int) -> Params:
        """Return the arrays into which layer i's gradients are written.

        Collective if it begins another unit.
        """
        unit = self.unit_of[i]
        names = set(map(self.model.layers[i].slot_name, self.views[i]))
        # A second write to a gradient would overwrite the first, so the unit is reduced before it.
        if unit != self._current_unit or names & self._visited:
            self.finish()
            self._current_unit = unit
            self.working[: self.units[unit].stop - self.units[unit].start] = 0
        self._visited |= names
        return self.views[i]

    def finish(self) -> None:
        """Reduce the unit that was written last; within `overlapping`, begin to. Collective."""
        if self._current_unit >= 0:
            self.transfers.wait_for(self.sent)
            _copy_unit(self.sent, self.working, self.units[self._current_unit])
            self.transfers.start(self._reduce, self._current_unit, self.sent)
        self._current_unit = -1
        self._visited = set()

    def _reduce(self, unit: int) -> None:
        """Sum the unit in `sent` over ranks, and add this rank's chunk to its shard. Collective."""
        sent = self.sent[: self.units[unit].stop - self.units[unit].start]
        if self.compress is not None:
            self.compress(unit, sent)
            chunk = sent[self.comm.chunk(sent.size)]
        else:
            chunk = gradient_sums.reduce_scatter(self.comm, sent)
        shard = self.flat[self.owned[unit].shard]
        with np.errstate(all="ignore"):  # a later check reports overflow
            np.add(shard, chunk.astype(shard.dtype, copy=False), out=shard)


class UnitParameters(Sequence[Params]):
    """Parameters that layers read from the buffer `working`, which holds one unit at a time."""

    def __init__(self, model: Model, units: Sequence[slice], working: Array):
        self.units = units
        self.working = working
        self.views, self.unit_of = _unit_views(model, units, working)
        # Such a layer may leave its parameters in the cache, for a layer of another unit.
        shared = {layer.shares_cache_with for layer in model.layers}
        self._gets_copies = [
            bool(layer.shares_cache_with) or layer.name in shared for layer in model.layers
        ]
        self._current_unit = -1

    def forget(self) -> None:
        """Mark the unit in the buffer as out of date, since the parameters have changed."""
        self._current_unit = -1

    def __len__(self) -> int:
        return len(self.views)

    def __getitem__(self, i):
        """Return layer i's parameters, valid until access to another unit."""
        unit = self.unit_of[i]
        if unit not in (-1, self._current_unit):  # -1: the layer has no parameters
            self._load(unit)
            self._current_unit = unit
        if self._gets_copies[i]:
            return {key: view.copy() for key, view in self.views[i].items()}
        return self.views[i]

    @abstractmethod
    def _load(self, unit: int) -> None:
        """Put a unit's parameters into `working`."""


class WidenedParameters(UnitParameters):
    """The 16-bit parameters `stored`, for a CPU, whose layers compute in f32."""

    def __init__(self, model: Model, stored: Array):
        widened_units = units(model, np.float32().itemsize, UNIT_BYTES)
        super().__init__(model, widened_units, np.empty(longest(widened_units), np.float32))
        self.stored = stored

    def _load(self, unit: int) -> None:
        stored = self.stored[self.units[unit]]
        ops.cast_into(self.working[: stored.size], stored)


class GatheredParameters(UnitParameters):
    """Parameters of which this rank keeps a shard. Access to another unit is collective."""

    def __init__(
        self,
        model: Model,
        units: Sequence[slice],
        comm: Communicator,
        dtype: np.dtype,
        sent: np.dtype,
        xp: Any,
        transfers: UnitTransfers,
    ):
        """Allocate the shard, and the buffers for one unit. Arguments as for ShardedGradients."""
        self.comm = comm
        self.transfers = transfers
        self.owned = pieces(units, comm)
        self.shard = xp.zeros(shard_size(self.owned), sent)
        compute_dtype = dtype if xp is np else sent  # GPUs compute in 16 bits
        self.sent, working = _buffers(units, comm, compute_dtype, sent, xp, transfers)
        self.gathered_bytes = 0
        self._upcoming: Iterator[int] = iter(())
        self._prefetched_unit = -1
        super().__init__(model, units, working)

    @contextlib.contextmanager
    def prefetching(self, layers: Iterable[int]) -> Iterator[None]:
        """Within this context, gather each unit while the one before it is used. Collective.

        layers: those whose parameters will be read, in order. Reading others only costs time.
        """
        self._upcoming = (self.unit_of[i] for i in layers)
        try:
            with self.transfers.overlapping():
                self._prefetch_after(self._current_unit)
                yield
        finally:
            self._upcoming = iter(())
            self._prefetched_unit = -1

    def _load(self, unit: int) -> None:
        if unit != self._prefetched_unit:
            self._upcoming = iter(())  # the announced order does not hold
            self.transfers.start(self._gather, unit, self.sent)
        self.transfers.wait_for(self.sent)
        _copy_unit(self.working, self.sent, self.units[unit])
        self._prefetch_after(unit)

    def _prefetch_after(self, unit: int) -> None:
        other_units = (other for other in self._upcoming if other not in (-1, unit))
        self._prefetched_unit = next(other_units, -1)
        if self._prefetched_unit >= 0:
            self.transfers.start(self._gather, self._prefetched_unit, self.sent)

    def _gather(self, unit: int) -> None:
        """Gather a unit in `sent`. Collective."""
        where = self.units[unit]
        piece = self.owned[unit]
        gathered = self.sent[: where.stop - where.start]
        local = slice(piece.flat.start - where.start, piece.flat.stop - where.start)
        gathered[local] = self.shard[piece.shard]
        self.comm.allgather(gathered)
        self.gathered_bytes += gathered.nbytes


def overlapping(
    params: Sequence[Params], grads: object, layers: Iterable[int]
) -> contextlib.AbstractContextManager[None]:
    """Return the context of a pass in which transfers overlap computation, where they can.

    layers: see `GatheredParameters.prefetching`.
    """
    if isinstance(params, GatheredParameters) and params.transfers.executor:
        return params.prefetching(layers)
    if isinstance(grads, ShardedGradients) and grads.transfers.executor:
        return grads.transfers.overlapping()
    return contextlib.nullcontext()


def longest(units: Sequence[slice]) -> int:
    """Return the elements of the longest unit."""
    return max((unit.stop - unit.start for unit in units), default=0)


def buffer_bytes(
    unit: int,
    stage: int,
    dtype: np.dtype,
    storage: np.dtype,
    *,
    on_gpu: bool,
    overlaps: bool,
    compresses: bool,
) -> int:
    """Return the bytes of the buffers that ZeRO 2 and 3 keep, if the longest unit has this size.

    dtype, storage: of arithmetic, and of stored parameters.
    overlaps: whether transfers overlap computation; see `replica.may_overlap_units`.
    compresses: whether gradients pass through a codec.
    """

    def pair_bytes(working: np.dtype, sent: np.dtype) -> int:
        are_two = overlaps or working != sent
        return unit * (sent.itemsize + working.itemsize if are_two else sent.itemsize)

    nbytes = 0
    if stage >= 2:  # gradients, which a codec takes unrounded
        nbytes += pair_bytes(working=dtype, sent=dtype if compresses else storage)
    if stage == 3:  # parameters, which a GPU uses as they are stored
        nbytes += pair_bytes(working=storage if on_gpu else dtype, sent=storage)
    return nbytes


def _buffers(
    units: Sequence[slice],
    comm: Communicator,
    dtype: np.dtype,
    wire_dtype: np.dtype,
    xp: Any,
    transfers: UnitTransfers,
) -> tuple[Array, Array]:
    """Return buffers for the longest unit, for sending and for arithmetic.

    They are the same array if the dtypes are equal and nothing overlaps.
    """
    size = longest(units)
    sending = comm.symmetric_empty(size, wire_dtype, xp)
    is_one = wire_dtype == dtype and transfers.executor is None
    return sending, sending if is_one else xp.empty(size, dtype)


def _copy_unit(out: Array, source: Array, unit: slice) -> None:
    """Copy a unit from one of its `_buffers` to the other."""
    size = unit.stop - unit.start
    if out.dtype != source.dtype:
        ops.cast_into(out[:size], source[:size])
    elif out is not source:
        out[:size] = source[:size]


def units(model: Model, itemsize: int, unit_bytes: int) -> list[slice]:
    """Return slices of the flat layout, of `unit_bytes` or more; no slice cuts a layer."""
    return arena.buckets(model.layout, itemsize, unit_bytes, group_of=_owners(model).__getitem__)


def blocks(model: Model, itemsize: int, unit_bytes: int) -> list[slice]:
    """As `units`, but no slice cuts a block: the layers whose names are equal up to the first "/".

    So recomputation and backward share one gather, and transfers are about equally long.
    """
    owners = _owners(model)
    slices = arena.buckets(
        model.layout, itemsize, unit_bytes, group_of=lambda name: owners[name].partition("/")[0]
    )
    # A tied embedding is a unit of its own, since the head needs it without the first block.
    tied = {layer.shares_parameters_with for layer in model.layers}
    end = next((slot.start for slot in model.layout.slots if owners[slot.name] not in tied), 0)
    if end and end < slices[-1].stop:
        return [*slices[:-1], slice(end, slices[-1].stop), slice(0, end)]
    return slices


def _owners(model: Model) -> dict[str, str]:
    """Return for each array of the layout the name of the layer that owns it."""
    return {
        layer.slot_name(key): layer.shares_parameters_with or layer.name
        for layer in model.layers
        for key in layer.parameters
    }


def _unit_views(
    model: Model, units: Sequence[slice], working: Array
) -> tuple[list[Params], list[int]]:
    """Return each layer's views in the buffer `working`, and its unit (-1: no parameters)."""
    by_name = {slot.name: slot for slot in model.layout.slots}
    views: list[Params] = []
    unit_of = []
    for layer in model.layers:
        slots = {key: by_name[layer.slot_name(key)] for key in layer.parameters}
        unit = _unit_containing(units, list(slots.values()))
        begin = units[unit].start
        views.append(
            {
                key: working[slot.start - begin : slot.stop - begin].reshape(slot.shape)
                for key, slot in slots.items()
            }
        )
        unit_of.append(unit)
    return views, unit_of


def _unit_containing(units: Sequence[slice], slots: Sequence[arena.Slot]) -> int:
    """Return the index of the unit that holds a layer's slots; -1 if there are none."""
    for i, unit in enumerate(units):
        if any(unit.start <= slot.start < unit.stop for slot in slots):
            return i
    return -1


MESSAGE_BYTES = 1 << 30
"""The longest message of a `Backup`."""


class Backup:
    """A copy of the left neighbor's shard of optimizer state, which survives that rank's failure.

    In each step the neighbor sends its gradients, not its state. This rank makes the same update,
    with the same numbers in the same order, so that both copies have the same bits.

    Cost: in each step, a message of a shard's gradients, and a shard's update.
    Memory: a shard of the gradients and of each array of optimizer state.
    """

    def __init__(
        self,
        owned_by: Callable[[int], list[Piece]],
        comm: Communicator,
        optimizer: Optimizer,
        dtype: np.dtype,
        xp: Any = np,
    ):
        """owned_by: returns the pieces that a rank updates."""
        self.comm = comm
        self.left = (comm.rank - 1) % comm.size
        self.right = (comm.rank + 1) % comm.size
        self.owned = owned_by(self.left)
        self.grads = xp.zeros(shard_size(self.owned), dtype)
        self.state: State = optimizer.init(self.grads)

    def exchange(self, grads: Array, owned: Sequence[Piece], has_full_gradients: bool) -> None:
        """Send this rank's shard of the gradients to the right neighbor; receive the left one's.

        Collective.

        has_full_gradients: whether `grads` is the flat array; otherwise `grads` is the shard.
        """
        self._shift_right(scatter(grads, owned) if has_full_gradients else grads, self.grads)

    def renew(self, state: State) -> None:
        """Receive the left neighbor's optimizer state again, after it was loaded. Collective."""
        for name, array in state.items():
            self._shift_right(array, self.state[name])

    def update(
        self,
        params: Array,
        optimizer: Optimizer,
        step: int,
        lr: float,
        factor: Scale,
        pieces: Sequence[Piece] | None = None,
    ) -> None:
        """Repeat the left neighbor's update, of its state and its part of the flat parameters.

        The neighbor later sends the same parameters anyway.

        pieces: those to update; by default all.
        """
        for piece in self.owned if pieces is None else pieces:
            state = {name: array[piece.shard] for name, array in self.state.items()}
            update = located(optimizer, piece.flat.start).update
            update(params[piece.flat], self.grads[piece.shard], state, step, lr, factor)

    def _shift_right(self, outgoing: Array, incoming: Array) -> None:
        pending = [self.comm.irecv(part, self.left) for part in _parts(incoming)]
        pending += [self.comm.isend(part, self.right) for part in _parts(outgoing)]
        for request in pending:
            request.wait()


def _parts(x: Array) -> Iterator[Array]:
    """Cut an array into pieces of one message each."""
    step = MESSAGE_BYTES // x.itemsize
    return (x[start : start + step] for start in range(0, x.size, step))

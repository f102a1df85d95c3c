"""Tests whether a user's optimizer trains the same model when ranks split the parameters.

The probe updates synthetic parameters, changes some of them, and watches the updates of the others.
An optimizer that takes norms sees the change. If it all-reduces them, the other ranks see it too.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import Communicator, votes
from hpcai.common.xp import Array, to_host, to_library
from hpcai.errors import UsageError
from hpcai.nn import models
from hpcai.nn.models import Model
from hpcai.parallel import zero
from hpcai.parallel.mesh import Mesh
from hpcai.train.builders import user_objects
from hpcai.train.settings import TrainingSettings

TOLERANCE = 1e-3
"""Updates that differ by less than this fraction differ by rounding."""

WATCHED = 1 << 20
"""The probe watches about this many elements, so that it needs less memory than the run."""


class _Split(NamedTuple):
    """How ranks split the parameters.

    Attributes:
        option: the option that splits them, for messages.
        ranks: those that hold the other parts.
        segments: the slices of this rank's part, for each of which a step calls `update`.
        varied: the mask of the elements that the probe changes.
    """

    option: str
    ranks: Communicator
    segments: list[slice]
    varied: Array


def check(
    settings: TrainingSettings, model: Model, mesh: Mesh, units: Sequence[slice], xp: Any
) -> None:
    """Raise UsageError if an update depends on how the ranks split the parameters. Collective.

    An `update` that all instances share may count its calls, so it is tried only if it surely
    keeps no state.

    units: the slices of the layout of which ZeRO gives each rank a chunk.
    """
    split = _split_of(settings, model, mesh, units)
    if split is None:
        return
    build = partial(user_objects.optimizer, settings.optimizer, model, xp)
    first, second = mesh.world.on_all(lambda: (build().update, build().update))
    if votes.any_true(mesh.world, first == second and not _keeps_no_state(first)):
        return
    flag = f"--optimizer {settings.optimizer}"
    problem = f"{flag} does not work with {split.option}, which splits the parameters among ranks"

    sampled = slice(None, None, len(split.varied) // WATCHED | 1)
    watched = ~split.varied[sampled]

    def two_updates(is_changed: bool) -> Array:
        """Return how far two updates move the watched elements."""
        values = np.resize(
            np.linspace(0.5, 1.5, 101, dtype=settings.compute_dtype), len(split.varied)
        )
        values[split.varied] = -3 if is_changed else 1
        before = values[sampled][watched]
        params = to_library(values, xp)
        optimizer = build()
        state = optimizer.init(params)
        for step in range(2):
            for part in split.segments:
                own_state = {key: array[part] for key, array in state.items()}
                optimizer.update(params[part], params[part] ** 2, own_state, step, 1e-2, 1.0)
        return to_host(params)[sampled][watched] - before

    def moves(is_changed: bool) -> Array:
        return mesh.world.on_all(
            lambda: user_objects.call_or_refuse(problem, two_updates, is_changed)
        )

    def differs(moved: Array) -> bool:
        return not np.array_equal(moved, plain, equal_nan=True)

    plain = moves(False)
    is_random = votes.any_true(mesh.world, differs(moves(False)))
    if is_random or not votes.any_true(mesh.world, differs(moves(True))):
        return

    rank = split.ranks.rank
    on_first = moves(rank == 0)
    on_second = moves(rank == 1)
    sees_other_rank = (rank != 0 and differs(on_first)) or (rank != 1 and differs(on_second))
    if not votes.any_true(mesh.world, sees_other_rank):
        raise UsageError(
            f"{problem}: its update of an element depends on other elements, as through a norm, "
            "but only on those of the same rank; all-reduce the norm, or take dp without --zero"
        )
    if split.ranks is mesh.pp:
        return  # stages have other layers, so their changes cannot be compared

    # A norm over all ranks is the same whichever rank has the changed elements.
    rounding = 8 * np.finfo(plain.dtype).eps
    is_global = np.allclose(on_first, on_second, TOLERANCE, rounding, equal_nan=True)
    if votes.any_true(mesh.world, len(split.segments) > 1):
        all_bytes = mesh.world.allreduce_object(model.layout.size * plain.itemsize, max)
        raise UsageError(
            f"{problem}: its update is called for each bucket of parameters, so a norm in it "
            "covers only that bucket. To put all parameters into a single bucket, pass "
            f"--bucket-bytes {all_bytes}"
        )
    if votes.any_true(mesh.world, not is_global):
        raise UsageError(
            f"{problem}: its update depends on which rank holds an element, as through a norm that "
            "it does not all-reduce; all-reduce each norm, or take dp without --zero"
        )


def _keeps_no_state(function: Any) -> bool:
    """Return whether a function surely uses only its arguments, numbers and array modules."""
    if not inspect.isfunction(function):
        return False
    code = function.__code__
    variables = inspect.getclosurevars(function)
    used = [*variables.nonlocals.values(), *variables.globals.values()]
    used += [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    are_constants = all(
        isinstance(value, (int, float, str))
        or (inspect.ismodule(value) and value.__name__ in ("numpy", "cupy", "math"))
        for value in used
    )
    assigns = any(step.opname in ("STORE_GLOBAL", "STORE_DEREF") for step in dis.Bytecode(code))
    has_inner_code = any(map(inspect.iscode, code.co_consts))  # whose variables were not examined
    return are_constants and not (assigns or has_inner_code or "random" in code.co_names)


def _split_of(
    settings: TrainingSettings, model: Model, mesh: Mesh, units: Sequence[slice]
) -> _Split | None:
    """Return the finest split of the parameters; None if each rank updates all. Collective."""
    everything = [slice(0, model.layout.size)]
    if settings.zero and mesh.dp.size > 1:
        owned = zero.pieces(units, mesh.dp)
        shards = [piece.shard for piece in owned]
        varied = _every_second(shards, zero.shard_size(owned), mesh.dp)
        return _Split(f"--zero {settings.zero}", mesh.dp, shards, varied)
    if mesh.tp.size > 1:
        arrays = zip(model.layout.slots, models.parameters(model).values(), strict=True)
        parts = [slice(slot.start, slot.stop) for slot, array in arrays if array.full_shape]
        varied = _every_second(parts, model.layout.size, mesh.tp)
        return _Split(f"--mesh tp={mesh.tp.size}", mesh.tp, everything, varied)
    if mesh.pp.size > 1:
        # A stage has whole layers, so norms within a layer are right.
        varied = np.ones(model.layout.size, np.bool_)
        last_layer = next(filter(None, reversed(models.per_layer(model, varied))), {})
        for array in last_layer.values():
            array[...] = False
        return _Split(f"--mesh pp={mesh.pp.size}", mesh.pp, everything, varied)
    return None


def _every_second(parts: Sequence[slice], size: int, ranks: Communicator) -> Array:
    """Return a mask of every second element of these parts, equally many on all ranks."""
    own_lengths = np.array([part.stop - part.start for part in parts], np.int64)
    lengths = ranks.allreduce_object(own_lengths, np.minimum)
    mask = np.zeros(size, np.bool_)
    for part, length in zip(parts, lengths, strict=True):
        mask[part.start + 1 : part.start + length : 2] = True
    return mask

"""The engine for a user's named arrays, which it packs into buckets.

    GradientReducer, the DDP hook, Horovod    find the arrays, and say when they are ready
    GradientEngine                            settings, and the state by the arrays' names
    GradientGroup                             the vote, packing, buckets
    BucketReducer                             codecs, residuals, non-finite steps, counts
    comm                                      one call a bucket

The trainer and FSDP2 have flat buckets already, and need no engine. Their compressed buckets
enter at `BucketReducer`; an uncompressed bucket of the trainer is one call of comm.

A *group* is a set of arrays that one call averages. The *vote* is a short all-reduce in which the
ranks report mistakes, weights and NaN. A *residual* is what a codec has dropped; error feedback
adds it to the next gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field, replace
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.common import arena
from hpcai.common.text import short_repr
from hpcai.common.xp import Array, to_host
from hpcai.compress.codec import Codec
from hpcai.errors import UsageError
from hpcai.reduce import advice
from hpcai.reduce.buckets import residuals
from hpcai.reduce.buckets.bucket import BucketReducer
from hpcai.reduce.buckets.compression import BucketCompression
from hpcai.reduce.buckets.residuals import ResidualSpan
from hpcai.reduce.engine.gradient_arrays import GradientArrays, GradientSpec, assign
from hpcai.reduce.engine.gradient_means import GradientGroup, flat_layout
from hpcai.reduce.engine.gradient_pytree import MISSING_ADVICE
from hpcai.reduce.engine.live import holders
from hpcai.reduce.reducers.codec_table import by_name


@dataclass
class EngineState:
    """One rank's state of a `GradientEngine`, in host memory. Only `residuals` differ by rank.

    Attributes:
        settings: those under which the counters and shared arrays are valid; None if unknown.
        choice: what "auto" has chosen between nodes, if anything.
        shapes, residuals: by the arrays' names.
        counters: of each bucket.
        shared: arrays such as PowerSGD's factors, as "BUCKET.INDEX" or by an array's name.
    """

    settings: dict[str, Any] | None = None
    choice: str = ""
    shapes: dict[str, Any] = field(default_factory=dict)
    residuals: dict[str, list[ResidualSpan]] = field(default_factory=dict)
    counters: list[Any] = field(default_factory=list)
    shared: dict[str, Array] = field(default_factory=dict)


class Caller(NamedTuple):
    """How a group will be called, which the trial of "auto" imitates.

    Attributes:
        overlaps: whether it runs beside the backward pass.
        is_symmetric: whether its arrays lie in symmetric memory; equal on all ranks.
    """

    overlaps: bool = False
    is_symmetric: bool = False


BLOCKING = Caller()


def checked_codec(compress: Any, seed: int = 0) -> str | Codec:
    """Return a user's argument `compress`, with "none" for None. Raises: UsageError.

    Groups are made only when gradients arrive. This check reports a wrong name at once, where the
    user has passed it.
    """
    if compress is None:
        return "none"
    if not isinstance(compress, str | Codec):
        raise UsageError(
            'compress: expected a name such as "int8" or "auto", a Codec or None, got '
            f"{short_repr(compress)}"
        )
    try:
        # "auto" is not in the table of codecs, and a Codec has checked its own arguments.
        if isinstance(compress, str) and compress != "auto":
            by_name(compress, ranks=1, seed=seed)  # built only to validate the name and the seed
    except (UsageError, ValueError) as error:
        # The table of codecs names the option --compress, but this user passed an argument.
        raise UsageError(str(error).removeprefix("--")) from None
    return compress


def _trial_specs(specs: Sequence[GradientSpec], n: int) -> list[GradientSpec]:
    """Return flat arrays of n elements in all, with the lengths of `specs` as far as n reaches.

    The trial of "auto" has a length of its own. It keeps the arrays' lengths, since those decide
    which arrays are packed. The last array takes the elements that remain.
    """
    taken = []
    for spec in specs:
        length = n if spec is specs[-1] else min(n, prod(spec.shape))
        # The arrays beyond n would be empty, and are left out.
        if length:
            taken.append(spec._replace(shape=(length,)))
        n -= length
    return taken


class GradientEngine:
    """Makes the groups in which named arrays are averaged, and keeps their state.

    The state follows the names: into other groups, onto other ranks, and to other codecs.

    Args:
        compress: as `checked_codec` returns it.
        shortest: an array of fewer elements takes no codec.
        check_finite: as for `GradientReducer`. The state does not depend on it.
        counts: `bucket_bytes`, and fields of `BucketCompression`.

    Attributes:
        groups: by the keys that `add` got.
        restored: the state that no group has taken yet.
        ranks: the size of the groups' communicator; 0 before the first.
    """

    def __init__(
        self, compress: str | Codec, shortest: int = 0, check_finite: bool = True, **counts: Any
    ):
        # A string such as "false" would count as True.
        if not isinstance(check_finite, bool):
            raise UsageError(
                f"check_finite: expected True or False, got {short_repr(check_finite)}"
            )
        if compress == "reproducible":  # an all-reduce of floats would depend on the topology
            counts |= {"min_elements": 0, "warmup_steps": 0}
            shortest = 0
        # With `bucket_bytes`, since counters are by bucket. A Codec gives its name, which can be
        # saved.
        self.settings = {"compress": getattr(compress, "name", compress), **counts}
        self._compress = compress
        self._shortest = shortest
        self._check_finite = check_finite
        self._bucket_bytes = counts.pop("bucket_bytes")
        self._counts = counts
        self.ranks = 0
        self.restore(EngineState())
        # This thread's, since `add` may run in a background thread.
        self._unclaimed = holders.unclaimed
        # Without a codec there is no state, and such engines are made as the ranks' layout needs.
        if compress != "none":
            holders.add(self)

    @property
    def calls(self) -> int:
        """A number that grows with each mean that changes the state."""
        return len(self.groups) + sum(reducer.steps for reducer in self._reducers())

    def restore(self, state: EngineState) -> None:
        """Drop the groups. The next ones continue from this state."""
        # Groups are made later, one by one, and each pops its residuals. Hence the copy of the
        # dict.
        self.groups: dict[Hashable, GradientGroup] = {}
        self.restored = replace(state, residuals=dict(state.residuals))
        # Counters and factors belong to one codec and one cut into buckets. A residual is gradient
        # that has not been applied yet, so it stays valid under any settings. A state that does not
        # record its settings is trusted.
        if state.settings not in (None, self.settings):
            self.restored = EngineState(shapes=state.shapes, residuals=self.restored.residuals)

    def _new_group(
        self,
        codec: str | Codec,
        specs: Sequence[GradientSpec],
        comm: Communicator,
        xp: Any,
        **counts: Any,
    ) -> GradientGroup:
        """Return a group without state. Collective. `counts` override the engine's own."""
        # The codec is chosen for each array, so that short ones stay exact beside long ones.
        codecs = {
            spec.name: codec if prod(spec.shape) >= self._shortest else "none" for spec in specs
        }
        compression = BucketCompression(codecs.__getitem__, **self._counts | counts)
        return GradientGroup(comm, specs, xp, compression, self._bucket_bytes, self._check_finite)

    def _codec(
        self, specs: Sequence[GradientSpec], comm: Communicator, xp: Any, caller: Caller
    ) -> str | Codec:
        """Return the codec. Collective the first time that "auto" meets several nodes."""
        if self._compress != "auto":
            return self._compress
        # On one node no byte crosses the network, so a codec would only cost time. A group without
        # arrays has nothing to time, and leaves the choice to the next.
        if len(comm.layout.nodes) == 1 or not specs:
            return "none"
        # The trial makes the calls of a real step, on the same kind of memory; a bare all-reduce
        # would miss the packing and the search for NaN. This `symmetric_empty` gives host memory,
        # and the DDP hook sets `is_symmetric` on GPUs too.
        allocate = comm.symmetric_empty if caller.is_symmetric and xp is np else xp.empty
        # The trial's gradient is one array, so the longest array's dtype stands for all.
        dtype = max(specs, key=lambda spec: prod(spec.shape)).dtype
        alike = [spec._replace(dtype=dtype, on_gpu=xp is not np) for spec in specs]

        def prepare(codec: str, n: int) -> Callable[[], None]:
            timed = _trial_specs(alike, n)
            layout = flat_layout(timed)
            arrays = arena.views(advice.synthetic_gradient(allocate, layout.size, dtype), layout)
            # A warm-up or a minimum length would skip the codec that is to be timed.
            group = self._new_group(codec, timed, comm, xp, min_elements=0, warmup_steps=0)
            return lambda: group.reduce(GradientArrays(list(arrays), list(arrays.values())))

        # The choice is part of the state: a second timing, for another group or after a resume,
        # could choose another codec and change the results.
        if not self.restored.choice:
            elements = sum(prod(spec.shape) for spec in specs)
            # f32 whatever the dtype: exact means of 16-bit floats may send f32, so bf16 can gain.
            self.restored.choice = advice.fastest_format(
                comm, elements, xp, np.float32, prepare, caller.overlaps
            )
        return self.restored.choice

    def add(
        self,
        key: Hashable,
        specs: Sequence[GradientSpec],
        comm: Communicator,
        xp: Any,
        caller: Caller = BLOCKING,
    ) -> None:
        """Make a group of these arrays. Collective.

        If an earlier group has one of the arrays, the caller has regrouped them, as DDP does when
        it rebuilds its buckets. All groups are then dropped, and their state passes to the new
        ones.

        Raises: UsageError, on all ranks, if they differ in arrays or settings.
        """
        descriptions = {spec.name: str(spec) for spec in specs}
        if any(spec.name in descriptions for group in self.groups.values() for spec in group.specs):
            self.restore(self.state())
        self.ranks = comm.size
        if not (self.groups or self.restored.shapes):
            self._claim(specs)
        # Ranks that differ here would make different collectives below, and get a mismatch that
        # does not name the cause.
        comm.require_same(
            "make and restore the reducer alike on all ranks",
            **self.settings,
            restored=(self.restored.settings, self.restored.choice),
        )
        comm.require_same(f"give the same arrays on all ranks; {MISSING_ADVICE}", **descriptions)

        codec = self._codec(specs, comm, xp, caller)
        group = self._new_group(codec, specs, comm, xp)
        # Arrays in a codec's state are saved as equal on all ranks. PowerSGD's are, but those of a
        # user's Codec need not be.
        if isinstance(codec, Codec) and any(reducer.shared_arrays() for reducer in group.reducers):
            raise UsageError(
                f"compress: expected None or integers as the state of {codec.name}, got arrays; "
                "the reducer keeps the residual itself"
            )
        self._resume(group)
        self.groups[key] = group

    def _claim(self, specs: Sequence[GradientSpec]) -> None:
        """Continue from the first unclaimed state of a resumed `Run` that has these arrays."""
        for index, state in enumerate(self._unclaimed):
            if all(state.shapes.get(spec.name) == list(spec.shape) for spec in specs):
                self.restore(self._unclaimed.pop(index))
                return

    def _resume(self, group: GradientGroup) -> None:
        """Give a new group its part of the restored state. Collective."""
        # Buckets are numbered through all groups, in the order in which the groups were added.
        state = self.restored
        for number, reducer in enumerate(group.reducers, len(self._reducers())):
            # A fresh state, or one with fewer buckets, leaves this reducer at step 0.
            if number < len(state.counters):
                reducer.load_counters(state.counters[number])
            # A state that was converted from one for each parameter has PowerSGD's factors under
            # the arrays' names, and not by bucket (torch/gradients/compressed.py).
            of_arrays = (state.shared[name] for name in reducer.names if name in state.shared)
            for index, array in enumerate(reducer.shared_arrays()):
                stored = state.shared.get(f"{number}.{index}", next(of_arrays, None))
                # A factor of another size belongs to other arrays; the new one keeps its start.
                if stored is not None and stored.size == array.size:
                    assign(array, stored.reshape(array.shape))
        own = {spec.name: state.residuals.pop(spec.name, []) for spec in group.specs}
        group.take_residuals(residuals.joined(own, group.layout))

    def _reducers(self) -> list[BucketReducer]:
        """Return the reducers of all groups. A reducer's index is its number in the state."""
        return [reducer for group in self.groups.values() for reducer in group.reducers]

    def state(self) -> EngineState:
        """Return this rank's state. Its residuals may be views, which the next mean changes."""
        restored = self.restored
        has_state = any(group.has_state for group in self.groups.values())
        # Without a codec there is nothing to save, not even the settings. But a restored state that
        # no group has taken must survive, and so must a choice of "none" by "auto".
        if not (has_state or restored.residuals or restored.choice or restored.counters):
            return EngineState()
        reducers = self._reducers()
        # What no group has taken yet is saved again. Otherwise a checkpoint between a resume and
        # the first step would lose it.
        state = EngineState(
            self.settings,
            restored.choice,
            dict(restored.shapes),
            dict(restored.residuals),
            [reducer.counters() for reducer in reducers] + restored.counters[len(reducers) :],
            dict(restored.shared),
        )
        for group in self.groups.values():
            spans = (span._replace(values=to_host(span.values)) for span in group.residuals())
            state.residuals |= residuals.by_array(spans, group.layout)
            state.shapes |= {spec.name: list(spec.shape) for spec in group.specs}
        for number, reducer in enumerate(reducers):
            for index, array in enumerate(reducer.shared_arrays()):
                # `flatten` copies, so that the next mean does not change the saved factors.
                state.shared[f"{number}.{index}"] = to_host(array).flatten()
        return state

"""`GradientReducer`: averages a pytree of gradients over all ranks, in a user's training loop."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, ValuesView
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.comm.jobs import job
from hpcai.comm.transport.mpi import handles
from hpcai.comm.watchdog import background
from hpcai.common import arena, eager
from hpcai.common.text import counted, short_repr
from hpcai.common.xp import Array, namespace
from hpcai.compress.codec import Codec
from hpcai.errors import CheckpointError, UsageError
from hpcai.reduce.buckets import residuals
from hpcai.reduce.buckets.compression import BUCKET_BYTES, MIN_ELEMENTS
from hpcai.reduce.engine import saved
from hpcai.reduce.engine.engine import Caller, EngineState, GradientEngine, checked_codec
from hpcai.reduce.engine.gradient_arrays import GradientArrays, GradientSpec
from hpcai.reduce.engine.gradient_means import flat_layout, raise_first_problem
from hpcai.reduce.engine.gradient_pytree import ROOT, GradientPytree
from hpcai.reduce.engine.saved import SavedReducer
from hpcai.reduce.engine.started import StartedMemory, hooked_parameter

MIN_WEIGHT = 1e-15
MAX_WEIGHT = 1e15
"""Between these, a weight times a gradient stays within the range of f32."""


class _PartSpec(NamedTuple):
    """What a part of the gradients is like in every step.

    Attributes:
        specs: what each leaf must be.
        xp: the array library of the buffers.
        device: a context in which their GPU is current.
    """

    pytree: GradientPytree
    specs: list[GradientSpec]
    xp: Any
    device: Any


class _MeanCall(NamedTuple):
    """The arguments of `mean` or `start`. If `problem` says why they are invalid, the rest is None.

    root: the name of this part of the gradients.
    """

    root: str
    problem: str
    grads: Any = None
    gradients: Any = None
    arrays: Any = None
    weight: float | None = None

    def result(self) -> Any:
        """Give the arrays back to their libraries, and return the means."""
        with self.gradients.device:
            leaves = self.arrays.finish()
        return (
            self.grads if leaves is None else self.gradients.pytree.with_leaves(leaves, self.grads)
        )


_has_made_reducer = False


def has_made_reducer() -> bool:
    """Return whether this process has ever made a GradientReducer."""
    return _has_made_reducer


@eager.methods()
class GradientReducer:
    """Averages gradients over the ranks in few collectives, optionally with compression.

    What compression leaves out is kept and added in the next step (error feedback).

    Args:
        comm: the ranks, as for `hpcai.fit`; by default those of `hpcai.init()`.
        compress: a name that --compress accepts, such as "int8" or "powersgd:4", a `Codec`, or
            None. Codecs work in f32. "auto" is exact on one node; between nodes it takes the
            fastest of "none", "bf16" and "fp8", and keeps that after a resume.
        min_elements: a bucket with fewer elements is not compressed.
        warmup_steps: the number of first calls that are not compressed.
        bucket_bytes: arrays are compressed together until they reach this size in f32.
        seed: the seed of the codec's random choices.
        check_finite: False saves wire formats the search for NaN, a pass over the gradients. A NaN
            still reaches the mean, but its step changes the residuals. So keep True if you
            skip such steps, as a GradScaler does.
    Raises: UsageError.

    >>> import hpcai
    >>> def program(comm):
    ...     grads = {"w": np.full(2, comm.rank + 1.0), "b": [np.zeros(1, np.float32)]}
    ...     hpcai.GradientReducer(comm).mean(grads)
    ...     return grads["w"].tolist()
    >>> hpcai.run_threads(2, program)
    [[1.5, 1.5], [1.5, 1.5]]
    """

    def __init__(
        self,
        comm: Any = None,
        compress: str | Codec | None = "none",
        *,
        min_elements: int = MIN_ELEMENTS,
        warmup_steps: int = 0,
        bucket_bytes: int = BUCKET_BYTES,
        seed: int = 0,
        check_finite: bool = True,
    ):
        is_valid = comm is None or isinstance(comm, Communicator) or handles.is_communicator(comm)
        if not is_valid:
            raise UsageError(
                f"comm: expected a communicator of hpcai or mpi4py, got {type(comm).__name__}; "
                'pass a codec as compress="int8"'
            )
        counts = _checked_counts(
            min_elements=min_elements,
            warmup_steps=warmup_steps,
            bucket_bytes=bucket_bytes,
            seed=seed,
        )
        self.compress = checked_codec(compress, counts["seed"])
        self.comm = job.default(comm)
        self._engine = GradientEngine(self.compress, check_finite=check_finite, **counts)
        self.holder = self._engine  # by which `Run` knows that tracking this reducer saves it
        self._parts: dict[str, _PartSpec] = {}
        self._started: list[tuple[_MeanCall, background.Request]] = []
        self._memory = StartedMemory()
        self._remembered: SavedReducer | None = None
        global _has_made_reducer
        _has_made_reducer = True

    def __repr__(self) -> str:
        return f"GradientReducer({self.comm!r}, compress={self._engine.settings['compress']!r})"

    def mean(self, grads: Any, weight: float | None = None) -> Any:
        """Return the mean of the gradients over all ranks, with the same bytes on each. Collective.

        Arrays of numpy, cupy and PyTorch change in place. JAX's are returned in a new pytree. If a
        rank has a NaN or an infinity, all ranks get one in the mean, and the residuals stay as they
        are (see `check_finite`). With PyTorch's GradScaler, call `mean` before `unscale_` and
        `step`, so that all ranks skip the same steps.

        Args:
            grads: an array, or dicts, lists, tuples and JAX's pytrees of arrays and None, or an
                iterator of these. Arrays have f16, bf16, f32 or f64, and any strides; complex ones
                count as pairs of reals. Names, shapes and dtypes are equal on all ranks and in
                all calls.
            weight: this rank's weight in the mean, such as its number of samples; on all ranks or
                on none. With 0 the rank's gradients are ignored.
        Returns: `grads`; a list for an iterator; a new pytree if it has arrays of JAX.
        Raises: UsageError, on all ranks, before any array changes.
        """
        call = self._checked(ROOT, grads, weight)
        self._reduce(call)
        return call.result()

    def start(self, grads: Any, weight: float | None = None) -> None:
        """Start the `mean` of a part of the gradients, while this thread computes the next part.

        All ranks start the same parts in the same order in every step, and then `wait`. Until then,
        leave their arrays alone, and call no other collective. A NaN affects only its own part.
        A reducer takes either `start` or `mean`. `wait` refuses an array that was started twice,
        and parameters whose hooks come in different orders on the ranks.

        Args:
            grads, weight: as for `mean`.
        """
        call = self._checked(f"{ROOT}[{len(self._started)}]", grads, weight)
        has_thread = self.comm.transport.serves_threads()
        executor = background.of_this_thread() if has_thread else background.Deferred()
        with contextlib.nullcontext() if call.problem else call.gradients.device:
            self._started.append((call, background.Request(executor, self._reduce, call)))

    def wait(self) -> list[Any]:
        """Wait for the started parts, and return for each what `mean` would. Collective.

        Raises: UsageError, on all ranks. Only the parts before the invalid one have changed.
        """
        started = self._started
        self._started = []
        self._memory = StartedMemory()
        background.of_this_thread().take_over(request for _, request in started)
        for _, request in started:
            request.wait()
        return [call.result() for call, _ in started]

    def _checked(self, root: str, grads: Any, weight: Any) -> _MeanCall:
        """Find the arrays of a call. Not collective, so it keeps a problem for the vote."""
        if isinstance(grads, (Iterator, ValuesView)):
            grads = list(grads)
        try:
            gradients = self._parts.get(root) or self._describe(root, grads)
            arrays = GradientArrays(gradients.pytree.names, gradients.pytree.leaves(grads))
            if root != ROOT and gradients.xp is not np:
                with gradients.device:
                    arrays.describe()  # other libraries' tensors follow this thread's streams
            if root != ROOT:
                with gradients.device:
                    in_place = arrays.in_place()
                self._memory.add(in_place)
                if not isinstance(grads, Mapping):
                    arrays.parameter = hooked_parameter([*in_place.values()])
            return _MeanCall(root, "", grads, gradients, arrays, _checked_weight(weight))
        except UsageError as error:
            return _MeanCall(root, str(error))

    def _describe(self, root: str, grads: Any) -> _PartSpec:
        """Return the structure of a new part. Raises: UsageError unless it fits the state."""
        if ROOT in self._parts or (root == ROOT and self._parts):
            raise UsageError(
                "expected either mean() or start() on this reducer, got calls of both; create a "
                "separate GradientReducer for each method"
            )
        gradients = _describe_gradients(grads, root)
        restored = self._engine.restored.shapes
        expected = {name: shape for name, shape in restored.items() if name.startswith(root)}
        got = {spec.name: list(spec.shape) for spec in gradients.specs}
        for name in sorted(expected | got) if restored else ():
            if expected.get(name) != got.get(name):
                raise UsageError(
                    f"{name}: expected {expected.get(name, 'nothing')}, the shape in the reducer's "
                    f"restored state, got {got.get(name, 'nothing')}; resume with the same model "
                    "and the same calls of mean or start, or without this state"
                )
        return gradients

    def _reduce(self, call: _MeanCall) -> None:
        """Replace the arrays of a call by their means. Collective."""
        root = call.root
        try:
            if root not in self._engine.groups:
                job.checked(self.comm)
                raise_first_problem(self.comm, call.problem)
                part = call.gradients
                caller = Caller(overlaps=root != ROOT and self.comm.transport.serves_threads())
                with part.device:
                    self._engine.add(root, part.specs, self.comm, part.xp, caller)
                self._parts[root] = part
            with self._parts[root].device, np.errstate(all="ignore"):
                self._engine.groups[root].reduce(call.arrays, call.weight, call.problem)
        except UsageError as error:
            error.everywhere = job.has_all(self.comm)  # so that a program ends with one line
            raise

    def owed(self, like: Any = None) -> Any:
        """Return what compression has left out of the means so far. Collective.

        Args:
            like: a pytree with the gradients' structure; needed only if no `mean` came before, or
                since a restore.
        Returns: a pytree of f32 numpy arrays, equal on all ranks; after `start`, a list of the
            parts.
        Raises: UsageError, on all ranks.
        """
        if like is None and not self._parts:
            raise UsageError(
                "owed() does not know the structure of the gradients yet; call mean() first, or "
                "pass like=grads"
            )
        parts = self._parts
        if not parts:
            call = self._checked(ROOT, like, None)
            raise_first_problem(self.comm, call.problem)
            parts = {ROOT: call.gradients}
        by_name = self._state().residuals
        trees = []
        for gradients in parts.values():
            layout = flat_layout(gradients.specs)
            own = residuals.flat(residuals.joined(by_name, layout), layout.size)
            leaves = arena.views(self.comm.allreduce(own, out=own), layout)
            trees.append(gradients.pytree.with_leaves(list(leaves.values())))
        return trees[0] if ROOT in parts else trees

    def _state(self) -> EngineState:
        if self._started:
            raise UsageError(
                "the reducer's state cannot be read between start() and wait(); call wait first"
            )
        return self._engine.state()

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's state, of plain values and numpy arrays.

        Every rank saves its own. Not collective.

        `Run.track` saves a reducer without this, and also resumes it on other ranks.
        """
        return {"rank": self.comm.rank, **self.save()._asdict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from the `state_dict` of the same rank, on as many ranks as before.

        Every rank calls it. Not collective.

        Raises: CheckpointError.
        """
        if not isinstance(state, Mapping) or state.keys() != {"rank", *SavedReducer._fields}:
            raise CheckpointError(
                f"expected the state_dict of a GradientReducer, got {short_repr(state)}"
            )
        loaded = self.read(state["meta"], state["shared"], lambda rank: state["own"])
        is_this_rank = (state["rank"], state["meta"]["ranks"]) == (self.comm.rank, self.comm.size)
        if not is_this_rank and loaded.meta["shapes"] is not None:
            raise CheckpointError(
                f"expected the reducer's state of rank {self.comm.rank} of {self.comm.size}, got "
                f"the state of rank {state['rank']} of {counted(state['meta']['ranks'], 'rank')}; "
                "save and load a state_dict on each rank, or use Run.track to resume with a "
                "different number of ranks"
            )
        self.restore(loaded)

    # What `Run.track` calls. None of it is collective.

    def save(self) -> SavedReducer:
        """Return a copy of this rank's state."""
        return saved.write(self._state(), self.comm.size)

    def read(
        self,
        meta: Mapping[str, Any],
        shared: Mapping[str, Array],
        read_own: Callable[[int], Mapping[str, Array]],
    ) -> SavedReducer:
        """Return this rank's share of what any number of ranks have saved, for `restore`.

        Args:
            meta, shared: as `save` returned them.
            read_own: returns `own` of one of those ranks.
        Raises: CheckpointError.
        """
        return saved.read(meta, shared, read_own, self.comm)

    def restore(self, loaded: SavedReducer) -> None:
        """Continue from what `read` returned.

        The next `mean` applies the state, since only it knows the arrays' device.
        """
        self._engine.restore(saved.opened(loaded))
        self._parts = {}
        self._started = []
        self._memory = StartedMemory()

    def remember(self) -> None:
        """Keep a copy of the present state for `recover`."""
        self._remembered = self.save()

    def recover(self, comm: Communicator) -> None:
        """Return to the remembered state on new ranks. The residuals of failed ranks are lost."""
        self.comm = comm
        self.restore(self._remembered or saved.write(EngineState(), comm.size))


def _describe_gradients(grads: Any, root: str) -> _PartSpec:
    """Return the structure of this rank's gradients. Raises: UsageError."""
    pytree = GradientPytree(grads, root)
    arrays = GradientArrays(pytree.names, pytree.leaves(grads))
    specs = arrays.describe()
    on_gpu: list[Any] = [array for array in arrays.arrays if namespace(array) is not np]
    if not on_gpu:
        return _PartSpec(pytree, specs, np, contextlib.nullcontext())
    gpus = sorted({array.device.id for array in on_gpu})
    if len(gpus) > 1:
        raise UsageError(
            f"grads: expected arrays on one GPU, got the GPUs {gpus}; take a reducer for each"
        )
    return _PartSpec(pytree, specs, namespace(on_gpu[0]), on_gpu[0].device)


def _checked_counts(**counts: Any) -> dict[str, Any]:
    for name, count in counts.items():
        if isinstance(count, bool) or not isinstance(count, (int, np.integer)) or count < 0:
            raise UsageError(f"{name}: expected a non-negative integer, got {short_repr(count)}")
    return {name: int(count) for name, count in counts.items()}


def _checked_weight(weight: Any) -> float | None:
    """Return a rank's weight as a float, or None. Raises: UsageError unless it is 0 or in range."""
    if weight is None:
        return None
    with contextlib.suppress(TypeError, ValueError, RuntimeError, OverflowError):
        value = float(weight)
        is_in_range = value == 0 or MIN_WEIGHT <= value <= MAX_WEIGHT
        if is_in_range and not isinstance(weight, (str, bytes)):
            return value
    raise UsageError(
        f"weight: expected 0, or a number from {MIN_WEIGHT:g} to {MAX_WEIGHT:g}, got "
        f"{short_repr(weight)}"
    )

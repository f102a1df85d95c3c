"""`GradientReducer`: averages a nest of gradients over all ranks, in a user's training loop."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, ValuesView
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import job
from hpcai.comm.communicator import Communicator
from hpcai.comm.transport.mpi import handles
from hpcai.compress.codec import Codec
from hpcai.core import arena
from hpcai.core.text import counted, short_repr
from hpcai.core.xp import Array, namespace
from hpcai.errors import CheckpointError, UsageError
from hpcai.reduce import saved as states
from hpcai.reduce.compression import BUCKET_BYTES, MIN_ELEMENTS, BucketCompression
from hpcai.reduce.gradient_arrays import GradientArrays, GradientSpec
from hpcai.reduce.gradient_means import CompressedMean, ExactMean, flat_layout, raise_first_problem
from hpcai.reduce.gradient_nest import GradientNest
from hpcai.reduce.named import by_name
from hpcai.reduce.saved import SavedReducer

MIN_WEIGHT = 1e-15
MAX_WEIGHT = 1e15
"""Between these, a weight times a gradient stays within the range of f32."""


class _AgreedGradients(NamedTuple):
    """What all ranks have agreed on in the first call.

    Attributes:
        nest: the structure of the gradients.
        specs: what each leaf must be.
        repeated: the indices of the leaves that are the same object as an earlier leaf.
        xp: the array library of the buffers.
        device: a context in which their GPU is current.
    """

    nest: GradientNest
    specs: list[GradientSpec]
    repeated: list[int]
    xp: Any
    device: Any


class GradientReducer:
    """Averages gradients over the ranks in few collectives, optionally with compression.

    What compression leaves out is kept and added in the next step (error feedback).

    Args:
        comm: the ranks, as for `hpcai.fit`; by default those of `hpcai.init()`.
        compress: a name that --compress accepts, such as "int8" or "powersgd:4", or a `Codec`.
            Codecs work in f32.
        min_elements: a bucket with fewer elements is not compressed.
        warmup_steps: the number of first calls that are not compressed.
        bucket_bytes: arrays are compressed together until they reach this size in f32.
        seed: the seed of the codec's random choices.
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
        compress: str | Codec = "none",
        *,
        min_elements: int = MIN_ELEMENTS,
        warmup_steps: int = 0,
        bucket_bytes: int = BUCKET_BYTES,
        seed: int = 0,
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
        _check_codec(compress, counts["seed"])
        if compress == "reproducible":  # an all-reduce of floats would depend on the topology
            counts |= {"min_elements": 0, "warmup_steps": 0}
        self.comm = job.default(comm)
        self.compress = compress
        self._settings: dict[str, Any] = {
            "compress": compress if isinstance(compress, str) else compress.name,
            **counts,
        }
        self._gradients: _AgreedGradients | None = None
        self._mean: ExactMean | CompressedMean | None = None
        self._restored: SavedReducer | None = None  # set until the next `mean` applies it
        self._remembered: SavedReducer | None = None

    def __repr__(self) -> str:
        return f"GradientReducer({self.comm!r}, compress={self._settings['compress']!r})"

    def mean(self, grads: Any, weight: float | None = None) -> Any:
        """Return the mean of the gradients over all ranks, with the same bytes on each. Collective.

        Arrays of numpy, cupy and PyTorch change in place. JAX's are returned in a new nest. If a
        rank has a NaN or an infinity, the mean is not compressed, and the residuals stay as they
        are.

        Args:
            grads: an array, or dicts, lists, tuples and JAX's pytrees of arrays and None, or an
                iterator of these. Arrays have f16, bf16, f32 or f64, and any strides. Names, shapes
                and dtypes are equal on all ranks and in all calls.
            weight: this rank's weight in the mean, such as its number of samples; on all ranks or
                on none. With 0 the rank's gradients are ignored.
        Returns: `grads`; a list for an iterator; a new nest if it has arrays of JAX.
        Raises: UsageError, on all ranks, before any array changes.
        """
        if isinstance(grads, (Iterator, ValuesView)):
            grads = list(grads)
        try:
            gradients = self._gradients or self._start(grads)
            with gradients.device, np.errstate(all="ignore"):
                arrays = self._reduce(gradients, grads, weight)
                leaves = arrays.finish()
        except UsageError as error:
            error.everywhere = job.has_all(self.comm)  # so that a program ends with one line
            raise
        return grads if leaves is None else gradients.nest.with_leaves(leaves, grads)

    def _reduce(self, gradients: _AgreedGradients, grads: Any, weight: Any) -> GradientArrays:
        """Pack the gradients, average them, and write the means to the returned arrays."""
        mean = self._mean
        assert mean is not None
        arrays = None
        problem = ""
        try:
            weight = _checked_weight(weight)
            arrays = GradientArrays(gradients.nest.names, gradients.nest.leaves(grads))
            arrays.pack(mean.slots, gradients.specs, gradients.repeated)
        except UsageError as error:  # this rank still joins the collective, which tells the others
            problem = str(error)
            weight = None

        leaves = [] if arrays is None else arrays.arrays
        if isinstance(mean, ExactMean):
            mean.reduce(leaves, weight, problem)
        else:
            factor, compresses = mean.vote(leaves, weight, problem)
            if compresses:
                self._apply_restored_state(mean)
            mean.reduce(leaves, factor, compresses)

        assert arrays is not None
        arrays.unpack(mean.slots)
        if self.compress == "none" and isinstance(mean, CompressedMean) and self._restored is None:
            # The residuals restored from a compressed run are delivered, so switch to ExactMean.
            self._mean = self._new_mean(gradients)
        return arrays

    def _apply_restored_state(self, mean: CompressedMean) -> None:
        """Load the state from `restore` into the buckets, if one is pending. Collective."""
        if self._restored is not None:
            states.load_into(self._restored, mean, self._settings, self.comm)
            self._restored = None

    def _start(self, grads: Any) -> _AgreedGradients:
        """Agree on the gradients and the settings, and allocate the buffers. Collective."""
        gradients = self._agree_on(grads)
        with gradients.device:
            self._mean = self._new_mean(gradients)
        self._gradients = gradients
        return gradients

    def _agree_on(self, grads: Any) -> _AgreedGradients:
        """Describe the gradients, and check that all ranks have the same. Collective."""
        problem = ""
        try:
            gradients = _describe_gradients(grads)
            if self._restored is not None:
                states.require_shapes(self._restored, gradients.specs)
        except UsageError as error:
            problem = str(error)
        raise_first_problem(self.comm, problem)
        restored_settings = None if self._restored is None else self._restored.meta["settings"]
        self.comm.require_same(
            "make and restore the reducer alike on all ranks",
            **self._settings,
            restored=restored_settings,
        )
        descriptions = {spec.name: str(spec) for spec in gradients.specs}
        self.comm.require_same(
            "give the same nest on all ranks, with zeros for a missing gradient", **descriptions
        )
        return gradients

    def _new_mean(self, gradients: _AgreedGradients) -> ExactMean | CompressedMean:
        """Return the exact or the compressed mean for gradients of this structure."""
        if self.compress == "none" and self._restored is None:
            return ExactMean(self.comm, gradients.specs, gradients.xp)
        settings = self._settings
        compress = self.compress
        compression = BucketCompression(
            lambda name: compress,
            min_elements=settings["min_elements"],
            warmup_steps=settings["warmup_steps"],
            seed=settings["seed"],
        )
        mean = CompressedMean(
            self.comm, gradients.specs, gradients.xp, compression, settings["bucket_bytes"]
        )
        is_user_codec = isinstance(compress, Codec)
        if is_user_codec and any(reducer.shared_arrays() for reducer in mean.reducers):
            raise UsageError(
                f"compress: expected None or integers as the state of {settings['compress']}, got "
                "arrays; the reducer keeps the residual itself"
            )
        return mean

    def owed(self, like: Any = None) -> Any:
        """Return what compression has left out of the means so far. Collective.

        Args:
            like: a nest with the gradients' structure; needed only if no `mean` came before, or
                since a restore.
        Returns: a nest of f32 numpy arrays, equal on all ranks.
        Raises: UsageError, on all ranks.
        """
        if like is None and self._gradients is None:
            raise UsageError(
                "owed: expected a call of mean before, got none; pass like=, a nest such as the "
                "gradients"
            )
        gradients = self._gradients
        if gradients is None:
            if isinstance(like, (Iterator, ValuesView)):
                like = list(like)
            gradients = self._agree_on(like)
        layout = flat_layout(gradients.specs)
        total = states.total_residual(self.save(), layout.size, self.comm)
        return gradients.nest.with_leaves(list(arena.views(total, layout).values()))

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
                f"that of rank {state['rank']} of {counted(state['meta']['ranks'], 'rank')}; load "
                "each rank's own, or use Run.track for other numbers of ranks"
            )
        self.restore(loaded)

    # What `Run.track` calls. None of it is collective.

    def save(self) -> SavedReducer:
        """Return a copy of this rank's state."""
        if self._restored is not None:
            return self._restored
        if self._gradients is None or not isinstance(self._mean, CompressedMean):
            return states.empty(self.comm.size)
        with self._gradients.device:
            return states.capture(self._mean, self._gradients.specs, self._settings, self.comm)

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
        return states.read(meta, shared, read_own, self.comm)

    def restore(self, loaded: SavedReducer) -> None:
        """Continue from what `read` returned.

        The next `mean` applies the state, since only it knows the arrays' device.
        """
        self._restored = None if loaded.meta["shapes"] is None else loaded
        self._gradients = None
        self._mean = None

    def remember(self) -> None:
        """Keep a copy of the present state for `recover`."""
        self._remembered = self.save()

    def recover(self, comm: Communicator) -> None:
        """Return to the remembered state on new ranks. The residuals of failed ranks are lost."""
        remembered = self._remembered or states.empty(comm.size)
        self.comm = comm
        self.restore(remembered._replace(meta={**remembered.meta, "ranks": comm.size}))


def _describe_gradients(grads: Any) -> _AgreedGradients:
    """Return the structure of this rank's gradients. Raises: UsageError."""
    nest = GradientNest(grads)
    arrays = GradientArrays(nest.names, nest.leaves(grads))
    specs = arrays.describe()
    repeated = [index for index, spec in enumerate(specs) if spec.same_as]
    on_gpu: list[Any] = [array for array in arrays.arrays if namespace(array) is not np]
    if not on_gpu:
        return _AgreedGradients(nest, specs, repeated, np, contextlib.nullcontext())
    gpus = sorted({array.device.id for array in on_gpu})
    if len(gpus) > 1:
        raise UsageError(
            f"grads: expected arrays on one GPU, got the GPUs {gpus}; take a reducer for each"
        )
    return _AgreedGradients(nest, specs, repeated, namespace(on_gpu[0]), on_gpu[0].device)


def _checked_counts(**counts: Any) -> dict[str, int]:
    for name, count in counts.items():
        if isinstance(count, bool) or not isinstance(count, (int, np.integer)) or count < 0:
            raise UsageError(f"{name}: expected an integer from 0, got {short_repr(count)}")
    return {name: int(count) for name, count in counts.items()}


def _check_codec(compress: Any, seed: int) -> None:
    """Raise UsageError unless `compress` is a Codec or a valid name of one."""
    if isinstance(compress, Codec):
        return
    if not isinstance(compress, str):
        raise UsageError(
            'compress: expected a name such as "int8" or "none", or a Codec, got '
            f"{short_repr(compress)}"
        )
    try:
        by_name(compress, ranks=1, seed=seed)  # built only to validate the name and the seed
    except (UsageError, ValueError) as error:
        raise UsageError(str(error).removeprefix("--")) from None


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

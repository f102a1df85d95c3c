"""The Python API of training: `fit`, its result `Trained`, and `load` for checkpoints."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import glob
import os
import warnings
from collections.abc import Callable, Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import bundle, finding, format, weights
from hpcai.comm import Communicator, handles, job
from hpcai.comm.launch import identity
from hpcai.common import arena, files
from hpcai.common.options import flag
from hpcai.common.xp import Array, to_library
from hpcai.data import sources
from hpcai.data.dataset import Dataset, unseen_warnings
from hpcai.data.encoding.array_scales import Scaler
from hpcai.data.encoding.channels import rearranged
from hpcai.data.encoding.preprocessing import decode_labels, label_shape
from hpcai.data.in_memory.arrays import as_frame, as_samples, is_frame, require_scale
from hpcai.data.in_memory.rank_rows import require_no_shards
from hpcai.errors import CheckpointError, HpcaiError, RankFailed, StallError, UsageError
from hpcai.monitor import Sink, event, functions
from hpcai.nn import quantized, untrained
from hpcai.nn.external_model import is_external
from hpcai.nn.models import Model
from hpcai.parallel.predictor import Predictor
from hpcai.train import loop
from hpcai.train.builders import device, parts, user_objects
from hpcai.train.builders.teacher import flat_parameters
from hpcai.train.given_order import GivenOrder, given_orders, in_given_order
from hpcai.train.history import Progress
from hpcai.train.named_inputs import with_all_inputs, with_place_rule
from hpcai.train.options import own_name, parser
from hpcai.train.options.options import Options
from hpcai.train.reporting import outputs
from hpcai.train.setup import data_files

SHARDING_ADVICE = (
    "fit shares the rows out itself: give all of them on each rank, as "
    "np.concatenate(comm.allgather_object(x)) makes them of parts, or a function that returns "
    "them, which only rank 0 calls"
)
"""The advice for a user who passes different rows on each rank."""


class Saved(NamedTuple):
    """The contents of a checkpoint.

    Attributes:
        step: the number of steps done.
        parameters: arrays by name, in the model's shapes. For a LoRA run they are the merged ones.
            For a PyTorch module with buffers, frozen parameters or extra state,
            `parameters.untrained` has those by name.
        optimizer: the optimizer's state, in the same shapes; for a LoRA run, that of the adapters.
        history: a record for each epoch.
        encoding: how the data's columns and labels became features and targets.
        options: those options of the run that may change when it is resumed.
    """

    step: int
    parameters: dict[str, Array]
    optimizer: dict[str, dict[str, Array]]
    history: list[dict[str, Any]]
    encoding: dict[str, Any] | None
    options: dict[str, Any] | None


def load(path: str | Path) -> Saved:
    """Return a checkpoint as named numpy arrays, on this rank only and without MPI.

    Any mesh may have written it.

    Args:
        path: a run's folder, a folder of checkpoints, or a checkpoint (step-N); or the URL of one
            of these. Of several checkpoints the newest complete one is read.
    Raises: CheckpointError if there is no checkpoint, or it is damaged.
    Cost: memory for all parameters and optimizer state.
    """
    source = finding.newest(str(path))
    checkpoint = format.content(source)
    described = source.described
    layout = arena.layout(described.shapes)
    if described.adapters:
        parameters = weights.arrays_of(source)
    else:
        parameters = arena.views(checkpoint.arrays["params"], layout)
    if "levels" in checkpoint.arrays:
        levels = weights.levels_of(checkpoint.meta, checkpoint.arrays["levels"])
        parameters = quantized.dequantize_all(parameters | levels, described.group)
    if bundle.UNTRAINED in checkpoint.arrays:
        parameters = untrained.ParametersWithState(
            parameters, bundle.unpack(checkpoint.arrays[bundle.UNTRAINED])
        )
    optimizer_state = {
        key.removeprefix("optimizer."): arena.views(flat, layout)
        for key, flat in checkpoint.arrays.items()
        if key.startswith("optimizer.")
    }
    history = []
    if source.kind == "training":
        history = Progress.from_fields(checkpoint.meta["progress"]).history
    return Saved(
        step=source.step,
        parameters=parameters,
        optimizer=optimizer_state,
        history=history,
        encoding=checkpoint.meta.get("encoding"),
        options=checkpoint.meta.get("options"),
    )


@dataclasses.dataclass
class Trained:
    """A run that has ended, the same on all ranks. No method communicates.

    Attributes:
        summary: the contents of summary.json.
        checkpoint: the path of the last checkpoint.
        digest: the digest of that checkpoint's manifest.
        model: the full model.
        data: the data set, without its samples.
        comm: the surviving ranks. With `elastic` ranks may have failed, and the communicator given
            to `fit` can then no longer be used.
    """

    summary: dict[str, Any] = dataclasses.field(repr=False)
    history: list[dict[str, Any]] = dataclasses.field(repr=False)
    checkpoint: str
    model: Model = dataclasses.field(repr=False)
    data: Dataset = dataclasses.field(repr=False)
    options: Options = dataclasses.field(repr=False)
    comm: Communicator = dataclasses.field(repr=False)
    digest: str = dataclasses.field(repr=False)

    @functools.cached_property
    def parameters(self) -> dict[str, Array]:
        """The arrays by name, read from the last checkpoint at first access.

        Raises: CheckpointError.
        """
        return load(self._locate(self.checkpoint)).parameters

    def _locate(self, path: str) -> str:
        """Return the path of the checkpoint, which a later run in the same folder may have moved.

        Raises: CheckpointError.
        """
        name = Path(path).name
        folder = Path(path).parent
        moved = [
            *folder.glob(f"previous-*/{name}"),
            *folder.parent.glob(f"previous-*/{glob.escape(folder.name)}/{name}"),
        ]
        for candidate in (path, *map(str, moved)):
            if format.digest(candidate) == self.digest:
                return candidate
        raise CheckpointError(
            f"this run's checkpoint {path} does not exist any more: it was removed, or another "
            "run writes there; give each fit its own run_dir, or read the parameters earlier"
        )

    @property
    def best(self) -> dict[str, Any] | None:
        """The best epoch: its metric, step and value, and with keep_best its checkpoint.

        None without keep_best and patience.
        """
        return self.summary.get("best")

    @property
    def confusion(self) -> Array | None:
        """The confusion matrix of the test samples: rows are true classes, columns predicted ones.

        None without classes, or with more than 100. The order is that of summary["classes"], which
        has precision, recall, f1 and support of each class.
        """
        matrix = self.summary.get("confusion")
        return None if matrix is None else np.array(matrix)

    def save(self, path: str | Path) -> None:
        """Write the parameters to FILE.npz or FILE.safetensors, completely or not at all.

        Every rank that calls this writes.

        Raises: UsageError, CheckpointError, OSError.
        """
        suffixes = (".npz", ".safetensors")
        if not isinstance(path, (str, os.PathLike)) or Path(path).suffix not in suffixes:
            raise UsageError(
                f"save: expected a file that ends in .npz or .safetensors, got {path!r}"
            )
        target = Path(path).resolve()  # write through a symbolic link
        inputs = outputs.model_files(self.options)
        if sources.find(self.options.data):
            inputs.append(("data", sources.place_of(self.options.data, self.options.data_dir)))
        files.require_distinct([("save:", path)], inputs)
        if target.exists() and not os.access(target, os.W_OK):
            raise UsageError(f"save: {path} is read-only; give another name")
        with files.atomic_write(target, Path(path).suffix) as temporary:
            _write_parameters(temporary, untrained.for_file(self.parameters))

    def scores(self, x: Any) -> Array:
        """Return the last layer's output (the logits of a classifier), of shape (n, outputs).

        Args:
            x: n samples in the form of the data set, not scaled. Columns of a DataFrame, an Arrow
                table, a dict or a structured array are found by their names. After training on a
                table x has its columns, or is an array of features as hpcai.data.sources.load
                gives them.
        Raises: UsageError, DataError.
        """
        samples, orders = self._inputs(x)
        scores = np.concatenate([*self._scores(self._rows(samples))])
        label = (self.data.encoding or {}).get("label") or {}
        if not orders or scores[0].size != np.prod(shape := label_shape(label)):
            return scores
        fields = rearranged(scores.reshape(len(scores), *shape), label, for_model=False)
        fields = in_given_order(fields, label, orders)
        if not orders[0].is_transposed:
            fields = rearranged(fields, label, for_model=True)
        return fields.reshape(scores.shape)

    def _scores(self, rows: Array) -> Iterator[Array]:
        """Yield the scores batch by batch, since those of all rows may not fit into memory."""
        dtype = np.float64 if self.options.dtype == "f64" else np.float32
        flat = flat_parameters(self.model, self.parameters, np.dtype(dtype))
        if not len(rows):
            yield np.zeros((0, self.data.outputs))
            return
        if own_name.is_own(self.options.model or ""):  # its layers may be written for cupy
            flat = to_library(flat, device.library_of(self.options.device))
        _, state = untrained.separate(self.parameters)
        # The module may have been rebuilt or used since training, so restore its buffers.
        with untrained.substituted(untrained.access_of(self.model), state):
            yield from Predictor.local(self.model, flat).scores(rows)

    def predict(self, x: Any) -> Array:
        """Return each sample's label as in the data set, or its target in the data's unit.

        The shape is (n,), or that of the training targets. Without an encoding, return class
        numbers, (n,), or for regression the scores, (n, outputs).

        Args:
            x: see `scores`.
        Raises: UsageError for samples of another shape; DataError for other columns or another
            scale.
        """
        samples, orders = self._inputs(x)
        label = (self.data.encoding or {}).get("label") or {}
        batches = self._scores(self._rows(samples))
        values = np.concatenate([decode_labels(y, self.data.classes, label) for y in batches])
        return in_given_order(values, label, orders)

    def _inputs(self, x: Any) -> tuple[Any, list[GivenOrder]]:
        """Return named arrays as one, and the order that they give the cells of each target."""
        encoding = self.data.inputs | (self.data.encoding or {})
        samples, index = with_all_inputs(x, with_place_rule(encoding, self.options.model))
        return samples, given_orders(index, encoding)

    def _rows(self, samples: Any) -> Array:
        """Return the samples as the first layer takes them: checked, scaled and reshaped.

        Raises: UsageError if the model cannot predict, or the samples do not fit it.
        """
        if is_external(self.model) and not self.model.loss.counts:
            raise UsageError(
                f"model {self.model.name} has no predict(parameters, x), so it cannot predict"
            )
        dtype = np.float64 if self.options.dtype == "f64" else np.float32
        encoding = self.data.encoding or {}
        samples = as_frame(samples)
        if encoding.get("columns") and is_frame(samples):
            from hpcai.data.table.apply import frame_chunk  # here, since it imports Arrow

            chunk = frame_chunk("x", samples, encoding, labeled=False)
            for line in unseen_warnings(chunk.unseen):
                warnings.warn(line, stacklevel=3)
            rows, _ = chunk.take(np.arange(chunk.rows))
            return rows if rows.dtype == np.int64 else rows.astype(dtype)
        x = as_samples("predict", samples, encoding)
        if self.data.context:
            return np.ascontiguousarray(x, np.int64 if x.dtype.kind in "iu" else dtype)
        _require_samples(x, self.data.shape, {"impute", "scales"} <= encoding.keys())
        require_scale("x", x, self.data.scale, encoding)
        shape = (len(x), *self.data.shape)
        if self.data.samples is not None and "scales" not in encoding:
            is_integer = x.dtype.kind in "iub"
            return np.ascontiguousarray(x.reshape(shape), np.int64 if is_integer else dtype)
        x = Scaler(self.data.inputs | encoding).inputs("x", x).reshape(shape)
        return (x * self.data.scale + self.data.shift).astype(dtype)


def _require_samples(x: Array, sample_shape: tuple[int, ...], imputes: bool) -> None:
    """Raise UsageError unless x is a batch of finite samples of this shape, or of flat ones."""
    size = int(np.prod(sample_shape))
    # Images of one channel often lack that dim, so compare without the dims of length 1.
    squeezed = tuple(n for n in x.shape[1:] if n > 1)
    expected_squeezed = tuple(n for n in sample_shape if n > 1)
    shape_matches = x.shape[1:] in (sample_shape, (size,)) or squeezed == expected_squeezed
    if not x.ndim or x.dtype.kind not in "buif" or not shape_matches:
        raise UsageError(
            f"x has shape {x.shape} and dtype {x.dtype}; expected numbers, (n, "
            f"{', '.join(map(str, sample_shape))})"
        )
    if not imputes and not np.isfinite(x).all():
        raise UsageError(
            "x has nan or infinity; expected finite numbers, as in training: fill in values "
            "or leave rows out"
        )


def _write_parameters(path: Path, parameters: dict[str, Array]) -> None:
    """Write the arrays as .npz or as safetensors, by the path's suffix. Raises: UsageError."""
    if path.suffix == ".npz":
        # The checker fears a parameter named allow_pickle; there is none.
        np.savez(path, **parameters)  # type: ignore[arg-type]
        return
    if find_spec("safetensors") is None:
        raise UsageError(
            "FILE.safetensors needs the package safetensors: pip install safetensors, or save to "
            "FILE.npz"
        )
    from safetensors.numpy import save_file

    save_file({key: np.asarray(array, order="C") for key, array in parameters.items()}, path)


def fit(
    model: Any = None,
    data: Any = None,
    comm: Any = None,
    *,
    optimizer: Any = None,
    sinks: Sequence[Sink] = (),
    after_step: Callable[[dict[str, Any]], object] | None = None,
    after_epoch: Callable[[dict[str, Any]], object] | None = None,
    encrypt: bool = False,
    **options: Any,
) -> Trained:
    """Train on all ranks of a communicator. Collective; all ranks give the same arguments.

    Args:
        model: a name such as "mlp"; an nn.Model; a torch.nn.Module (see hpcai.torch.model for a
            loss of one's own); an object with `parameters` and `loss_and_gradients` (see
            nn.external); a function that returns one of these and may take the data set; or the
            function's name, "package.module:function".
        data: a name such as "digits" or a table's path; a DataFrame with its label's name, (frame,
            "price"); arrays (x, y) or (x, y, x_test, y_test), of which only rank 0's are read:
            other ranks have the same rows, in any order and split, or None; a pair of objects with
            __len__ and take(index) (see data.Samples); the result of data.from_arrays or
            from_samples; a pair of results of data.loader, for training and testing; an xarray
            Dataset, which is read as its file would be; a function that returns any of these but a
            Dataset, called on rank 0, and for such objects on all ranks; or the function's name.
        comm: the ranks that train, as a communicator of hpcai or as for `hpcai.init`. Default:
            those of `hpcai.init()`, or of the program's only `hpcai.init(comm)`.
        optimizer: a name such as "adam", an optim.Optimizer, a function of the model that returns
            one, or the function's name.
        sinks: objects that receive the run's events, on rank 0 (see monitor.Sink).
        after_step, after_epoch: functions that are called with the values of these events.
        encrypt: as for `hpcai.init`; refused if the ranks have already connected without
            encryption.
        options: those of `python -m hpcai.train`, with underscores: steps=100, compress="int8",
            zero=1, run_dir="runs/a". Files and variables that give options to that command are not
            read. With elastic="shrink" or "grow" (under mpirun --with-ft ulfm) the run continues
            without failed ranks, or with replacements. A rank that is started as a replacement
            builds model, data and optimizer by their functions' names, and ends with the training.
            Code after `fit` runs only on the original ranks, which do not wait for replacements. If
            no original rank is left, the run ends with exit code 85; a start with resume="auto"
            then runs the rest.
    Returns: a Trained, on all ranks alike.
    Raises: UsageError, DataError, FolderTaken, CheckpointError, NonFiniteError, SilentCorruption,
        RanksLost, Preempted, OSError, on all ranks alike.
    """
    user_objects.require_main_guard()
    event.require_sinks(sinks)
    if not (comm is None or isinstance(comm, Communicator) or handles.is_communicator(comm)):
        raise UsageError(
            f"comm is {type(comm).__name__}; expected an hpcai.Communicator or an MPI "
            "communicator; data are one argument, as in fit(model, (x, y))"
        )
    all_sinks = list(sinks)
    if after_step or after_epoch:
        all_sinks.append(functions(after_step, after_epoch))
    try:
        identity.ask(encrypt)
        comm = job.default(comm)
        user_values = {"model": model, "data": data, "optimizer": optimizer}
        resolved = _resolve_options(comm, user_values, options)
        # Ignore underflow as numpy does by default, whatever the caller has set.
        with _restore_timeout(comm), np.errstate(under="ignore"):
            finished = loop.run_to_end(resolved, comm, all_sinks, in_script=True)
    except HpcaiError as error:
        is_collective = not isinstance(error, (StallError, RankFailed))
        error.everywhere = is_collective and (comm is None or job.has_all(comm))
        raise
    for source in () if data_files.loaders_in(data) else finished.dataset.samples or ():
        if getattr(source, "in_files", False):
            source.release()
    checkpoint = finished.checkpoint
    return Trained(
        summary=finished.summary,
        history=finished.history,
        checkpoint=checkpoint if "://" in checkpoint else os.path.abspath(checkpoint),
        model=parts.build_model(finished.settings, finished.dataset),
        data=_without_samples(finished.dataset),
        options=Options(**finished.settings.by_name()),
        comm=finished.comm,
        digest=finished.digest,
    )


def _without_samples(dataset: Dataset) -> Dataset:
    """Return the data set with only what predictions need: shapes, scales and encoding."""
    empty: dict[str, Any] = {
        name: getattr(dataset, name)[:0] for name in ("x_train", "y_train", "x_test", "y_test")
    }
    empty |= {"x_validation": None, "y_validation": None, "sample_weights": None}
    source = dataset.samples[0] if dataset.samples else None
    if source is not None and hasattr(source, "gives_integers"):
        # The source reads files, and predictions should not keep its cache alive.
        empty["samples"] = () if source.gives_integers else None
    return dataset._replace(**empty)


@contextlib.contextmanager
def _restore_timeout(comm: Communicator) -> Iterator[None]:
    """Restore the communicator's timeout on exit, since `stall_timeout` holds only for the run."""
    timeout_s = comm.transport.timeout_s
    try:
        yield
    finally:
        if comm.transport.timeout_s != timeout_s:
            comm.set_timeout(timeout_s)


def _resolve_options(
    comm: Communicator, user_values: dict[str, Any], options: dict[str, Any]
) -> Options:
    """Parse the options on rank 0 and broadcast them. Collective.

    The user's objects (model, data, optimizer) are not sent: each rank keeps its own.
    """
    wrapped = {
        kind: own_name.as_option(value, kind)
        for kind, value in user_values.items()
        if value is not None
    }
    resolved = comm.on_root(
        lambda: parser.from_values(
            wrapped | data_files.with_loader_options(user_values["data"], options)
        )
    )
    forms = {
        kind: "an object" if isinstance(option, own_name.UserObject) or not option else "a name"
        for kind, option in wrapped.items()
    }
    comm.require_same("give model, data and optimizer in the same way on all ranks", **forms)
    if isinstance(wrapped.get("data"), own_name.UserObject):
        require_no_shards(comm, user_values["data"], SHARDING_ADVICE)
    _require_all_ranks(comm, resolved)
    if resolved.dry_run or resolved.find_lr:
        name = "dry_run" if resolved.dry_run else "find_lr"
        raise UsageError(
            f"{name} is for the command: python -m hpcai.train {flag(name)} --model module:function"
        )
    local_objects: dict[str, Any] = {
        kind: option for kind, option in wrapped.items() if isinstance(option, own_name.UserObject)
    }
    return resolved.replace(**local_objects)


def _require_all_ranks(comm: Communicator, options: Options) -> None:
    """Raise UsageError if an elastic run is given only some of the launcher's ranks."""
    if options.elastic == "never":
        return
    if job.is_guest(comm) or comm.transport.ranks != job.init().transport.ranks:
        raise UsageError(
            f"elastic={options.elastic!r} is for all ranks that the launcher started; leave comm "
            "out"
        )

"""`hpcai.predictions`: predicts all rows of some data. The ranks divide the data by parts."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import finding
from hpcai.checkpoint.described import ModelInputs
from hpcai.comm import WorkGroup, job
from hpcai.common import files, log
from hpcai.common.arguments import require_file
from hpcai.common.xp import Array
from hpcai.data import input_files
from hpcai.data.dataset import empty_dataset, merged_unseen
from hpcai.data.encoding.spec import DataSpec
from hpcai.data.in_memory.rank_rows import require_same
from hpcai.errors import DataError, HpcaiError, UsageError
from hpcai.nn.external_model import called_with, is_module, of_object
from hpcai.nn.models import Model
from hpcai.ops import blas, products
from hpcai.parallel import mesh as meshes
from hpcai.tools.inference.model import Restored, restore, with_sparse_kernels
from hpcai.tools.inference.rows import RowSelection, Subset, open_on_all
from hpcai.tools.predict import confusion, netcdf
from hpcai.tools.predict.parts import FolderStore
from hpcai.tools.predict.tally import MemoryStore, summarize
from hpcai.tools.predict.work import PredictionJob
from hpcai.train.given_order import given_orders
from hpcai.train.named_inputs import is_xarray
from hpcai.train.reporting import field_plot


class Predictions(NamedTuple):
    """A model's predictions for some data, the same on all ranks.

    Attributes:
        columns: arrays by name, with a value for each row; empty if they were written to a file.
            `prediction` is a label or regression target in the data's unit and shape. Several
            label columns give `prediction_NAME`. top=K adds `class_1`, `probability_1` and so on.
            rows="test" of a table adds `row`, the row's number in the table, from 1.
        summary: metrics of the predictions, if there were labels, under the names of a run's
            summary.json.
        unseen: by column, the categories that the training data did not have.
        rows: their number.
    """

    columns: dict[str, Array]
    summary: dict[str, Any]
    unseen: dict[str, list[str]]
    rows: int


def predictions(
    checkpoint: str,
    data: Any,
    comm: Any = None,
    *,
    output: str | Path | None = None,
    top: int = 0,
    rows: Subset = "all",
    labels: bool = True,
    mesh: str = "",
    data_dir: str | None = None,
    model: Any = None,
    keep_columns: str | Sequence[str] = (),
    ignore_columns: str | Sequence[str] = (),
    decimal: str | None = None,
    encoding: str | None = None,
    plot: str | Path | None = None,
    summary: str | Path | None = None,
) -> Predictions:
    """Predict all rows of some data. Collective; all ranks give the same arguments.

    Args:
        checkpoint: a run's folder, a folder of checkpoints, or a checkpoint (step-N); or a URL.
        data: a name as for `hpcai.fit`, such as a table's path or "mnist"; a DataFrame; or arrays:
            x, or a pair (x, y). Objects of xarray get a row for each sample, in their order.
        comm: the ranks that share the work, as for `fit`.
        output: FILE.csv, .tsv, .jsonl, .parquet, .feather, .xlsx, .npz or .nc. The file appears
            complete or not at all. An interrupted run continues when it is started again, on any
            number of ranks, and the file has the same bytes.
        top: how many classes to list with their probabilities.
        rows: "all", or "test" for the rows that training on this data held out for testing.
        labels: whether to read labels, if the data have them, and compute metrics.
        mesh: such as "tp=2" or "pp=2", to divide the model between ranks.
        data_dir: the folder of data files.
        model: the model, if it is not built into hpcai, as `hpcai.fit` took it: an object, or a
            function that may take the data set, here without its samples.
        keep_columns: columns of a table that come before the predictions, as a list or as A,B,...;
            * is a wildcard. A CSV file then has the delimiter, the decimal mark and the encoding of
            the data.
        ignore_columns: coordinates that may differ from those of training, such as lat,lon. Their
            cells are taken by position.
        decimal: the decimal mark of a table, if it cannot be guessed.
        encoding: the character encoding of a table, if it is not UTF-8. With rows="test" the
            default is that of training.
        plot: FILE.png for the confusion matrix, or for the first row's field, its prediction and
            their difference.
        summary: FILE.json for the metrics.
    Returns: Predictions.
    Raises: CheckpointError, DataError, UsageError, NonFiniteError, OSError, on all ranks alike.
    Cost: a rank holds the model, or its part of it, and a few thousand rows at a time.
    """
    comm = job.default(comm)
    if not isinstance(data, str):
        pair = data if isinstance(data, tuple) else (data,)
        require_same(
            comm,
            pair,
            "give the same on all; comm=comm.split(comm.rank) lets each rank predict rows of its "
            "own",
        )
    output = os.path.expanduser(output) if output else None
    plot = os.path.expanduser(plot) if plot else None
    summary = os.path.expanduser(summary) if summary else None
    named = {"--output": output, "--summary": summary, "--plot": plot}
    outputs = [(option, name) for option, name in named.items() if name]
    if outputs:
        comm.on_root(lambda: _require_writable(outputs, checkpoint, data, data_dir))
    user_model = None if model is None else partial(_user_model, model)
    rank_mesh = meshes.mesh(comm, meshes.sizes(mesh, comm.size))
    restored = with_sparse_kernels(restore(checkpoint, rank_mesh, user_model))
    if decimal not in (None, ".", ","):
        raise UsageError(f"decimal: expected '.' or ',', got {decimal!r}")
    keep, ignore = _names(keep_columns), _names(ignore_columns)
    selection = RowSelection(rows, labels, data_dir, keep, decimal or "", encoding or "", ignore)
    predict = partial(_predict, restored, data, top, outputs)
    if labels and rows == "all" and is_xarray(data, restored.encoding):
        predicted = _predict_every_sample(predict, restored, selection, output, plot)
    else:
        predicted = predict(selection, output, plot)
    if summary:
        comm.on_root(lambda: _write_summary(Path(summary), predicted))
    return predicted


def _require_writable(
    outputs: Sequence[tuple[str, str | Path]], checkpoint: str, data: Any, data_dir: str | None
) -> None:
    """Raise UsageError for an output that cannot be written, or that is an input."""
    input_files.require_outside(outputs, data, data_dir)
    for _, name in outputs:
        require_file(Path(name))
    for model in (checkpoint, *(finding.newest(checkpoint).record.base_places or ())):
        files.require_distinct(outputs, [(model, path) for path in finding.local_files(model)])


def _write_summary(path: Path, predicted: Predictions) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(predicted.summary, indent=2) + "\n")


def _names(columns: str | Sequence[str]) -> list[str]:
    return [*filter(None, columns.split(","))] if isinstance(columns, str) else [*map(str, columns)]


def _predict(
    restored: Restored,
    data: Any,
    top: int,
    outputs: Sequence[files.Named],
    selection: RowSelection,
    output: str | Path | None,
    plot: str | Path | None,
) -> Predictions:
    comm = restored.mesh.world
    opened = open_on_all(comm, data, restored, selection)
    has_coordinates = output is not None and Path(output).suffix == ".nc"
    index = opened.source or opened.in_memory
    orders = [] if has_coordinates else given_orders(index, restored.encoding)
    work = PredictionJob(restored, opened, top, orders)
    if source := work.data.source:
        comm.on_root(lambda: input_files.require_unlisted(outputs, source))
    draws_field = field_plot.is_field(DataSpec.parse(restored.encoding))
    if plot and draws_field:
        comm.on_all(lambda: _plot_field(work, Path(plot).resolve()))
    if output is None:
        predicted = _predict_in_memory(work)
    else:
        predicted = _predict_into_file(work, _open_store(work, output), output)
    if plot and not draws_field:
        comm.on_root(lambda: confusion.plot(predicted.summary, Path(plot)))
    return predicted


def _predict_every_sample(
    predict: Callable[..., Predictions],
    restored: Restored,
    selection: RowSelection,
    output: str | Path | None,
    plot: str | Path | None,
) -> Predictions:
    """Predict all samples of xarray's objects. Their targets give metrics, but cost no row."""
    unlabeled = selection._replace(labeled=False)
    try:
        if not restored.encoding["axes"]["lead"]:
            return predict(selection, output, plot)
        summary = predict(selection, None, plot).summary
    except DataError as error:
        predicted = predict(unlabeled, output, plot)  # raises unless the targets were the cause
        if restored.mesh.world.rank == 0:
            log.warn(f"computed no metrics, as with labels=False: {error}")
        return predicted
    return predict(unlabeled, output, None)._replace(summary=summary)


def _plot_field(work: PredictionJob, path: Path) -> None:
    restored = work.restored
    if restored.mesh.dp.rank == 0:
        x, target = next(work.data.parts())().take(np.arange(1))
        if target is None:
            raise UsageError("--plot compares a prediction with its label, but the data have none")
        spec = DataSpec.parse(restored.encoding)
        grids = netcdf.target_grids(spec, work.data)
        field_plot.plot(restored.predictor, spec, x, target, path, grids)


def _open_store(work: PredictionJob, output: str | Path) -> FolderStore:
    """Return the store for the parts of an output file. Collective. Raises: UsageError."""
    mesh = work.restored.mesh
    # The split of the model changes the rounding; the number of replicas does not.
    identity = [work.restored.digest, work.data.identity, work.top, mesh.sizes[1:]]
    identity += [column.array.shape for column in work.empty_columns if column.array.ndim > 1]
    identity += work.orders
    if work.field:  # the parts hold sums of this kind
        identity.append(work.field.pooled)
    path = Path(output)
    file_format = None
    if path.suffix == ".nc":
        file_format = netcdf.output_format(DataSpec.parse(work.restored.encoding), work.data)
    store = work.comm.on_all(
        lambda: FolderStore(
            path, identity, work.data.style, mesh.dp.rank, mesh.dp.size, file_format
        )
    )
    store.format.streams(work.empty_columns)  # refuses columns that the format cannot hold
    return store


def _predict_into_file(work: PredictionJob, store: FolderStore, output: str | Path) -> Predictions:
    """Predict the parts that the store lacks, and join all parts into the file. Collective."""
    comm = work.comm
    done, store.claims = comm.on_root(store.begin)
    try:
        with blas.one_thread():  # so that the file has the same bytes on any number of ranks
            count = work.run(store, done)
    except (HpcaiError, OSError):
        if comm.rank == 0:
            store.clean_up()
        if store.finished_elsewhere:
            raise HpcaiError(f"another command has written {output} meanwhile") from None
        raise
    return WorkGroup(comm).on_root(
        lambda: _merge_parts(store.join(count, work.empty_columns), work), "writing the predictions"
    )


def _user_model(model: Any, encoding: dict[str, Any]) -> Model:
    """Return the user's model for data of this encoding. Raises: UsageError."""
    inputs = ModelInputs.parse(encoding)
    data = empty_dataset("", inputs.shape, inputs.classes)._replace(
        scale=inputs.scale,
        shift=inputs.shift,
        context=inputs.context,
        encoding=encoding,
    )
    if inputs.targets > 1:
        data = data._replace(target_unit=(1.0,) * inputs.targets)
    if inputs.target_shape:
        data = data._replace(target_unit=np.broadcast_to(1.0, inputs.target_shape))
    built = called_with("model", model, data, "data set")
    if is_module(built):
        from hpcai.torch.fit import modules  # the user has imported PyTorch already

        return modules.model(built)(data)
    return of_object("model", built)


def _predict_in_memory(work: PredictionJob) -> Predictions:
    """Return the predictions of all ranks in memory. Collective."""
    store = MemoryStore(work.restored.mesh.dp.rank, work.restored.mesh.dp.size)
    with products.chosen_as_on_one_thread():  # as for a file
        work.run(store, set())
    parts = [part for rank_parts in work.comm.allgather_object(store.parts) for part in rank_parts]
    parts.sort(key=lambda part: part.number)
    columns = {}
    for i, empty in enumerate(work.empty_columns):  # which gives the dtype if there are no parts
        arrays = [part.columns[i].array for part in parts]
        columns[empty.name] = np.concatenate([empty.array, *arrays])
    return _merge_parts(parts, work)._replace(columns=columns)


def _merge_parts(parts: Sequence[Any], work: PredictionJob) -> Predictions:
    """Return the metrics, unseen categories and number of rows of all parts, without columns."""
    if work.comm.rank == 0:
        distinct_notes = dict.fromkeys(note for part in parts for note in part.notes)
        for note in distinct_notes:
            log.notice(note)
    summary = summarize([part.tally for part in parts], work.restored, work.data.bytes_per_token)
    unseen = merged_unseen(part.unseen for part in parts)
    return Predictions({}, summary, unseen, rows=sum(part.rows for part in parts))

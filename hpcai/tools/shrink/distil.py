"""Fine-tunes a shrunken model on the labels and on a teacher's probabilities (distillation)."""

from __future__ import annotations

import contextlib
import io
import shutil
import signal
from collections.abc import Iterator
from typing import Any

from hpcai.checkpoint import finding, weights
from hpcai.checkpoint.weights import Weights
from hpcai.comm import READING, WorkGroup
from hpcai.common.text import counted
from hpcai.data import migration
from hpcai.data.language import text
from hpcai.data.sources import TABLE_OPTIONS, with_kind
from hpcai.errors import Preempted, UsageError
from hpcai.nn import pruning
from hpcai.run.queue.requeue import REQUEUE, RequeueGuard
from hpcai.tools.shrink.shrunken import ShrinkContext, Shrunken
from hpcai.train.api import fit

RUN_OPTIONS = ("batch", "seed", "dtype", "validation", "test_fraction")
"""Options that are copied from the model's original run, so that training sees the same rows."""

DATA_OPTIONS = (*TABLE_OPTIONS, "task")
"""Options that define how the data is read. The checkpoint has the original run's values."""


def distill(model: Weights, teacher: str, ctx: ShrinkContext) -> Shrunken:
    """Return the model after --finetune epochs with this teacher. Weights that are 0 stay 0.

    Raises: UsageError, DataError, CheckpointError. Source: Hinton et al., arXiv:1503.02531.
    """
    if not ctx.data:
        raise UsageError("--teacher trains the model; give --data, as in training")
    described = model.described
    if not described.is_builtin:
        raise UsageError(
            f"{model.path} has a model of your own; train it with hpcai.train --weights and "
            "--teacher"
        )
    options = _original_options(model, ctx)
    epochs = ctx.options["finetune"]
    # Arrays keep their zeros if --prune-arrays names them, or if they are pruned by default.
    shapes = {name: array.shape for name, array in model.arrays.items()}
    prune_arrays = (*ctx.options["prune_arrays"], *pruning.prunable(shapes))

    silence = (  # only rank 0 prints the trainer's progress
        contextlib.redirect_stdout(io.StringIO())
        if ctx.comm.rank == 0
        else contextlib.nullcontext()
    )
    with silence, _without_requeue():
        trained = fit(
            described.name,
            ctx.data,
            ctx.comm,
            **options,
            data_dir=ctx.folder,
            weights=model.path,
            prune="keep",
            prune_arrays=prune_arrays,
            teacher=teacher,
            temperature=ctx.options["temperature"],
            teacher_weight=ctx.options["teacher_weight"],
            epochs=epochs,
            lr_schedule="cosine",
            checkpoint_steps=0,  # only at the end
            run_dir=str(ctx.scratch),
        )
    student = WorkGroup(ctx.comm).on_all(
        lambda: weights.read(trained.checkpoint, migration.complete_manifest), READING
    )
    ctx.comm.on_root(lambda: shutil.rmtree(ctx.scratch))
    note = f"{counted(epochs, 'epoch')}, training loss {trained.history[-1]['loss']:.4f}"
    parents = (*model.parents, student.parents[-1])
    return Shrunken(model._replace(arrays=student.arrays, parents=parents), (note,))


def _original_options(model: Weights, ctx: ShrinkContext) -> dict[str, Any]:
    """Return the options with which training builds this model and reads its data. Collective."""
    origin = model.parents[0]["path"] if model.parents else model.path
    original = WorkGroup(ctx.comm).on_all(lambda: finding.newest(origin), READING)
    # A checkpoint that records no options has these in its identity.
    recorded = original.record.options or {
        "label_column": model.identity.get("label"),
        "ignore_columns": model.identity.get("ignore"),
    }
    tokenizer = finding.find_file(original.path, text.FILE)
    options = {name: recorded[name] for name in DATA_OPTIONS if recorded.get(name)}
    if (with_kind(ctx.data) or ctx.data).startswith("csv:"):
        options["encoding"] = ctx.encoding or (model.encoding or {}).get("text_encoding")
    for name in (*RUN_OPTIONS, *model.described.spec.settings):
        options[name] = model.identity.get(name)
    if tokenizer:
        options["tokenizer"] = str(tokenizer)
    return options


@contextlib.contextmanager
def _without_requeue() -> Iterator[None]:
    """If a signal stops the run, report that nothing was kept, and do not ask for a requeue."""
    try:
        yield
    except Preempted as stop:
        RequeueGuard().withdraw()
        code = 128 + signal.SIGTERM if stop.exit_code == REQUEUE else stop.exit_code
        error = Preempted(
            "stopped by a signal while the model learned; nothing was kept, so start again from "
            "the beginning",
            code,
        )
        error.everywhere = stop.everywhere
        raise error from None

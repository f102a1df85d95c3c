"""Fine-tunes a shrunken model on the labels and on a teacher's probabilities (distillation)."""

from __future__ import annotations

import contextlib
import io
import shutil
import signal
from collections.abc import Iterator, Sequence
from typing import Any

from hpcai.checkpoint import finding, weights
from hpcai.core.text import counted
from hpcai.data import older, text
from hpcai.data.sources import TABLE_OPTIONS
from hpcai.errors import Preempted, UsageError
from hpcai.nn import pruning
from hpcai.run.signals import REQUEUE
from hpcai.shrink.shrunken import ShrinkContext, Shrunken
from hpcai.train.api import fit

RUN_OPTIONS = ("batch", "seed", "dtype", "validation")
"""Options that are copied from the model's original run, so that training sees the same rows."""

DATA_OPTIONS = (*TABLE_OPTIONS, "task")
"""Options that define how the data are read. The checkpoint has their values from the original run.
"""


def distilled(model: Shrunken, teacher: str, setting: ShrinkContext) -> Shrunken:
    """Return the model after --finetune epochs with this teacher. Weights that are 0 stay 0.

    Raises: UsageError, DataError, CheckpointError. Source: Hinton et al., arXiv:1503.02531.
    """
    if not setting.data:
        raise UsageError("--teacher trains the model; give --data, as in training")
    described = model.described
    if not described.is_builtin:
        raise UsageError(
            f"{model.path} has a model of your own; train it with hpcai.train --weights and "
            "--teacher"
        )
    origin = model.parents[0]["path"] if model.parents else model.path
    original = setting.comm.on_all(lambda: finding.newest(origin))
    # of an older version
    legacy = {
        "label_column": model.identity.get("label"),
        "ignore_columns": model.identity.get("ignore"),
    }
    recorded: dict[str, Any] = original.record.options or legacy
    tokenizer = finding.find_file(original.path, text.FILE)
    options = {name: recorded[name] for name in DATA_OPTIONS if recorded.get(name)}
    options |= {name: model.identity.get(name) for name in (*RUN_OPTIONS, *described.spec.settings)}
    options |= {"tokenizer": str(tokenizer)} if tokenizer else {}
    silence = (
        contextlib.redirect_stdout(io.StringIO())
        if setting.comm.rank == 0
        else contextlib.nullcontext()
    )
    with silence, _without_requeue():
        trained = fit(
            described.name,
            setting.data,
            setting.comm,
            **options,
            data_dir=setting.folder,
            weights=model.path,
            prune="keep",
            prune_arrays=_pruned(model, setting.options["prune_arrays"]),
            teacher=teacher,
            temperature=setting.options["temperature"],
            teacher_weight=setting.options["teacher_weight"],
            epochs=setting.options["finetune"],
            lr_schedule="cosine",
            checkpoint_steps=0,
            run_dir=str(setting.scratch),
        )
    learned = setting.comm.on_all(lambda: weights.read(trained.checkpoint, older.completed))
    setting.comm.on_root(lambda: shutil.rmtree(setting.scratch))
    note = (
        f"{counted(setting.options['finetune'], 'epoch')}, training loss "
        f"{trained.history[-1]['loss']:.4f}"
    )
    return model._replace(
        arrays=learned.arrays, notes=(note,), parents=(*model.parents, learned.parents[-1])
    )


def _pruned(model: Shrunken, patterns: Sequence[str]) -> tuple[str, ...]:
    """Return the arrays whose zeros are kept: the arrays of --prune-arrays, and the arrays that are
    pruned by default.
    """
    return (
        *patterns,
        *pruning.prunable({name: array.shape for name, array in model.arrays.items()}),
    )


@contextlib.contextmanager
def _without_requeue() -> Iterator[None]:
    """If a signal stops the run in this context, report that nothing was kept, and do not ask for a
    requeue.
    """
    try:
        yield
    except Preempted as stop:
        code = 128 + signal.SIGTERM if stop.exit_code == REQUEUE else stop.exit_code
        error = Preempted(
            "stopped by a signal while the model learned; nothing was kept, so start again from "
            "the beginning",
            code,
        )
        error.everywhere = stop.everywhere
        raise error from None

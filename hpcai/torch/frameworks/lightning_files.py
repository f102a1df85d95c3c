"""Writes a preemption's checkpoint, whole, where the next start of Lightning finds it.

That start also gets the best checkpoints so far, if it has another directory.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hpcai.common import files

finished_folders: set[str] = set()
"""The `default_root_dir` of each `fit` that this process has finished."""

listeners: list[Callable[[Path, dict[str, Any], Path], None]] = []
"""What to call with a whole checkpoint's name, content and file, before and after its renaming."""


def renaming(write: Callable[..., None]) -> Callable[..., None]:
    """Make Lightning's writer atomic. It moves a file from TMPDIR, which on a cluster is a copy."""

    @functools.wraps(write)
    def write_and_rename(checkpoint: Any, filepath: Any) -> None:
        if ":/" in str(filepath):
            write(checkpoint, filepath)
            return
        path = Path(filepath).expanduser()
        partial = path.with_name(f".partial-{uuid.uuid4().hex}")  # a resume looks for "ckpt"
        try:
            write(checkpoint, partial)
            for listener in tuple(listeners):
                listener(path, checkpoint, partial)
            partial.replace(path)
        finally:
            partial.unlink(missing_ok=True)
        for listener in tuple(listeners):
            listener(path, checkpoint, path)

    return write_and_rename


def save(trainer: Any) -> str:
    """Write a checkpoint, wait for all writers and loggers, and return its path. Collective."""
    keepers = [one for one in trainer.checkpoint_callbacks if getattr(one, "save_last", None)]
    full_keepers = [keeper for keeper in keepers if not keeper.save_weights_only]
    if keepers:
        path = _save_last(trainer, (full_keepers or keepers)[0])
    if not full_keepers:  # a link needs a file that keeps its optimizer
        folder = getattr(trainer.checkpoint_callback, "dirpath", None) or trainer.default_root_dir
        path = trainer.strategy.broadcast(_unused_path(folder, trainer.global_step))
        trainer.save_checkpoint(path, weights_only=False)

    # A remote root has no record, so a requeue takes its newest hpc_ckpt_N.ckpt. So would an
    # earlier `fit` with the same folder, whose checkpoint this is not.
    root = str(trainer.default_root_dir)
    if "://" in root + path and root not in finished_folders:
        copy = trainer._checkpoint_connector.hpc_save_path(root)
        trainer.save_checkpoint(copy, weights_only=False)
    trainer.strategy.checkpoint_io.teardown()  # waits for asynchronous writes
    trainer.strategy.barrier()
    for logger in trainer.loggers:
        logger.finalize("finished")  # as before Lightning's own requeue
    return path


def _unused_path(folder: str, step: int) -> str:
    """Return a name for a preemption's checkpoint. Another job may have stopped at that step."""
    path = os.path.join(folder, f"preempted-{step}.ckpt")
    version = 0
    while os.path.lexists(path):
        version += 1
        path = os.path.join(folder, f"preempted-{step}-v{version}.ckpt")
    return path


def _save_last(trainer: Any, keeper: Any) -> str:
    """Have a ModelCheckpoint write its last.ckpt, and return its path. Collective."""
    if trainer.is_global_zero and os.path.islink(keeper.last_model_path):
        os.unlink(keeper.last_model_path)  # or the checkpoint that it names would be overwritten
    keeper.save_last = True  # "link" would point to an older checkpoint
    keeper.save_weights_only = False
    keeper._save_last_checkpoint(trainer, {})
    return keeper.last_model_path


def carry_best(trainer: Any, states: dict[str, Any]) -> list[str]:
    """Adapt the saved state of each ModelCheckpoint whose directory has changed. Collective.

    Lightning would drop its scores. Returns the best checkpoints that no longer exist.
    """
    lost = []
    for keeper in trainer.checkpoint_callbacks:
        state = states.get(keeper.state_key, {})
        if not state.get("best_k_models") or state.get("dirpath") in (None, keeper.dirpath):
            continue
        paths = _carry_files(state, keeper.dirpath) if trainer.is_global_zero else None
        paths = trainer.strategy.broadcast(paths)
        if paths is None:
            lost.append(state["best_model_path"])
            continue
        scores = {paths[path]: score for path, score in state["best_k_models"].items()}
        state.update(dirpath=keeper.dirpath, best_k_models=scores, last_model_path="")
        for key in ("best_model_path", "kth_best_model_path"):
            state[key] = paths.get(state[key], state[key])
    return lost


def _carry_files(state: dict[str, Any], folder: str) -> dict[str, str] | None:
    """Put the best checkpoints into a folder too, since a program may look for them there.

    Returns the new path of each, or the old one where that fails; None if the best one is gone.
    """
    paths = {path: path for path in state["best_k_models"]}
    if "://" not in str(state["dirpath"]) and not os.path.exists(state["best_model_path"]):
        return None
    for path in filter(os.path.exists, paths):
        with contextlib.suppress(OSError, ValueError):
            target = os.path.join(folder, Path(path).relative_to(state["dirpath"]))
            if "://" not in target and not os.path.lexists(target):
                os.makedirs(os.path.dirname(target), exist_ok=True)
                link_or_copy(path, target)
                paths[path] = target
    return paths


def link_or_copy(source: str, target: str) -> None:
    """Give a checkpoint a second name, without a copy where the file system has hard links."""
    if os.path.isdir(source):  # of FSDP or DeepSpeed
        shutil.copytree(source, target, copy_function=link_or_copy)
        return
    try:
        os.link(source, target)
    except OSError:
        with files.atomic_write(Path(target)) as partial:
            shutil.copy2(source, partial)

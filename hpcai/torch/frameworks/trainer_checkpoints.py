"""Which checkpoints of transformers' Trainer are whole, and which one a requeued job takes.

Trainer writes a checkpoint in place, and `get_last_checkpoint` takes the highest number. So each
rank keeps a marker beside the checkpoint until its callbacks have written too. One marker for all
would need a barrier, but a program's callback may ask only some ranks to save.

A marker also stays if the program ends its job in `on_save`. So a marked checkpoint is half-written
only if Trainer has not finished its own files on the marker's rank.

The names of hpcai's files begin with "_", which keeps them out of uploads to the Hub.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import zipfile
from pathlib import Path
from typing import Any

import safetensors
import torch
import torch.distributed as dist

from hpcai.core import environment, files
from hpcai.errors import UsageError
from hpcai.torch.backend import backends

MARKER = "_writing-{checkpoint}.{rank}"

STATE = "trainer_state.json"
"""The last file that Trainer writes on rank 0."""

_finished_folders: set[Path] = set()
"""Where this process has finished a training, which must not resume from a later one's record."""


def checkpoints_in(folder: Path) -> dict[int, Path]:
    """Return Trainer's checkpoints by their steps, the newest first."""
    matches = (re.fullmatch(r"checkpoint-(\d+)", path.name) for path in folder.glob("checkpoint-*"))
    found = sorted(((int(match[1]), folder / match[0]) for match in matches if match), reverse=True)
    return {step: path for step, path in found if path.is_dir()}


class TrainerFolder:
    """A Trainer's output_dir, as one rank sees it."""

    def __init__(self, args: Any) -> None:
        self._args = args
        self._path = Path(args.output_dir)
        self._marker: Path | None = None
        self._job = environment.value_of("JOB_FILE")
        self._job_record = self._path / "_hpcai-job.json"

    def checkpoint(self, step: int) -> Path:
        """Return the path of a step's checkpoint."""
        return self._path / f"checkpoint-{step}"

    def begin_writing(self, step: int) -> None:
        """Mark a step's checkpoint as being written, by this job if it may resume from there."""
        name = MARKER.format(checkpoint=self.checkpoint(step).name, rank=self._args.process_index)
        if self._marker == self._path / name:
            return  # its time must stay before that of the files
        self._marker = self._path / name
        with contextlib.suppress(OSError):  # the folder may exist only on the node of rank 0
            self._marker.write_text("" if self._path in _finished_folders else self._job or "")

    def end_writing(self) -> None:
        """Remove this rank's marker, if it has one."""
        if self._marker:
            with contextlib.suppress(OSError):
                self._marker.unlink()
        self._marker = None

    def last_of_job(self) -> str | None:
        """Return the last checkpoint of this job's unfinished training, never another job's."""
        if not self._job:
            return None
        steps = []
        with contextlib.suppress(OSError, ValueError, KeyError):
            steps.append(json.loads(self._job_record.read_text())[self._job])
        for step, path in checkpoints_in(self._path).items():  # the job may have ended in `on_save`
            with contextlib.suppress(OSError, ValueError):
                is_of_job = any(marker.read_text() == self._job for marker in _markers_of(path))
                if is_of_job and _is_whole(path):
                    steps.append(step)
        return str(self.checkpoint(max(steps))) if steps else None

    def set_last_of_job(self, step: int | None) -> None:
        """Record the step of `last_of_job`, in a job of `hpcai submit`."""
        if not self._job or not self._args.should_save:
            return
        with contextlib.suppress(OSError):
            if step is None:
                self._job_record.unlink()
            elif self._path not in _finished_folders and self.checkpoint(step).is_dir():
                with files.atomic_write(self._job_record) as path:
                    path.write_text(json.dumps({self._job: step}))

    def finish(self) -> None:
        """Remove hpcai's files, at the end of a training."""
        self.end_writing()
        self.set_last_of_job(None)
        if self._args.should_save:
            for marker, checkpoint in self._marked().items():  # by earlier starts
                with contextlib.suppress(OSError):
                    if not checkpoint.exists() or _is_whole(checkpoint):
                        marker.unlink()
        _finished_folders.add(self._path)

    def choose_whole(self, asked: Any) -> Any:
        """Return `resume_from_checkpoint`, or an earlier one if it is half-written. Collective.

        Raises: UsageError if it is half-written, and lies outside output_dir.
        """
        is_distributed = self._args.world_size > 1 and dist.is_initialized()
        if is_distributed:  # all ranks have listed the folder before rank 0 changes it
            arrived = torch.ones(1, device=self._args.device)  # NCCL's barrier would guess a GPU
            dist.all_reduce(arrived)
            arrived.item()
        choice = [False, None]
        if self._args.process_index == 0:
            chosen = self._choose(asked)
            choice = [chosen is not asked, chosen]
        if is_distributed:
            dist.broadcast_object_list(choice)
        is_replaced, chosen = choice
        return chosen if is_replaced else asked

    def _marked(self) -> dict[Path, Path]:
        """Return the checkpoint of each marker."""
        markers = self._path.glob(MARKER.format(checkpoint="*", rank="*"))
        return {marker: self._path / marker.stem.partition("-")[2] for marker in markers}

    def _choose(self, asked: Any) -> Any:
        checkpoints = checkpoints_in(self._path)
        for marker, checkpoint in self._marked().items():
            if not checkpoint.exists():  # it was never begun, or has been deleted
                marker.unlink(missing_ok=True)
        if not asked or (asked is True and not checkpoints):
            return asked
        wanted = checkpoints[max(checkpoints)] if asked is True else Path(asked)
        steps = [step for step, path in checkpoints.items() if path.resolve() == wanted.resolve()]
        if not steps:
            if (markers := _markers_of(wanted)) and not _is_whole(wanted):
                raise UsageError(
                    f"expected a whole checkpoint, got {wanted}, which {markers[0]} marks as "
                    "half-written; resume from an earlier one"
                )
            _warn_if_marked(wanted)
            return asked
        for step, path in checkpoints.items():
            if step > steps[0]:
                continue
            if self._accepts(path, is_oldest=step == min(checkpoints)):
                self.set_last_of_job(step)
                return asked if step == steps[0] else os.fspath(path)
            _set_aside(path)
        self.set_last_of_job(None)
        return None

    def _accepts(self, checkpoint: Path, is_oldest: bool) -> bool:
        """Return whether to resume from a checkpoint, and warn of what it lacks."""
        if not _is_whole(checkpoint):
            has_rotated = _is_readable(checkpoint / STATE) and self._args.save_total_limit == 1
            if is_oldest and has_rotated:
                pattern = _markers_of(checkpoint)[0].with_suffix(".*")
                raise UsageError(
                    f"expected a whole checkpoint, got only {checkpoint}, which some rank has not "
                    f"finished. To resume from it anyway, delete {pattern}. With "
                    "save_total_limit=2 a whole one stays"
                )
            return False
        _warn_if_marked(checkpoint)
        if self._args.save_only_model and not (checkpoint / "scheduler.pt").exists():
            backends.say(
                f"warning: {checkpoint} holds only the model, so the optimizer's state and the "
                "learning rate schedule start over. To save them in every checkpoint, set "
                "save_only_model=False in TrainingArguments"
            )
        return True


def _markers_of(checkpoint: Path) -> list[Path]:
    return list(checkpoint.parent.glob(MARKER.format(checkpoint=checkpoint.name, rank="*")))


def _is_whole(checkpoint: Path) -> bool:
    """Return whether Trainer has finished its own files, whatever the callbacks have done."""
    if not _is_readable(checkpoint / STATE):
        return False
    markers = _markers_of(checkpoint)
    if not markers:
        return True
    # A node that has crashed may have lost the end of any file.
    large = (*checkpoint.glob("*model*.safetensors"), *checkpoint.glob("optimizer.pt"))
    return all(map(_is_readable, large)) and all(_has_finished(checkpoint, one) for one in markers)


def _has_finished(checkpoint: Path, marker: Path) -> bool:
    """Return whether Trainer has written its last file on the marker's rank."""
    rank = marker.suffix.removeprefix(".")
    if rank == "0":
        last = checkpoint / STATE
    elif (checkpoint / "rng_state_0.pth").exists():
        last = checkpoint / f"rng_state_{rank}.pth"
    else:  # with save_only_model the other ranks write nothing
        return True
    if not _is_readable(last):
        return False
    # If Trainer has begun to write over an earlier checkpoint, the last file may be that one's.
    began = marker.stat().st_mtime_ns
    has_begun = any(path.stat().st_mtime_ns > began for path in checkpoint.iterdir())
    return last.stat().st_mtime_ns >= began or not has_begun


def _is_readable(path: Path) -> bool:
    """Return whether a file of Trainer exists and has its end. It reads no tensors."""
    try:
        if path.suffix == ".json":
            json.loads(path.read_bytes())
        elif path.suffix == ".safetensors":
            with safetensors.safe_open(path, "pt"):
                pass
        else:
            zipfile.ZipFile(path).close()  # the format of torch.save
    except (FileNotFoundError, ValueError, zipfile.BadZipFile, safetensors.SafetensorError):
        return False
    return True


def _warn_if_marked(checkpoint: Path) -> None:
    if _markers_of(checkpoint):
        backends.say(
            f"warning: the job that wrote {checkpoint} ended after Trainer's own files, but before "
            "every on_save had returned. The training resumes there, but files that a callback or "
            "a subclass adds may be absent. No action is needed if your program ends its job in "
            "on_save. If a file is missing, pass an earlier checkpoint as resume_from_checkpoint"
        )


def _set_aside(checkpoint: Path) -> None:
    """Rename a half-written checkpoint, so that it does not hide later ones of lower steps."""
    name = f"_half-written-{checkpoint.name}"
    aside = checkpoint.with_name(name)
    number = 1
    while aside.exists():  # it may be whole, if version 0.6 has set it aside
        number += 1
        aside = checkpoint.with_name(f"{name}.{number}")
    checkpoint.rename(aside)
    for marker in _markers_of(checkpoint):
        marker.unlink(missing_ok=True)
    backends.say(
        f"warning: {checkpoint} is half-written, so the steps since the last complete checkpoint "
        f"are trained again. The directory was renamed to {aside}, and you can delete it. No "
        "action is needed, unless your code loaded files from it before trainer.train(): then "
        "restart the program"
    )

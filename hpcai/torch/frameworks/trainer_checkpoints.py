"""Which checkpoints of transformers' Trainer are whole.

Trainer writes a checkpoint in place, and `get_last_checkpoint` takes the highest number. So each
rank keeps a marker beside the checkpoint until its callbacks have written too. One marker for all
would need a barrier, but a program's callback may ask only some ranks to save.

A marker also stays if the program ends its job in `on_save`. So a marked checkpoint is half-written
only if Trainer has not finished its own files on the marker's rank, or if it lacks a file that the
save before has written.

The names of hpcai's files begin with "_", which keeps them out of uploads to the Hub.
"""

from __future__ import annotations

import json
import re
import zipfile
from collections.abc import Container, Sequence
from pathlib import Path

import safetensors

from hpcai.common.text import name_list
from hpcai.torch.backend import backends

MARKER = "_writing-{checkpoint}.{rank}"

STATE = "trainer_state.json"
"""The last file that Trainer writes on rank 0."""

RESIDUALS = "_residuals.pt"
"""The `state_dict` of the hook that compresses the gradients."""

OF_SET_UP = re.compile(r"rng_state|optimizer|scheduler|scaler|global_step|latest|zero_to_fp32")
"""Trainer's files that come and go with the number of ranks, and with save_only_model."""

CHECKED_SUFFIXES = (".json", ".safetensors", ".pt", ".pth", ".bin")


def checkpoints_in(folder: Path) -> dict[int, Path]:
    """Return Trainer's checkpoints by their steps, the newest first."""
    matches = (re.fullmatch(r"checkpoint-(\d+)", path.name) for path in folder.glob("checkpoint-*"))
    found = sorted(((int(match[1]), folder / match[0]) for match in matches if match), reverse=True)
    return {step: path for step, path in found if path.is_dir()}


def markers_of(checkpoint: Path) -> list[Path]:
    """Return the markers of the ranks on which a checkpoint's `on_save` has not ended."""
    return list(checkpoint.parent.glob(MARKER.format(checkpoint=checkpoint.name, rank="*")))


def is_whole(checkpoint: Path) -> bool:
    """Return whether Trainer has finished its own files, whatever the callbacks have done."""
    if not is_readable(checkpoint / STATE):
        return False
    markers = markers_of(checkpoint)
    if not markers:
        return True
    # A node that has crashed may have lost the end of any file.
    patterns = ("*model*.safetensors", "optimizer.pt", RESIDUALS)
    large = (path for pattern in patterns for path in checkpoint.glob(pattern))
    return all(map(is_readable, large)) and all(_has_finished(checkpoint, one) for one in markers)


def file_kinds(checkpoint: Path) -> tuple[str, ...]:
    """Return the kinds of a checkpoint's files, for its training's record."""
    return tuple(_files_by_kind(checkpoint))


def lost_files(checkpoint: Path, before: Path, saved_kinds: Container[str]) -> list[str]:
    """Return the files of the checkpoint before that a marked one lacks, or has only in part.

    Only `saved_kinds` count, since people add files later, such as the results of an evaluation.
    """
    if not markers_of(checkpoint):
        return []
    present = _files_by_kind(checkpoint)
    lost = []
    for kind, earlier in _files_by_kind(before).items():
        if kind not in saved_kinds:
            continue
        path = present.get(kind)
        is_checked = earlier.suffix in CHECKED_SUFFIXES
        if path is None or (is_checked and not is_readable(path) and is_readable(earlier)):
            lost.append(str(earlier.relative_to(before)))
    return lost


def _files_by_kind(checkpoint: Path) -> dict[str, Path]:
    """Return the files by their names without digits, since a name may hold the step."""
    names = {str(path.relative_to(checkpoint)): path for path in sorted(checkpoint.rglob("*"))}
    return {
        re.sub("[0-9]+", "#", name): path
        for name, path in names.items()
        if not OF_SET_UP.match(name) and path.is_file()  # no stat of each rank's files
    }


def _has_finished(checkpoint: Path, marker: Path) -> bool:
    """Return whether Trainer has written its last file on the marker's rank."""
    rank = marker.suffix.removeprefix(".")
    if rank == "0":
        last = checkpoint / STATE
    elif (checkpoint / "rng_state_0.pth").exists():
        last = checkpoint / f"rng_state_{rank}.pth"
    else:  # with save_only_model the other ranks write nothing
        return True
    if not is_readable(last):
        return False
    # If Trainer has begun to write over an earlier checkpoint, the last file may be that one's.
    began = marker.stat().st_mtime_ns
    has_begun = any(path.stat().st_mtime_ns > began for path in checkpoint.iterdir())
    return last.stat().st_mtime_ns >= began or not has_begun


def is_readable(path: Path) -> bool:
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


def warn_if_marked(checkpoint: Path) -> None:
    """Warn that a checkpoint to resume may lack the files of a callback."""
    if markers_of(checkpoint):
        backends.say(
            f"warning: the job that wrote {checkpoint} ended after Trainer's own files, but before "
            "every on_save had returned. The training resumes there, but files that a callback or "
            "a subclass adds may be absent. No action is needed if your program ends its job in "
            "on_save. If a file is missing, pass an earlier checkpoint as resume_from_checkpoint"
        )


def set_aside(checkpoint: Path, lost: Sequence[str] = ()) -> None:
    """Rename a half-written checkpoint, so that it does not hide later ones of lower steps."""
    name = f"_half-written-{checkpoint.name}"
    aside = checkpoint.with_name(name)
    number = 1
    while aside.exists():  # only the user deletes what was set aside
        number += 1
        aside = checkpoint.with_name(f"{name}.{number}")
    checkpoint.rename(aside)
    for marker in markers_of(checkpoint):
        marker.unlink(missing_ok=True)
    cause = f" (it lacks {name_list(lost)}, which the one before has)" if lost else ""
    backends.say(
        f"warning: {checkpoint} is half-written{cause}, so the steps since the last complete "
        f"checkpoint are trained again. The directory was renamed to {aside}, and you can delete "
        "it. No action is needed, unless your code loaded files from it before trainer.train(): "
        "then restart the program"
    )

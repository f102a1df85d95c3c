"""The files that a run writes, and a check that each can be written."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hpcai.checkpoint.pretrained import hub
from hpcai.common.arguments import require_file
from hpcai.data import sources
from hpcai.data.language.text import FILE
from hpcai.errors import UsageError
from hpcai.train.settings import TrainingSettings

if TYPE_CHECKING:
    from hpcai.data.language.chat import ChatTemplate


def metrics_path(settings: TrainingSettings) -> Path:
    """Return the path of the metrics file."""
    metrics_file = settings.metrics_file
    return Path(metrics_file) if metrics_file else settings.folder / "metrics.jsonl"


def files(settings: TrainingSettings) -> list[Path]:
    """Return all files that a run writes, except checkpoints."""
    folder = settings.folder
    if settings.find_lr:
        paths = [folder / "find-lr.json"]
        if settings.plot:
            paths.append(folder / "find-lr.png")
        return paths
    paths = [folder / "summary.json", folder / "events.jsonl", metrics_path(settings)]
    if settings.metrics_textfile:
        paths.append(Path(settings.metrics_textfile))
    if settings.trace_file:
        paths.append(Path(settings.trace_file))
    if settings.plot:
        paths.append(folder / "loss.png")
        if settings.trace_file:
            paths.append(Path(settings.trace_file).with_suffix(".png"))
    return paths


def tensorboard_folder(settings: TrainingSettings) -> Path:
    """Return the folder of TensorBoard's event files."""
    return settings.folder / "tensorboard"


def require_writable(settings: TrainingSettings) -> None:
    """Raise UsageError now for a file that the run could not write later. Call it on rank 0."""
    weights_folder = hub.folder_of(settings.weights) if settings.weights else None
    folders = {
        "--run-dir": settings.run_dir,
        "--checkpoint-dir": settings.checkpoint_dir,
    }
    for name, folder in folders.items():
        if weights_folder and folder and Path(folder).resolve() == weights_folder.resolve():
            raise UsageError(
                f"{name} {folder} is the folder of --weights, whose files the run would replace; "
                "give another one"
            )
    named_files = {"--metrics-file": settings.metrics_file, "--trace-file": settings.trace_file}
    for name, file in named_files.items():
        if file and _is_data_file(file, settings):
            raise UsageError(f"{name} {file} is the file of --data; give another name")
    paths = [Path(os.path.realpath(path)) for path in files(settings)]
    for i, path in enumerate(paths):
        if path in paths[:i]:
            raise UsageError(
                f"two of the run's files would be {path}; give --metrics-file and --trace-file "
                "different files"
            )
        require_file(path)


def _is_data_file(file: str, settings: TrainingSettings) -> bool:
    if not sources.find(settings.data):  # arrays from Python
        return False
    place = sources.place_of(settings.data, settings.data_dir)
    return os.path.isfile(place) and os.path.isfile(file) and os.path.samefile(place, file)


def tokenizer_files(path: Path | None, template: ChatTemplate | None = None) -> dict[str, bytes]:
    """Return the contents of tokenizer.json, its settings and the chat template, by file name."""
    contents: dict[str, bytes]
    if path is None:
        contents = {}
    elif path.name == FILE:
        from hpcai.data.tokenizer import folder as tokenizer_folder

        contents = tokenizer_folder.read(path.parent)
    else:
        contents = {FILE: path.read_bytes()}
    return contents if template is None else template.stored_in(contents)


def foreign_files(contents: Mapping[str, bytes], folders: Sequence[Path]) -> list[str]:
    """Return the names under which a folder has a file that is not among these `tokenizer_files`.

    Readers of checkpoints would take such a file for the run's, or `write_tokenizer` replace it.
    """
    return [
        name
        for name in hub.COMPANION_FILES
        if any(
            (folder / name).is_file() and (folder / name).read_bytes() != contents.get(name)
            for folder in folders
        )
    ]


def write_tokenizer(contents: Mapping[str, bytes], folders: Sequence[Path]) -> None:
    """Write the `tokenizer_files` where readers of checkpoints look for them. Call it on rank 0.

    folders: the run's folder first, then that of its checkpoints.
    """
    for folder in folders:
        for name, content in contents.items():
            target = folder / name
            if target.parent.parent == folders[0]:  # readers find the copy in the run's folder
                continue
            if target.is_file() and target.read_bytes() == content:
                continue
            target.parent.mkdir(parents=True, exist_ok=True)
            temporary = target.with_name(f".{target.name}.writing")
            temporary.write_bytes(content)
            temporary.replace(target)

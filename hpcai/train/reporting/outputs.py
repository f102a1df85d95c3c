"""The files that a run writes, and a check that each can be written and is no input."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hpcai.checkpoint import finding, privacy
from hpcai.checkpoint.pretrained import hub
from hpcai.common.arguments import require_file
from hpcai.common.files import Named, atomic_write, predecessor, require_distinct, require_own
from hpcai.common.options import flag
from hpcai.common.urls import local_path
from hpcai.data import input_files, sources
from hpcai.data.language.text import FILE
from hpcai.errors import UsageError
from hpcai.train.options import own_name
from hpcai.train.options.options import Options
from hpcai.train.options.parser import OUTPUT_FILES
from hpcai.train.settings import TrainingSettings

if TYPE_CHECKING:
    from hpcai.data.dataset import Dataset
    from hpcai.data.language.chat import ChatTemplate

TRACE_MARK = "hpcai timeline"
"""In a trace's picture, so that a later run can tell it from a user's picture of the same name."""


def metrics_path(settings: TrainingSettings) -> Path:
    """Return the path of the metrics file."""
    metrics_file = settings.metrics_file
    return Path(metrics_file) if metrics_file else settings.folder / "metrics.jsonl"


def files(settings: TrainingSettings) -> list[tuple[str, Path]]:
    """Return all files that a run writes, except checkpoints, with the options that place them."""
    if settings.find_lr:
        names = ["find-lr.json", "find-lr.png"] if settings.plot else ["find-lr.json"]
        return [("--run-dir", settings.folder / name) for name in names]
    names = ["summary.json", "events.jsonl"]
    if not settings.metrics_file:
        names.append("metrics.jsonl")
    if settings.plot:
        names += ["loss.png", "field.png"]
    in_folder = [("--run-dir", settings.folder / name) for name in names]
    return _named_files(settings) + in_folder


def _named_files(settings: TrainingSettings) -> list[tuple[str, Path]]:
    """Return the files that the user has placed, with the picture beside the trace."""
    paths = {flag(name): getattr(settings, name) for name in OUTPUT_FILES}
    named = [(option, Path(path)) for option, path in paths.items() if path]
    if settings.plot and settings.trace_file:
        named.append(("--trace-file's picture", Path(settings.trace_file).with_suffix(".png")))
    return named


def tensorboard_folder(settings: TrainingSettings) -> Path:
    """Return the folder of TensorBoard's event files."""
    return settings.folder / "tensorboard"


def require_writable(settings: TrainingSettings, dataset: Dataset) -> None:
    """Raise UsageError now for a file that the run could not or must not write. On rank 0."""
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
    written = files(settings)
    require_distinct(written)
    for _, path in written:
        require_file(Path(os.path.realpath(path)))
    _require_no_data(written, settings, dataset)
    # The run's own files may be those of --weights or --resume, since a fresh run moves them aside.
    if named := [output for output in _named_files(settings) if output[1].name != "metrics.jsonl"]:
        later = [("--run-dir", settings.folder / name) for name in (FILE, privacy.FILE)]
        require_distinct(named, [*model_files(settings), *later])
    if settings.plot and settings.trace_file:
        picture = Path(settings.trace_file).with_suffix(".png")
        require_own(picture, TRACE_MARK, "move it, or give another --trace-file")


def _require_no_data(
    written: Sequence[tuple[str, Path]], settings: TrainingSettings, dataset: Dataset
) -> None:
    """Raise UsageError if one of the run's files is a file of the data, or would become one."""
    indexes = [part.feed.index for part in dataset.samples or () if hasattr(part, "feed")]
    places = [place for index in indexes for place in index.places]
    data = own_name.value_of(settings.data)
    if not own_name.is_own(settings.data):
        data = settings.data
        places.append(sources.place_of(data, settings.data_dir))
    # Listings leave out the folder of a run, unless the data lie in that very folder.
    folder = settings.folder.resolve()
    if not any(Path(local_path(place)).resolve().is_relative_to(folder) for place in places):
        written = [
            (option, path)
            for option, path in written
            if option != "--run-dir" or path.resolve().parent != folder
        ]
    if written:
        input_files.require_outside(written, data, settings.data_dir)
        for index in indexes:
            input_files.require_unlisted(written, index)


def model_files(options: Options) -> list[Named]:
    """Return the files from which a run takes its model, its tokenizer and its code."""
    places = {
        "--weights": options.weights,
        "--teacher": options.teacher,
        "--resume": None if options.resume in ("requeue", "auto", "never") else options.resume,
        "--tokenizer": options.tokenizer,
        "--run-dir": options.run_dir,
        "--checkpoint-dir": options.checkpoint_dir,
    }
    inputs: list[Named] = [("--tokenizer", options.tokenizer)]
    for option, place in places.items():
        if place:
            inputs += [(option, path) for path in finding.local_files(place)]
    for name in (options.model or "", options.optimizer, options.data, *options.codecs):
        if own_name.is_name(name):
            inputs.append((name, name.rpartition(":")[0]))
    return inputs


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
            with atomic_write(target, old=predecessor(target)) as temporary:
                temporary.write_bytes(content)

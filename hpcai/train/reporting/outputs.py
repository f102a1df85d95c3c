"""The files that a run writes, and a check that each can be written."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from hpcai.checkpoint.pretrained import hub
from hpcai.core.arguments import require_file
from hpcai.data.chat import ChatTemplate
from hpcai.data.text import FILE
from hpcai.data.tokenizer import folder as tokenizer_folder
from hpcai.errors import UsageError
from hpcai.train.checkpoints.origins import Origins
from hpcai.train.groups import Outputs


def metrics_path(outputs: Outputs) -> Path:
    """Return the path of the metrics file."""
    given = outputs.monitoring.metrics_file
    return Path(given) if given else outputs.folder / "metrics.jsonl"


def files(outputs: Outputs) -> list[Path]:
    """Return all files that a run writes, except checkpoints."""
    folder = outputs.folder
    if outputs.of_range_test:
        return [folder / "find-lr.json", *[folder / "find-lr.png"] * outputs.plot]
    trace_files = [outputs.trace_file] if outputs.trace_file else []
    pictures = (
        [folder / "loss.png", *(path.with_suffix(".png") for path in trace_files)]
        if outputs.plot
        else []
    )
    textfiles = [Path(outputs.monitoring.textfile)] if outputs.monitoring.textfile else []
    return [
        folder / "summary.json",
        folder / "events.jsonl",
        metrics_path(outputs),
        *textfiles,
        *trace_files,
        *pictures,
    ]


def tensorboard_folder(outputs: Outputs) -> Path:
    """Return the folder of TensorBoard's event files."""
    return outputs.folder / "tensorboard"


def require_packages(outputs: Outputs) -> None:
    """Raise UsageError if a package that an option needs is not installed."""
    outputs.monitoring.require_packages()


def require_writable(outputs: Outputs, origins: Origins) -> None:
    """Raise UsageError for a file that cannot be written, even if it is opened only at the run's
    end.

    Call it on rank 0.
    """
    model = hub.folder_of(origins.weights) if origins.weights else None
    for name, folder in (
        ("--run-dir", origins.folder.run_dir),
        ("--checkpoint-dir", origins.folder.checkpoint_dir),
    ):
        if model and folder and Path(folder).resolve() == model.resolve():
            raise UsageError(
                f"{name} {folder} is the folder of --weights, whose files the run would replace; "
                "give another one"
            )
    paths = [Path(os.path.realpath(path)) for path in files(outputs)]
    for i, path in enumerate(paths):
        if path in paths[:i]:
            raise UsageError(
                f"two of the run's files would be {path}; give --metrics-file and --trace-file "
                "different files"
            )
        require_file(path)


def tokenizer_files(path: Path | None, template: ChatTemplate | None = None) -> dict[str, bytes]:
    """Return by name the contents of the run's tokenizer.json, of the settings beside it, and of
    the template it trains on.
    """
    contents: dict[str, bytes] = {}
    if path is not None:
        contents = (
            tokenizer_folder.read(path.parent) if path.name == FILE else {FILE: path.read_bytes()}
        )
    return contents if template is None else template.stored_in(contents)


def write_tokenizer(contents: Mapping[str, bytes], folders: Sequence[Path]) -> None:
    """Write the `tokenizer_files` into the run's folder, and next to its checkpoints if they lie
    elsewhere: readers of checkpoints look there.

    Call it on rank 0.
    """
    for target, content in (
        (folder / name, content) for folder in folders for name, content in contents.items()
    ):
        if target.parent.parent != folders[0] and not (
            target.is_file() and target.read_bytes() == content
        ):
            target.parent.mkdir(parents=True, exist_ok=True)
            temporary = target.with_name(f".{target.name}.writing")
            temporary.write_bytes(content)
            temporary.replace(target)


def copy_tokenizer(path: Path | None, folders: Sequence[Path]) -> None:
    """Copy a tokenizer.json and the settings beside it, as `write_tokenizer` does."""
    write_tokenizer(tokenizer_files(path), folders)

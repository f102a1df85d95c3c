"""Finds the folder of a pretrained model.

A name such as openai-community/gpt2 is downloaded with huggingface_hub.
"""

from __future__ import annotations

import functools
import os
import re
from pathlib import Path

from hpcai.checkpoint import naming, storage
from hpcai.common.text import one_line
from hpcai.errors import CheckpointError

CONFIG = "config.json"
WEIGHTS = "model.safetensors"
INDEX = "model.safetensors.index.json"
ADAPTER = "adapter_config.json"

COMPANION_FILES = (
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "chat_template.jinja",
    "generation_config.json",
)
"""The files that go with a language model into a run's folder, and from there into an export."""

EXTRA_TOKENIZER_FILES = ("added_tokens.json", "additional_chat_templates/tool_use.jinja")
"""Further files of a tokenizer.

A run's folder has their contents in the files above (see data/tokenizer/folder.py).
"""

NAME = re.compile(
    r"(?P<owner>[A-Za-z0-9][\w.-]*)/(?P<model>\w[\w.-]*)(@(?P<revision>\w[\w.-]*))?", re.ASCII
)

OWN_FOLDERS = ("runs", "run", "checkpoints")
"""A path with one of these parts is a mistyped path of a run, and is not sent to the hub."""


def is_name(path: str) -> bool:
    """Return whether a path names a model on the hub.

    That is OWNER/MODEL or OWNER/MODEL@REVISION, where OWNER is not a local folder.
    """
    match = NAME.fullmatch(path)
    if (
        not match
        or os.path.lexists(match["owner"])
        or naming.CHECKPOINT_NAME.fullmatch(match["model"])
    ):
        return False
    return match["owner"] not in OWN_FOLDERS and match["model"] not in OWN_FOLDERS


def folder_of(path: str) -> Path | None:
    """Return the folder of the pretrained model that a path means; None if the path means none.

    For a name this downloads the small files, but not the weights. Raises: CheckpointError.
    """
    if is_name(path):
        return _download_small_files(path)
    folder = storage.local(path)
    if folder is None or not os.path.isfile(folder / CONFIG):
        return None
    # A checkpoint of hpcai, a run's folder or a folder of checkpoints may have a config.json too.
    if os.path.exists(folder / naming.MANIFEST):
        return None
    if storage.open_store(folder / "checkpoints").names() or storage.open_store(folder).names():
        return None
    return folder


@functools.cache
def _download_small_files(name: str) -> Path:
    """Download all files but the weights, and return the model's folder in the hub's cache.

    A process asks the hub once, so all files are of one commit.
    """
    _, _, revision = name.partition("@")
    config = download(name, CONFIG, revision or None)
    if config is None:
        raise CheckpointError(
            f"{name} has no {CONFIG} on the hub; expected a model of transformers, not GGUF files "
            "or an adapter"
        )
    folder = config.parent
    for file in (INDEX, *COMPANION_FILES, ADAPTER, *EXTRA_TOKENIZER_FILES):
        try:
            download(name, file, folder.name)
        except CheckpointError:
            if not any(folder.glob("*.safetensors")):
                raise
            break  # the hub is out of reach, and an earlier download has left the model here
    return folder


def download(name: str, file: str, revision: str | None) -> Path | None:
    """Return the path of a model's file in the hub's cache; None if the model has no such file.

    Without a network the cached file counts. Raises: CheckpointError.
    """
    try:
        from huggingface_hub import errors, hf_hub_download
    except ImportError:
        raise CheckpointError(
            f"{name} does not exist as a folder; to download a model of that name: pip install "
            "huggingface_hub"
        ) from None
    repository = name.partition("@")[0]
    try:
        return Path(hf_hub_download(repository, file, revision=revision))
    except Exception as error:  # the package raises the errors of its HTTP client too
        is_missing = isinstance(error, errors.EntryNotFoundError)
        is_offline = isinstance(error, errors.LocalEntryNotFoundError)
        if is_missing and not is_offline:
            return None
        causes = [error, error.__cause__]
        http_errors = [cause for cause in causes if isinstance(cause, errors.HfHubHTTPError)]
        status = http_errors[0].response.status_code if http_errors else None
        if status == 404 and file != CONFIG:
            # a mirror of the hub may lack the header that says what is missing
            return None
        if any(isinstance(cause, errors.RevisionNotFoundError) for cause in causes):
            problem = f"the hub has no revision {revision} of {repository}"
        elif status in (401, 403, 404):
            problem = (
                f"the hub gives no access to a model of that name (HTTP {status}); check the "
                "name, and for a gated or private model accept its license and set HF_TOKEN"
            )
        else:
            problem = (
                f"the download failed ({one_line(error)[:160]}); on a machine with a network run "
                f"`hf download {repository}`, with an HF_HOME that all nodes see"
            )
        raise CheckpointError(f"{name} does not exist as a folder, and {problem}") from None

"""The tokenizer of a checkpoint's model: bytes, or a tokenizer.json beside the checkpoint."""

from __future__ import annotations

from hpcai.checkpoint import finding
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained import hub
from hpcai.data.language import chat
from hpcai.data.language.text import (
    BYTES,
    CONFIG_FILE,
    FILE,
    Tokens,
    parse_tokenizer,
    read_tokenizer,
)
from hpcai.errors import CheckpointError


def load_tokenizer(checkpoint: str, vocabulary: int) -> Tokens:
    """Return the tokenizer of a model with `vocabulary` tokens.

    This is the nearest tokenizer.json from the checkpoint's folder up to the run's folder; without
    such a file, bytes.
    Raises: CheckpointError if the file is needed and missing, or invalid; UsageError if the package
        tokenizers is missing.
    """
    path = finding.find_file(checkpoint, FILE)
    if path is None:
        return _byte_tokenizer(checkpoint, vocabulary)
    return read_tokenizer(path, vocabulary=vocabulary)


def load_bundled_tokenizer(source: CheckpointReader, vocabulary: int) -> Tokens:
    """Return the tokenizer.json in the checkpoint's own folder, else bytes.

    Raises: as `load_tokenizer`; OSError.
    """
    files = source.store.files(source.name)
    if FILE not in files:
        return _byte_tokenizer(source.path, vocabulary)
    config = source.store.read(source.name, CONFIG_FILE) if CONFIG_FILE in files else b""
    return parse_tokenizer(
        source.store.read(source.name, FILE),
        f"{source.path}/{FILE}",
        vocabulary=vocabulary,
        config=config,
    )


def load_bundled_template(source: CheckpointReader) -> chat.ChatTemplate | None:
    """Return the chat template in the checkpoint's own folder, if it has one.

    Raises: as `chat.template_from_files`; OSError.
    """
    names = set(chat.FILES).intersection(source.store.files(source.name))
    contents = {name: source.store.read(source.name, name) for name in names}
    return chat.template_from_files(contents, lambda name: f"{source.path}/{name}")


def _byte_tokenizer(checkpoint: str, vocabulary: int) -> Tokens:
    """Return the tokenizer of bytes, for a checkpoint that has no tokenizer.json.

    Raises: CheckpointError if the model's vocabulary is not that of bytes.
    """
    if vocabulary != BYTES.size and hub.folder_of(checkpoint):
        raise CheckpointError(
            f"{checkpoint} has no {FILE}; transformers write one: tokenizer.save_pretrained(folder)"
        )
    if vocabulary != BYTES.size:
        raise CheckpointError(
            f"{checkpoint} has a model of {vocabulary:,} tokens, and no {FILE} beside it; copy "
            f"the run's {FILE} there"
        )
    return BYTES

"""The tokens of a checkpoint's model: bytes, or those of a tokenizer.json that lies beside it."""

from __future__ import annotations

from hpcai.checkpoint import finding
from hpcai.checkpoint.format import CheckpointReader
from hpcai.data.text import BYTES, FILE, Tokens, of_content, of_file
from hpcai.errors import CheckpointError


def load_tokenizer(checkpoint: str, vocabulary: int) -> Tokens:
    """Return the tokens of a checkpoint's model, which has so many of them: those of the nearest tokenizer.json in its folder,
    its run's folder or between; else bytes.

    Raises: CheckpointError for a file that is no tokenizer, or a missing one; UsageError if the package tokenizers is missing.
    """
    found = finding.find_file(checkpoint, FILE)
    return _byte_tokenizer(checkpoint, vocabulary) if found is None else of_file(found)


def load_bundled_tokenizer(source: CheckpointReader, vocabulary: int) -> Tokens:
    """Return the tokens of a checkpoint whose own folder has its tokenizer.json, if it has one. Raises: as `load_tokenizer`;
    OSError.
    """
    if FILE not in source.place.files(source.name):
        return _byte_tokenizer(source.path, vocabulary)
    return of_content(source.place.read(source.name, FILE), f"{source.path}/{FILE}")


def _byte_tokenizer(checkpoint: str, vocabulary: int) -> Tokens:
    if vocabulary != BYTES.size:
        raise CheckpointError(
            f"{checkpoint} has a model of {vocabulary:,} tokens, and no {FILE} beside it says which; copy that of its run there"
        )
    return BYTES

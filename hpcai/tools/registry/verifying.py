"""Verifies a version before and while it is loaded, and a registry's history against a hash."""

from __future__ import annotations

import re

from hpcai.checkpoint import format
from hpcai.checkpoint.format import CheckpointReader
from hpcai.comm import Communicator, threads
from hpcai.common.text import counted
from hpcai.errors import CheckpointError, UsageError
from hpcai.tools.registry import history, pieces
from hpcai.tools.registry.folder import Registry
from hpcai.tools.registry.pieces import CheckedFiles, Pieces
from hpcai.tools.registry.signing import bundle
from hpcai.tools.registry.state import Version

HEAD = re.compile(r"([0-9]{1,12}):([0-9a-f]{64})")
"""Matches NUMBER:HASH of a history entry."""


def verified(
    registry: Registry, wanted: str, key: str | None = None, comm: Communicator | None = None
) -> tuple[Version, CheckpointReader]:
    """Check all bytes of a version, and return the version and its checkpoint.

    Later reads of the checkpoint are checked again.

    Args:
        registry: the registry.
        wanted: NAME/NUMBER, NAME@STAGE, or NAME for the newest version.
        key: a file with the public key that must have signed the version. Without it,
            the files are only compared with the registry's history, which anyone with write access
            could have changed.
        comm: the ranks that divide the work. Collective. None: this process does all the work.
    Raises: UsageError if there is no such version or key; CheckpointError if a byte, a file or the
        signature has changed. All ranks raise the same error.
    Cost: each rank reads and hashes 1/size of the bytes.
    """
    if key == "":  # as from a variable that is not set
        raise UsageError("key: expected a file, got ''; pass None to check no signature")
    comm = comm or threads.alone()
    version, version_pieces = comm.on_root(lambda: _trusted_pieces(registry, wanted, key))
    store, name = registry.files(version)
    checked_files = CheckedFiles(store, version_pieces)
    pieces.check(checked_files, name, comm)
    return version, comm.on_root(lambda: format.open_checkpoint(checked_files, name))


def _trusted_pieces(registry: Registry, reference: str, key: str | None) -> tuple[Version, Pieces]:
    """Return a version and its pieces, authenticated by the signature or the history.

    This also checks the names and sizes of its files.
    """
    registry.authorize("read", reference)
    version = registry.find(reference)
    if version.removed:
        raise CheckpointError(f"{version} was removed from the registry")
    store, name = registry.files(version)
    digest = version.digest
    signed_files = None
    if key:
        try:
            signed_files = bundle.verify(registry.signature(version), key)
            digest = signed_files.files[pieces.FILE]
        except KeyError:
            raise CheckpointError(
                f"{version} is signed without {pieces.FILE}, so its files cannot be checked"
            ) from None
        except CheckpointError as error:
            raise CheckpointError(f"{version} is not taken: {error}") from None
    version_pieces, pieces_file_bytes = pieces.read(store, name, digest)
    if signed_files is not None and signed_files.files.keys() != {
        pieces.FILE,
        *version_pieces.files,
    }:
        raise CheckpointError(
            f"{version} is not taken: its signature is of other files than {pieces.FILE}"
        )
    sizes = {file: file_size for file, (file_size, _) in version_pieces.files.items()}
    pieces.require_files(store, name, sizes | {pieces.FILE: pieces_file_bytes})
    return version, version_pieces


def head(registry: Registry) -> str:
    """Return NUMBER:HASH of the last entry. Keep it out of reach of the registry's writers."""
    registry.read()  # brings `registry.last` up to date
    return f"{registry.last.number}:{registry.last.hash}"


def verify(registry: Registry, known: str | None = None) -> str:
    """Check that each entry continues the hash chain and applies to the state, and return the head.

    known: an earlier head, which must be part of the history. Without it, a history that was
    rewritten as a whole goes undetected.
    Raises: CheckpointError if anything is damaged, missing or changed; UsageError.
    """
    match = HEAD.fullmatch(known or "")
    if known is not None and match is None:
        raise UsageError(f"a head is NUMBER:HASH, as audit verify prints it; got {known[:99]!r}")
    current = head(registry)
    names = registry.store.files(history.LOG)
    # highest_number gives 0 for a name that is not an entry's.
    stray = [name for name in names if not history.highest_number([name])]
    if stray:
        raise CheckpointError(
            f"the history of {registry.name} is damaged: expected only entries, got {min(stray)}; "
            "remove it"
        )
    if match is not None:
        known_number, known_hash = match.groups()
        _require_head(registry, int(known_number), known_hash)
    return current


def _require_head(registry: Registry, number: int, hash: str) -> None:
    """Raise CheckpointError unless the history still has this entry with this hash."""
    if number > registry.last.number:
        length = counted(registry.last.number, "entry", "entries")
        raise CheckpointError(
            f"the history of {registry.name} is truncated: it has {length}, and {number} were known"
        )
    entry = history.START
    while entry.number < number:
        entry = history.read_next(registry.store, entry) or entry
    if entry.hash != hash:
        raise CheckpointError(
            f"the history of {registry.name} was rewritten: entry {number} does not have the "
            "known hash"
        )

"""Versions are checked before they are loaded, and what is loaded is what was checked."""

from __future__ import annotations

import re

from hpcai.checkpoint import format
from hpcai.checkpoint.format import CheckpointReader
from hpcai.comm import threads
from hpcai.comm.communicator import Communicator
from hpcai.core.text import counted
from hpcai.errors import CheckpointError, UsageError
from hpcai.registry import history, pieces
from hpcai.registry.folder import Registry
from hpcai.registry.pieces import Checked, Pieces
from hpcai.registry.signing import bundle
from hpcai.registry.state import Version


def verified(
    registry: Registry, wanted: str, key: str = "", comm: Communicator | None = None
) -> tuple[Version, CheckpointReader]:
    """Return a version, and its checkpoint after all its bytes were checked. What is read of it later is checked again.

    Args:   wanted: NAME/NUMBER, NAME@STAGE or NAME, its newest.
            key: a file with the public key that has to have signed it. "": its files are compared with the registry's history,
                which whoever can write there could have changed.
            comm: ranks that share the work. Collective over them. None: this process does it alone.
    Raises: UsageError if there is no such version, or no such key; CheckpointError if a byte, a file or the signature is not as
            it was. On all ranks alike.
    Cost:   a rank reads and hashes its share of the bytes.
    """
    comm = comm or threads.alone()
    version, listed = comm.on_root(lambda: _listed(registry, wanted, key))
    place, name = registry.files(version)
    checked = Checked(place, listed)
    pieces.check(checked, name, comm)
    return version, comm.on_root(lambda: format.open_checkpoint(checked, name))


def _listed(registry: Registry, wanted: str, key: str) -> tuple[Version, Pieces]:
    """Return a version and its pieces, as its signature or the history has them. Names and sizes of its files are checked."""
    version = registry.find(wanted)
    if version.removed:
        raise CheckpointError(f"{version} was removed from the registry")
    place, name = registry.files(version)
    digest, signed = version.digest, None
    if key:
        try:
            signed = bundle.verify(registry.signature(version), key)
            digest = signed.files[pieces.FILE]
        except KeyError:
            raise CheckpointError(f"{version} is signed without {pieces.FILE}, so its files cannot be checked") from None
        except CheckpointError as error:
            raise CheckpointError(f"{version} is not taken: {error}") from None
    listed, size = pieces.read(place, name, digest)
    if signed is not None and signed.files.keys() != {pieces.FILE, *listed.files}:
        raise CheckpointError(f"{version} is not taken: its signature is of other files than {pieces.FILE}")
    pieces.require_files(place, name, {file: about[0] for file, about in listed.files.items()} | {pieces.FILE: size})
    return version, listed


# The check of a registry's whole history, against a hash that somebody noted earlier.


HEAD = re.compile(r"([0-9]{1,12}):([0-9a-f]{64})")


def head(registry: Registry) -> str:
    """Return NUMBER:HASH of the last entry, to be kept where the registry's writers cannot change it."""
    registry.read()
    return f"{registry.last.number}:{registry.last.hash}"


def verify(registry: Registry, known: str = "") -> str:
    """Check that each entry continues the one before and fits it, and return the head.

    known: a head from earlier, which has to be part of the history; "": none. Without one, a history that was written anew as a
    whole is not noticed. Raises: CheckpointError if anything is damaged, missing or other than it was; UsageError.
    """
    wanted = HEAD.fullmatch(known)
    if known and wanted is None:
        raise UsageError(f"a head is NUMBER:HASH, as audit verify prints it; got {known[:99]!r}")
    found = head(registry)
    last = registry.last.number
    more = registry.place.files(history.LOG).keys() - {history.file_of(number) for number in range(1, last + 1)}
    if more:
        raise CheckpointError(f"the history of {registry.name} is damaged: {min(more)} follows no other entry after {last}")
    if wanted is not None:
        _require(registry, int(wanted[1]), wanted[2])
    return found


def _require(registry: Registry, number: int, hash: str) -> None:
    if number > registry.last.number:
        there = counted(registry.last.number, "entry", "entries")
        raise CheckpointError(f"the history of {registry.name} lacks its end: it has {there}, and {number} were known")
    entry = history.FIRST
    while entry.number < number:
        entry = history.after(registry.place, entry) or entry
    if entry.hash != hash:
        raise CheckpointError(f"the history of {registry.name} is another one: entry {number} is not the one that was known")

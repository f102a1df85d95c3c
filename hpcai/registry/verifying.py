"""Versions are checked before they are loaded, and what is loaded is what was checked."""

from __future__ import annotations

from hpcai.checkpoint import format
from hpcai.checkpoint.format import Opened
from hpcai.comm import threads
from hpcai.comm.communicator import Communicator
from hpcai.errors import CheckpointError
from hpcai.registry import pieces
from hpcai.registry.folder import Registry
from hpcai.registry.pieces import Checked, Pieces
from hpcai.registry.signing import bundle
from hpcai.registry.state import Version


def verified(registry: Registry, wanted: str, key: str = "", comm: Communicator | None = None) -> tuple[Version, Opened]:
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
    return version, comm.on_root(lambda: format.opened(checked, name))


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

"""Versions of a registry, as the server takes them: by the stage that they are in, and checked before they are loaded."""

from __future__ import annotations

from collections.abc import Callable

from hpcai.comm.launch.launcher import launch
from hpcai.core.text import one_line
from hpcai.errors import HpcaiError
from hpcai.parallel.mesh import Mesh
from hpcai.registry.folder import Registry
from hpcai.registry.verifying import verified
from hpcai.serve import loading
from hpcai.serve.loop import Version
from hpcai.serve.settings import Settings

LOOK_S = 0.25
"""How often the history is looked at for a promotion or a rollback, which means to open one file."""


def source(settings: Settings) -> tuple[Callable[[], str], Callable[[str, Mesh], Version]]:
    """Return two functions for server.serve: one returns the version to answer from, as NAME/NUMBER, the other loads it."""
    followed, loaded = Registry(settings.registry), Registry(settings.registry)  # each is used by one thread

    def newest() -> str:
        return str(followed.find(settings.model))

    def load(wanted: str, mesh: Mesh) -> Version:
        try:
            version, opened = verified(loaded, wanted, settings.public_key, mesh.world)
            made = loading.load(wanted, mesh, settings.name or version.name, opened, str(version.number))
        except HpcaiError as error:
            _note(settings.audit, wanted, one_line(error))
            raise
        _note(settings.audit, wanted, "")
        return made

    return newest, load


def _note(folder: str, version: str, refused: str) -> None:
    """Add to the history in a folder that the server answers from a version, or why it does not. Rank 0 does it for all.

    Raises: OSError. Then the version is not taken, since its answers would be in no history.
    """
    if folder and launch().rank == 0:
        audit = Registry(folder)
        audit.begin()
        audit.commit(lambda state: {"action": "serve", "version": version, "refused": refused})

"""Changes of a registry. Each decides by the whole history before it, and writes one entry.

A version's folder has a name that is never used again. It is complete and durable before the entry that registers it is written;
until then nobody looks at it. What a killed writer has left is found by `collect`: folders of which the history does not know.
Such a folder may also belong to a writer at work. So `collect` first writes an entry that gives those folders up, and deletes
afterwards. The writer, whose own entry would come later, reads that first and begins anew.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from hpcai.core.text import did_you_mean
from hpcai.errors import HpcaiError, UsageError
from hpcai.registry import copying, history, pieces
from hpcai.registry.folder import VERSIONS, Registry
from hpcai.registry.signing import keys
from hpcai.registry.state import GATES, STAGES, RegisteredModel, State, Version

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,79}")

IN_USE_S = 86400.0
"""For so many seconds after its last change `collect` takes a folder for one that is being written."""

HOW = {
    "evaluation": "train it further, which evaluates it, or give a report: attest NAME/VERSION evaluation REPORT",
    "signature": "register it with --key",
    "export": "compare an export with it, and give the report: attest NAME/VERSION export REPORT",
}
"""How a version passes each gate."""


def register(registry: Registry, name: str, checkpoint: str, key: str = "", number: int | None = None) -> Version:
    """Copy a checkpoint into the registry, as the next version of a name.

    Args:   name: letters, digits, dots, dashes and underscores.
            checkpoint: a run's folder, a folder of checkpoints, or one checkpoint; or a URL of these.
            key: a file with the private key that signs the version; "": it is not signed.
            number: the version's number, which has to be the next one; None: whatever is next.
    Returns: the version, a candidate.
    Raises: UsageError, CheckpointError, OSError; then the registry is as it was.
    Cost:   reads and writes the checkpoint once. Files that the registry has already take no room again.
    """
    if not NAME.fullmatch(name):
        raise UsageError(f"a model's name has letters, digits, dots, dashes and underscores, 80 at most; got {name[:99]!r}")
    _next(registry.state, name, number)
    if key:
        keys.require_private(key)
    registry.begin()
    while (made := _registered(registry, name, checkpoint, key, number)) is None:
        pass
    return made


def _registered(registry: Registry, name: str, checkpoint: str, key: str, number: int | None) -> Version | None:
    """Register a version. Return None if `collect` gave its folder up meanwhile."""
    mine, said = history.unique(), dict[str, Any]()
    path = registry.writable() / VERSIONS / mine

    def decide(state: State) -> dict[str, Any]:
        if mine in state.given_up:
            raise UsageError("the folder of the new version was given up")
        return {"action": "register", "name": name, "version": _next(state, name, number), "folder": mine} | said

    try:
        said.update(copying.copy(name, checkpoint, path, _known(registry), key))
        registry.commit(decide)
    except (HpcaiError, OSError):
        if _of(registry, mine) is None:
            shutil.rmtree(path, ignore_errors=True)
            if mine not in registry.state.given_up:
                raise
    return _of(registry, mine)


def _known(registry: Registry) -> dict[str, Path]:
    """Return the files that the registry has, by their SHA-256."""
    return {
        digest: registry.writable() / VERSIONS / one.folder / copying.MODEL / file
        for one in registry.state.live()
        for file, (_, digest) in one.files.items()
    }


def _of(registry: Registry, folder: str) -> Version | None:
    return next((one for one in registry.state.live() if one.folder == folder), None)


def _next(state: State, name: str, wanted: int | None) -> int:
    """Return the number of a name's next version. Raises: UsageError if another one is wanted."""
    number = len(state.models[name].versions) + 1 if name in state.models else 1
    if wanted not in (None, number):
        there = "exists already" if wanted is not None and 0 < wanted < number else "would leave a gap"
        raise UsageError(f"{name}/{wanted} {there}: the next version is {name}/{number}")
    return number


def promote(registry: Registry, wanted: str, stage: str) -> Version:
    """Put a version into a stage. In staging and production it replaces the version there, which is archived.

    Args:   wanted: NAME/NUMBER, NAME@STAGE or NAME, its newest.
    Returns: the version.
    Raises: UsageError if there is no such version, or it has not passed the gates that the stage requires.
    """
    _require_one_of("stage", stage, STAGES)

    def decide(state: State) -> dict[str, Any]:
        version = present(state.find(wanted))
        if version.stage == stage:
            raise UsageError(f"{version} is in {stage} already")
        if missing := [gate for gate in state.required.get(stage, ()) if gate not in version.passed]:
            raise UsageError(f"{version} cannot go to {stage}, as it has not passed {' and '.join(missing)}; {HOW[missing[0]]}")
        return {"action": "promote", "name": version.name, "version": version.number, "stage": stage}

    return _changed(registry, decide)


def rollback(registry: Registry, name: str) -> Version:
    """Return to the version of a model that was in production before the present one, which is archived.

    Returns: the version that is in production now.
    Raises: UsageError if there is none.
    """

    def decide(state: State) -> dict[str, Any]:
        if (version := state.model(name).fallback) is None:
            raise UsageError(f"{name} has no version that was in production before the present one")
        return {"action": "rollback", "name": name, "version": version.number}

    return _changed(registry, decide)


def attest(registry: Registry, wanted: str, gate: str, report: str) -> Version:
    """Note that a version has passed a gate.

    Args:   wanted: as for `promote`. gate: evaluation or export. report: a file that shows it; the history keeps its SHA-256.
    Returns: the version.
    Raises: UsageError, OSError.
    """
    _require_one_of("gate", gate, GATES)
    if gate == "signature":
        raise UsageError(f"no report passes the gate signature; {HOW[gate]}")
    if Path(report).exists() and not Path(report).is_file():
        raise UsageError(f"the report {report} is no file")
    try:
        shows = {"report": str(Path(report).absolute()), "sha256": pieces.digest(Path(report).read_bytes())}
    except OSError as error:
        raise UsageError(f"the report {report} cannot be read: {error.strerror or error}") from None

    def decide(state: State) -> dict[str, Any]:
        version = present(state.find(wanted))
        return {"action": "pass", "name": version.name, "version": version.number, "gate": gate} | shows

    return _changed(registry, decide)


def require(registry: Registry, stage: str, gates: Sequence[str]) -> None:
    """Have versions pass these gates, and no others, before they come to a stage. Versions that are there stay there.

    Raises: UsageError.
    """
    _require_one_of("stage", stage, STAGES)
    for gate in gates:
        _require_one_of("gate", gate, GATES)
    registry.begin()
    registry.commit(lambda state: {"action": "require", "stage": stage, "gates": list(gates)})


def collect(registry: Registry, keep: int | None = None, in_use_s: float = IN_USE_S) -> list[str]:
    """Delete what killed writers have left, and old versions if asked to.

    Args:   keep: of each model, delete archived versions but the newest `keep`, and the one to which a rollback returns. None:
                delete no version.
            in_use_s: for so many seconds after its last change a folder counts as one that is being written.
    Returns: the names of the versions that were deleted.
    Raises: UsageError, OSError.
    """
    folder, gone = registry.writable(), list[Version]()

    def decide(state: State) -> dict[str, Any]:
        gone[:] = [] if keep is None else [one for model in state.models.values() for one in _old(model, keep)]
        known = {one.folder for one in state.live()} | state.given_up
        folders = [*_left(folder / VERSIONS, known, in_use_s), *(one.folder for one in gone)]
        if not folders:
            raise _Nothing
        return {"action": "collect", "folders": folders, "versions": [[one.name, one.number] for one in gone]}

    with contextlib.suppress(_Nothing):
        registry.commit(decide)
    for one in registry.state.given_up.intersection(path.name for path in (folder / VERSIONS).glob("*")):
        shutil.rmtree(folder / VERSIONS / one, ignore_errors=True)
    for one in _left(folder / history.WRITING, set(), IN_USE_S):
        (folder / history.WRITING / one).unlink(missing_ok=True)
    return [str(one) for one in gone]


class _Nothing(Exception):
    """There is nothing to collect."""


def _old(model: RegisteredModel, keep: int) -> list[Version]:
    archived = [one for one in model.versions if one.stage == "archived" and not one.removed]
    return [one for one in archived[: max(0, len(archived) - keep)] if one is not model.fallback]


def _left(folder: Path, known: Iterable[str], in_use_s: float) -> list[str]:
    """Return the names in a folder that writers have made, are not known, and were not changed for so long."""
    now, names = time.time(), {path.name for path in folder.glob("*") if history.UNIQUE.fullmatch(path.name)}
    return [name for name in sorted(names.difference(known)) if now - _changed_at(folder / name) >= in_use_s]


def _changed_at(path: Path) -> float:
    within = (f"{folder}/{name}" for folder, folders, files in os.walk(path) for name in (*folders, *files))
    found = 0.0
    for one in (str(path), *within):
        with contextlib.suppress(FileNotFoundError):  # it was just removed
            found = max(found, os.stat(one).st_mtime)
    return found


def _changed(registry: Registry, decide: Any) -> Version:
    fields = registry.commit(decide).fields
    return registry.state.models[fields["name"]].versions[fields["version"] - 1]


def present(version: Version) -> Version:
    """Return a version that has files. Raises: UsageError if they were removed."""
    if version.removed:
        raise UsageError(f"{version} was removed; register its checkpoint again")
    return version


def _require_one_of(kind: str, word: str, words: Sequence[str]) -> None:
    if word not in words:
        raise UsageError(f"there is no {kind} {word[:99]!r}{did_you_mean(word, words)}; wanted is one of {', '.join(words)}")

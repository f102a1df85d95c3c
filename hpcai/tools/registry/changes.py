"""Operations that change a registry.

Each operation checks the whole history and then appends one entry.

A version's folder has a name that is never reused. The folder is complete and durable before its
`register` entry is written, and no reader opens it earlier. A killed writer leaves a folder that
the history does not list, and `collect` deletes such folders. But an unlisted folder may also
belong to a running writer. So `collect` first appends an entry that gives the folder up, and only
then deletes it. The running writer reads that entry before it appends its own, and starts again.

A history that has lost its end does not list the newest versions either. So a writer marks its
folder as pending until the entry is written, and `collect` refuses to run while a complete folder
is neither listed nor pending.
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

from hpcai.common.text import did_you_mean
from hpcai.errors import CheckpointError, HpcaiError, UsageError
from hpcai.tools.registry import copying, history, pieces, policy
from hpcai.tools.registry.folder import PENDING, VERSIONS, Registry
from hpcai.tools.registry.signing import keys
from hpcai.tools.registry.state import GATES, STAGES, RegisteredModel, State, Version

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,79}")

IN_USE_S = 86400.0
"""`collect` assumes that a folder is still being written this many seconds after a change."""

HOW_TO_PASS = {
    "evaluation": (
        "train it further, which evaluates it, or give a report: attest NAME/VERSION evaluation "
        "REPORT"
    ),
    "signature": "register it with --key",
    "export": "compare an export with it, and give the report: attest NAME/VERSION export REPORT",
}
"""Advice on how to pass each gate."""


def register(
    registry: Registry,
    name: str,
    checkpoint: str,
    key: str | None = None,
    number: int | None = None,
) -> Version:
    """Copy a checkpoint into the registry, as the next version of a name.

    Args:
        registry: the registry.
        name: letters, digits, dots, dashes and underscores.
        checkpoint: a run's folder, a folder of checkpoints, or one checkpoint; or a URL of these.
        key: a file with the private key that signs the version; None: it is not signed.
        number: the version's number, which must be the next free number; None: the next free
            number.
    Returns: the version, a candidate.
    Raises: UsageError, CheckpointError, OSError; the registry is then unchanged.
    Cost: reads and writes the checkpoint once. Files that the registry already has are hard-linked
        and take no more space.
    """
    if not NAME.fullmatch(name):
        raise UsageError(
            "a model's name has letters, digits, dots, dashes and underscores, 80 at most; got "
            f"{name[:99]!r}"
        )
    if key == "":  # as from a variable that is not set
        raise UsageError("key: expected a file, got ''; pass None to store the version unsigned")
    registry.authorize("register", name)
    _next_number(registry.state, name, number)  # rejects a wrong number before anything is copied
    if key:
        keys.require_private(key)
    registry.begin()
    version = None
    while version is None:
        version = _try_register(registry, name, checkpoint, key or "", number)
    return version


def _try_register(
    registry: Registry, name: str, checkpoint: str, key: str, number: int | None
) -> Version | None:
    """Register a version. Return None if `collect` gave its folder up meanwhile."""
    folder = history.unique_name()
    fields = dict[str, Any]()
    path = registry.writable() / VERSIONS / folder

    def decide(state: State) -> dict[str, Any]:
        """Return the history entry that registers the copied folder as the next version."""
        if folder in state.given_up:
            raise UsageError("the folder of the new version was given up")
        return {
            "action": "register",
            "name": name,
            "version": _next_number(state, name, number),
            "folder": folder,
            **fields,
        }

    try:
        path.mkdir()
        (path / PENDING).touch()
        fields.update(copying.copy(name, checkpoint, path, _files_by_digest(registry), key))
        registry.commit(decide)
    except (HpcaiError, OSError):
        # An error does not count if the entry was written anyway. If the folder was given up, the
        # caller starts again.
        if _version_in(registry, folder) is None:
            shutil.rmtree(path, ignore_errors=True)
            if folder not in registry.state.given_up:
                raise
    version = _version_in(registry, folder)
    if version is not None:
        (path / PENDING).unlink(missing_ok=True)
    return version


def _files_by_digest(registry: Registry) -> dict[str, Path]:
    """Return the paths of the registry's files by their SHA-256."""
    return {
        digest: registry.writable() / VERSIONS / version.folder / copying.MODEL / file
        for version in registry.state.live()
        for file, (_, digest) in version.files.items()
    }


def _version_in(registry: Registry, folder: str) -> Version | None:
    return next((version for version in registry.state.live() if version.folder == folder), None)


def _next_number(state: State, name: str, requested: int | None) -> int:
    """Return the number of a model's next version.

    Raises: UsageError if `requested` is a different number.
    """
    number = len(state.models[name].versions) + 1 if name in state.models else 1
    if requested not in (None, number):
        exists = requested is not None and 0 < requested < number
        problem = "exists already" if exists else "would leave a gap"
        raise UsageError(f"{name}/{requested} {problem}: the next version is {name}/{number}")
    return number


def promote(registry: Registry, wanted: str, stage: str) -> Version:
    """Move a version to a stage.

    In staging and production the version that held the stage is archived.

    Args:
        registry: the registry.
        wanted: NAME/NUMBER, NAME@STAGE, or NAME for the newest version.
        stage: candidate, staging, production or archived.
    Returns: the version.
    Raises: UsageError if there is no such version, or it has not passed the gates that the stage
        requires.
    """
    _require_one_of("stage", stage, STAGES)
    registry.authorize("promote", wanted)

    def decide(state: State) -> dict[str, Any]:
        """Return the history entry of the promotion. Raises: UsageError if it is not allowed."""
        version = require_present(state.find(wanted))
        if version.stage == stage:
            raise UsageError(f"{version} is in {stage} already")
        missing = [gate for gate in state.required.get(stage, ()) if gate not in version.passed]
        if missing:
            raise UsageError(
                f"{version} cannot go to {stage}, as it has not passed {' and '.join(missing)}; "
                f"{HOW_TO_PASS[missing[0]]}"
            )
        return {
            "action": "promote",
            "name": version.name,
            "version": version.number,
            "stage": stage,
        }

    return _commit(registry, decide)


def rollback(registry: Registry, name: str) -> Version:
    """Put a model's previous production version back into production, and archive the current one.

    Returns: the version that is in production now.
    Raises: UsageError if there is no previous version.
    """
    registry.authorize("rollback", name)

    def decide(state: State) -> dict[str, Any]:
        version = state.model(name).fallback
        if version is None:
            raise UsageError(f"{name} has no version that was in production before the present one")
        return {"action": "rollback", "name": name, "version": version.number}

    return _commit(registry, decide)


def attest(registry: Registry, wanted: str, gate: str, report: str) -> Version:
    """Record that a version has passed a gate.

    Args:
        registry: the registry.
        wanted: as for `promote`.
        gate: evaluation or export.
        report: a file as evidence; the history keeps its SHA-256.
    Returns: the version.
    Raises: UsageError, OSError.
    """
    _require_one_of("gate", gate, GATES)
    registry.authorize("attest", wanted)
    if gate == "signature":
        raise UsageError(f"no report passes the gate signature; {HOW_TO_PASS[gate]}")
    if Path(report).exists() and not Path(report).is_file():
        raise UsageError(f"the report {report} is not a file")
    try:
        evidence = {
            "report": str(Path(report).absolute()),
            "sha256": pieces.digest(Path(report).read_bytes()),
        }
    except OSError as error:
        raise UsageError(f"the report {report} cannot be read: {error.strerror or error}") from None

    def decide(state: State) -> dict[str, Any]:
        """Return the history entry that records the passed gate with its evidence."""
        version = require_present(state.find(wanted))
        return {
            "action": "pass",
            "name": version.name,
            "version": version.number,
            "gate": gate,
            **evidence,
        }

    return _commit(registry, decide)


def require(registry: Registry, stage: str, gates: Sequence[str]) -> None:
    """Set the gates that a version must pass to enter a stage.

    Versions that are already in the stage stay.

    Raises: UsageError.
    """
    _require_one_of("stage", stage, STAGES)
    for gate in gates:
        _require_one_of("gate", gate, GATES)
    registry.authorize("require", stage)
    registry.begin()
    registry.commit(lambda state: {"action": "require", "stage": stage, "gates": list(gates)})


def set_policy(registry: Registry, path: str) -> None:
    """Make the policy in a JSON file the registry's policy.

    Later changes of the file have no effect until the next call.

    Raises: UsageError, also for a policy without an admin; AccessDenied unless the user is an admin
        of the present policy, or of the new policy if that is the first.
    """
    rules = policy.read(path)
    if not any(rules.allows(name, "policy") and user["keys"] for name, user in rules.users.items()):
        raise UsageError(
            f"expected an admin with a key in the policy {path}, got none: nobody could change it "
            "again"
        )
    registry.authorize("policy", path)
    registry.begin()
    registry.commit(lambda state: {"action": "policy", "users": rules.users})


def collect(registry: Registry, keep: int | None = None, in_use_s: float = IN_USE_S) -> list[str]:
    """Delete the leftovers of killed writers and, with `keep`, old versions.

    Args:
        registry: the registry.
        keep: delete each model's archived versions except the newest `keep` and the target of a
            rollback. None: delete no version.
        in_use_s: a folder counts as still being written for this many seconds after its last
            change.
    Returns: the names of the versions that were deleted.
    Raises: CheckpointError if the history is damaged, or lacks a version that was registered;
        nothing is deleted then. UsageError, OSError.
    """
    folder = registry.writable()
    # Before `authorize`, whose record would take the number of a lost entry.
    _require_all_listed(registry)
    registry.authorize("gc")

    def decide(state: State) -> dict[str, Any]:
        """Return the history entry that gives folders up.

        Raises: _NothingToCollect if there are no such folders.
        """
        deleted = list[Version]()
        if keep is not None:
            for model in state.models.values():
                deleted.extend(_expired(model, keep))
        folders = _abandoned(folder / VERSIONS, _known_folders(state), in_use_s)
        folders += [version.folder for version in deleted]
        if not folders:
            raise _NothingToCollect
        return {
            "action": "collect",
            "folders": folders,
            "versions": [[version.name, version.number] for version in deleted],
        }

    versions = []
    with contextlib.suppress(_NothingToCollect):
        versions = registry.commit(decide).fields["versions"]

    given_up = registry.state.given_up
    for name in given_up.intersection(path.name for path in (folder / VERSIONS).glob("*")):
        shutil.rmtree(folder / VERSIONS / name, ignore_errors=True)
    for name in _abandoned(folder / history.WRITING, set(), IN_USE_S):
        (folder / history.WRITING / name).unlink(missing_ok=True)
    return [f"{name}/{number}" for name, number in versions]


class _NothingToCollect(Exception):
    """There is nothing to collect."""


def _known_folders(state: State) -> set[str]:
    return {version.folder for version in state.live()} | state.given_up


def _require_all_listed(registry: Registry) -> None:
    """Raise CheckpointError if the history lacks a version whose writer has finished."""
    versions = registry.writable() / VERSIONS
    complete = [
        path for path in versions.glob("*") if os.path.exists(path / copying.MODEL / pieces.FILE)
    ]
    finished = {path.name for path in complete if not (path / PENDING).exists()}
    # The history is read last, so that it has the entries of these writers.
    unlisted = finished - _known_folders(registry.state)
    lost = [
        name
        for name in unlisted
        if history.UNIQUE_NAME.fullmatch(name) and (versions / name).exists()
    ]
    if lost:
        raise CheckpointError(
            f"the history of {registry.name} has lost entries: expected one for the version in "
            f"{versions / min(lost)}, got none; put the log back from a backup, or delete that "
            "folder"
        )


def _expired(model: RegisteredModel, keep: int) -> list[Version]:
    """Return the archived versions except the newest `keep` and the target of a rollback."""
    archived = [
        version for version in model.versions if version.stage == "archived" and not version.removed
    ]
    older = archived[: max(0, len(archived) - keep)]
    return [version for version in older if version is not model.fallback]


def _abandoned(folder: Path, known: Iterable[str], in_use_s: float) -> list[str]:
    """Return the unknown names that writers created in a folder and left alone for `in_use_s`."""
    now = time.time()
    names = {path.name for path in folder.glob("*") if history.UNIQUE_NAME.fullmatch(path.name)}
    return [
        name
        for name in sorted(names.difference(known))
        if now - _last_modified(folder / name) >= in_use_s
    ]


def _last_modified(path: Path) -> float:
    """Return the latest modification time of a path and of everything below it."""
    entries = [str(path)]
    for folder, subfolders, files in os.walk(path):
        entries += [f"{folder}/{name}" for name in (*subfolders, *files)]
    latest_mtime = 0.0
    for entry in entries:
        with contextlib.suppress(FileNotFoundError):  # it was just removed
            latest_mtime = max(latest_mtime, os.stat(entry).st_mtime)
    return latest_mtime


def _commit(registry: Registry, decide: Any) -> Version:
    """Append the entry that decide(state) returns, and return the version that it is about."""
    fields = registry.commit(decide).fields
    return registry.state.models[fields["name"]].versions[fields["version"] - 1]


def require_present(version: Version) -> Version:
    """Return the version. Raises: UsageError if its files were removed."""
    if version.removed:
        raise UsageError(f"{version} was removed; register its checkpoint again")
    return version


def _require_one_of(kind: str, word: str, words: Sequence[str]) -> None:
    if word not in words:
        raise UsageError(
            f"there is no {kind} {word[:99]!r}{did_you_mean(word, words)}; expected one of "
            f"{', '.join(words)}"
        )

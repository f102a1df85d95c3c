"""A registry: a folder with a history, and a folder of files for each version.

log/000000000001.json       the history (see history.py)
versions/FOLDER/model/      a version's files: the checkpoint's, card.json and pieces.json
versions/FOLDER/model.sig   its signature
versions/FOLDER/pending     exists until the history lists the version
writing/                    incomplete entries
"""

from __future__ import annotations

import functools
import getpass
import json
import math
import os
import platform
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from hpcai.checkpoint import storage
from hpcai.checkpoint.storage import Readable
from hpcai.common import environment
from hpcai.errors import AccessDenied, CheckpointError, UsageError
from hpcai.tools.registry import cards, history, pieces, policy, state
from hpcai.tools.registry.copying import MODEL, SIGNATURE
from hpcai.tools.registry.signing import keys
from hpcai.tools.registry.state import State, Version

VERSIONS = "versions"
PENDING = "pending"

LISTING_S = 5.0
"""The interval at which `poll` lists the log."""


class Registry:
    """A folder of models, which any processes on any machines may read and change at once.

    Args:
        folder: its path; or a URL that fsspec knows, which is read-only.
        identity: a file with the user's private key or token, needed if the registry has a policy.
            Default: $HPCAI_IDENTITY.
    Raises: CheckpointError for a URL that cannot be opened.

    >>> import tempfile
    >>> Registry(tempfile.mkdtemp()).state.models
    {}
    """

    def __init__(self, folder: str | Path, identity: str | Path | None = ""):
        self.identity = os.path.expanduser(identity or environment.value_of("IDENTITY"))
        self.name = str(folder)
        self.store = storage.open_store(folder)
        self.folder = storage.local(folder)
        self._state = State()
        self.last = history.START
        self._listing_due = -math.inf

    @property
    def state(self) -> State:
        """The state after all current entries of the history.

        Cost: lists the log, and reads the new entries.
        Raises: CheckpointError if the history is damaged or has a gap; OSError.
        """
        # Listed first, so that another writer's new entries do not look like a gap.
        highest_listed = history.highest_number(self._log_names())
        self._read_new_entries()
        if self.last.number < highest_listed:
            raise CheckpointError(
                f"the history of {self.name} is damaged: expected all entries up to "
                f"{history.file_name(highest_listed)}, got no "
                f"{history.file_name(self.last.number + 1)}; put the folder back from a backup"
            )
        self._listing_due = time.monotonic() + LISTING_S
        return self._state

    def poll(self) -> State:
        """Return `state` for a caller that asks several times a second.

        A new gap is found within LISTING_S seconds.

        Cost: most calls open one file.
        """
        if time.monotonic() >= self._listing_due:
            return self.state
        return self._read_new_entries()

    @property
    def last_policy(self) -> policy.Policy | None:
        """The policy after the entries that were read so far; None if there is none.

        It reads nothing.
        """
        return self._state.policy

    def _log_names(self) -> Iterable[str]:
        if self.folder is None:
            return self.store.files(history.LOG)
        try:
            # `files` would ask for the size of each entry
            return os.listdir(self.folder / history.LOG)
        except FileNotFoundError:
            return ()

    def _read_new_entries(self) -> State:
        while (entry := history.read_next(self.store, self.last)) is not None:
            self._apply(entry)
        return self._state

    def read(self) -> State:
        """Return the current state. Raises: UsageError if there is no registry."""
        current = self.state
        if not self.last.number:
            raise UsageError(
                f"there is no registry in {self.name}: it has no history; register makes one"
            )
        return current

    def find(self, wanted: str) -> Version:
        """Return the version for NAME/NUMBER, NAME@STAGE, or NAME (the newest).

        Raises: UsageError if there is none.
        """
        return self.read().find(wanted)

    def card(self, version: Version) -> dict[str, Any]:
        """Return a version's card.

        Raises: CheckpointError if the card has changed since it was registered.
        """
        store, name = self.files(version)
        version_pieces, _ = pieces.read(store, name, version.digest)
        try:
            raw = pieces.CheckedFiles(store, version_pieces).read(name, cards.FILE)
        except OSError as error:
            reason = error.strerror or error
            raise CheckpointError(
                f"{store.path(name)} is incomplete: {cards.FILE} cannot be read ({reason})"
            ) from None
        card: dict[str, Any] = json.loads(raw)
        history.require_known(f"{store.path(name)}/{cards.FILE}", card)
        return card

    def files(self, version: Version) -> tuple[Readable, str]:
        """Return the store that holds a version's files, and the name of their folder in it."""
        return storage.open_store(f"{self.name}/{VERSIONS}/{version.folder}"), MODEL

    def path(self, version: Version) -> str:
        """Return the path or URL of a version's checkpoint, which all commands of hpcai take."""
        store, name = self.files(version)
        return store.path(name)

    def signature(self, version: Version) -> bytes:
        """Return the bundle with a version's signature.

        Raises: CheckpointError if there is none.
        """
        try:
            return storage.open_store(f"{self.name}/{VERSIONS}").read(version.folder, SIGNATURE)
        except FileNotFoundError:
            raise CheckpointError(f"{version} is not signed") from None

    def authorize(self, action: str, subject: str = "") -> None:
        """Decide whether this user may do an action, and record the decision in the history.

        Without a policy this does nothing.

        Args:
            action: such as "read" or "promote".
            subject: the model or version, for the record.
        Raises: AccessDenied; OSError if the decision cannot be recorded. A URL is read-only and
            records nothing.
        """

        def decide(current: State) -> dict[str, Any]:
            """Return the history entry that records whether the policy allows the action."""
            assert current.policy is not None
            allowed = current.policy.allows(self._user(current.policy), action)
            return {
                "action": "access",
                "asked": action,
                "subject": subject[:200],
                "allowed": allowed,
            }

        if self.state.policy is None:
            return
        is_read_only = self.folder is None
        decision = decide(self._state) if is_read_only else self.commit(decide).fields
        if not decision["allowed"]:
            assert self._state.policy is not None
            raise self._denial(self._state.policy, action)

    def require_role(self, action: str) -> None:
        """Raise AccessDenied unless `last_policy`, if there is one, lets this user do an action.

        Nothing is recorded.
        """
        rules = self.last_policy
        if rules is not None and not rules.allows(self._user(rules), action):
            raise self._denial(rules, action)

    def _user(self, rules: policy.Policy) -> str:
        return rules.user_of(self._credential.public) if self.identity else ""

    @functools.cached_property
    def _credential(self) -> keys.Credential:
        if keys.TOKEN.fullmatch(self.identity):  # a message must not show it
            raise UsageError(
                "expected a file as the identity, got a token; give the path of NAME.token"
            )
        return keys.Credential(self.identity)

    def _denial(self, rules: policy.Policy, action: str) -> AccessDenied:
        """Return the error for a user who lacks the role, or an identity that is not a user's."""
        user = self._user(rules)
        if user:
            return AccessDenied(rules.denial(user, action))
        if self.identity:
            got = f"{self.identity}, which belongs to none"
        else:
            got = "none; give --identity FILE or $HPCAI_IDENTITY"
        return AccessDenied(
            f"the policy of {self.name} expected the key or token of one of its users, got {got}"
        )

    def _sign(self, fields: dict[str, Any]) -> dict[str, Any]:
        """Return the next entry with this user's name and signature, if a policy applies.

        Raises: AccessDenied.
        """
        rules = policy.governing(self._state.policy, fields)
        if rules is None:
            return fields
        user = self._user(rules)
        action = policy.action_of(fields)
        if action != "access" and not rules.allows(user, action):
            self.authorize(action)  # records the denial
            raise self._denial(rules, action)
        if not user:
            return fields
        fields = fields | {"user": user}
        message = policy.signed_bytes(history.linked(self.last, fields))
        return fields | {"signature": self._credential.sign(message)}

    def commit(self, decide: Callable[[State], dict[str, Any]]) -> history.HistoryEntry:
        """Append the entry that `decide` returns for the state.

        If another writer appends first, `decide` is called again.

        Raises: AccessDenied if the policy does not let this user write the entry.
        """
        folder = self.writable()
        while True:
            fields = decide(self.state)
            stamp = {
                "time": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
                "by": _user_at_host(),
            }
            entry = history.append(folder, self.last, self._sign(stamp | fields))
            if entry is not None:
                self._apply(entry, trusted=True)
                return entry

    def writable(self) -> Path:
        """Return the registry's folder. Raises: UsageError if this is a URL."""
        if self.folder is None:
            raise UsageError(f"{self.name} is read-only; changes need the registry's folder")
        return self.folder

    def begin(self) -> None:
        """Create the folders of a new registry. Raises: OSError."""
        for name in (history.WRITING, VERSIONS, history.LOG):
            (self.writable() / name).mkdir(parents=True, exist_ok=True)

    def _apply(self, entry: history.HistoryEntry, trusted: bool = False) -> None:
        """Apply an entry to the state. Unless it is `trusted`, check its signature first."""
        try:
            rules = None if trusted else policy.governing(self._state.policy, entry.fields)
            if rules is not None and not policy.permits(rules, entry.fields):
                raise CheckpointError(
                    f"the history of {self.name} is forged or damaged: no user who may write its "
                    f"entry {entry.number} has signed it; put the folder back from a backup"
                )
            state.apply(self._state, entry.number, entry.fields)
        except (LookupError, TypeError, ValueError, AttributeError):
            raise CheckpointError(
                f"the history of {self.name} is damaged, or of a newer version of hpcai: its "
                f"entry {entry.number} does not fit those before it"
            ) from None
        self.last = entry


def _user_at_host() -> str:
    try:
        user = getpass.getuser()
    except (OSError, KeyError):  # in a container whose user has no name
        user = str(os.getuid())
    return f"{user}@{platform.node()}"

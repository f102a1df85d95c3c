"""A policy: users, their public keys and their roles.

An action is denied unless one of the user's roles has it.

A registry keeps its policy in its history. From then on each entry carries a user's signature, and
every reader checks the signature and the role. So an entry that somebody writes into the folder by
hand is rejected.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hpcai.common.text import did_you_mean, one_line, short_repr
from hpcai.errors import UsageError
from hpcai.tools.registry.signing import keys

_VIEWER = ("read", "predict")
ACTIONS = (
    *_VIEWER,
    "register",
    "attest",
    "promote",
    "rollback",
    "gc",
    "audit",
    "serve",
    "metrics",
    "require",
    "policy",
)
ROLES = {
    "viewer": _VIEWER,
    "trainer": (*_VIEWER, "register"),
    "publisher": (*_VIEWER, "attest", "promote", "rollback"),
    "operator": (*_VIEWER, "rollback", "gc", "audit", "serve", "metrics"),
    "admin": ACTIONS,
}
"""The actions of each role."""

_ACTION_OF_ENTRY = {"pass": "attest", "collect": "gc", "requests": "serve"}
"""The action that a kind of entry needs, if their names differ."""

MAX_BYTES = 1 << 20
USER = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]{0,79}")
EXAMPLE = '{"users": {"ada": {"roles": ["admin"], "keys": ["ada.pub"]}}}'


class Policy:
    """The users by name, each with `roles` and public `keys` (as text, see signing/keys.py)."""

    def __init__(self, users: Mapping[str, Mapping[str, list[str]]]):
        self.users = users
        self._owners = {key: name for name, user in users.items() for key in user["keys"]}

    def user_of(self, key: str) -> str:
        """Return the user with this public key; empty if there is none."""
        return self._owners.get(key, "")

    def allows(self, user: str, action: str) -> bool:
        """Return whether one of the user's roles has the action."""
        if user not in self.users:
            return False
        return any(action in ROLES.get(role, ()) for role in self.users[user]["roles"])

    def denial(self, user: str, action: str) -> str:
        """Return the message for a known user whose roles lack the action."""
        needed = " or ".join(role for role, actions in ROLES.items() if action in actions)
        has = " and ".join(self.users[user]["roles"]) or "no role"
        return f"{user} may not {action}: expected the role {needed}, got {has}; ask an admin"


def governing(present: Policy | None, entry: Mapping[str, Any]) -> Policy | None:
    """Return the policy that decides on an entry.

    The first policy decides on itself, so that its author is one of its admins.
    """
    if present is None and entry["action"] == "policy":
        return Policy(entry["users"])
    return present


def action_of(entry: Mapping[str, Any]) -> str:
    """Return the action that an entry's author must be allowed."""
    return _ACTION_OF_ENTRY.get(entry["action"], entry["action"])


def signed_bytes(entry: Mapping[str, Any]) -> bytes:
    """Return the bytes that an entry's signature covers.

    They include its number and the hash of the previous entry.
    """
    fields = {key: entry[key] for key in sorted(entry) if key != "signature"}
    return b"hpcai history entry\n" + json.dumps(fields).encode()


def permits(policy: Policy, entry: Mapping[str, Any]) -> bool:
    """Return whether an entry is signed by a user who may write it.

    Only the denial of an unknown caller has no signature.
    """
    user = entry.get("user", "")
    if entry["action"] == "access":
        # Anybody may record a decision, but only the one that the policy makes.
        if entry["allowed"] is not policy.allows(user, entry["asked"]):
            return False
        if not user:
            return True
    elif not policy.allows(user, action_of(entry)):
        return False
    message = signed_bytes(entry)
    signature = entry.get("signature", "")
    return any(keys.has_signed(key, message, signature) for key in policy.users[user]["keys"])


def read(path: str) -> Policy:
    """Return the policy in a JSON file. Paths of key files are relative to the file's folder.

    Raises: UsageError.
    """
    try:
        return _parse_file(Path(path))
    except (UsageError, OSError, ValueError, RecursionError) as error:
        raise UsageError(f"the policy {path} cannot be used: {one_line(error)}") from None


def _parse_file(path: Path) -> Policy:
    """Read and check a policy's file. Raises: UsageError."""
    if path.stat().st_size > MAX_BYTES or not path.is_file():
        raise UsageError(f"expected a regular file of {MAX_BYTES:,} bytes at most")
    document = json.loads(path.read_bytes(), object_pairs_hook=_without_repeats)
    has_only_users = isinstance(document, dict) and list(document) == ["users"]
    if not has_only_users or not isinstance(document["users"], dict):
        raise UsageError(f"expected {EXAMPLE}")
    users = {
        name: _parse_user(name, fields, path.parent) for name, fields in document["users"].items()
    }
    policy = Policy(users)
    for name, user in users.items():
        for key in user["keys"]:
            owner = policy.user_of(key)
            if owner != name:
                raise UsageError(
                    f"{name} and {owner} have the same key; give each user a key or token of "
                    "their own"
                )
    return policy


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return the pairs of a JSON object as a dict. Raises: UsageError for a repeated key."""
    fields: dict[str, Any] = {}
    for name, value in pairs:
        if name in fields:
            raise UsageError(f"it has {short_repr(name)} twice")
        fields[name] = value
    return fields


def _parse_user(name: str, fields: Any, folder: Path) -> dict[str, list[str]]:
    """Return a user's checked roles and public keys. Raises: UsageError."""
    if not USER.fullmatch(name):
        raise UsageError(
            f"a user's name has letters, digits and _.@-, 80 at most; got {short_repr(name)}"
        )
    has_both = isinstance(fields, dict) and sorted(fields) == ["keys", "roles"]
    if not has_both or not all(map(_is_string_list, fields.values())):
        raise UsageError(
            f'expected "roles" and "keys" of {name} as lists of texts, as in {EXAMPLE}'
        )
    for role in fields["roles"]:
        if role not in ROLES:
            raise UsageError(
                f"there is no role {short_repr(role)}{did_you_mean(role, ROLES)}; expected "
                f"{', '.join(ROLES)}"
            )
    if any(keys.TOKEN.fullmatch(key) for key in fields["keys"]):
        raise UsageError(
            f"expected public keys of {name}, got a token, which is secret; name its file "
            "NAME.pub instead"
        )
    return {
        "roles": fields["roles"],
        "keys": [keys.public_text(key, folder) for key in fields["keys"]],
    }


def _is_string_list(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(element, str) for element in value)

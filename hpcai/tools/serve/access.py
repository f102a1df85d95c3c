"""Decides by a policy which client may make which request, and audits every decision.

An entry of the audit log costs an fsync, so the decisions of AUDIT_S seconds share one entry. The
server denies all requests while the policy cannot be read, the log cannot be written, or its
registry would not let it start.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections import Counter
from collections.abc import Callable

from hpcai.common.text import one_line
from hpcai.errors import AccessDenied, UsageError
from hpcai.tools.registry import policy
from hpcai.tools.registry.folder import Registry
from hpcai.tools.registry.policy import Policy
from hpcai.tools.registry.signing import keys
from hpcai.tools.serve.errors import HttpError, unavailable
from hpcai.tools.serve.settings import Settings

POLICY_S = 1.0
"""The interval at which the policy is read again."""

AUDIT_S = 5.0
"""The interval at which decisions are written."""


class ClientAccess:
    """Authorizes requests. A background thread reloads the policy and writes the audit log.

    Args:
        read_policy: returns the current policy, or None to admit everybody. It raises an error
            while the server must not answer.
        audit: takes the decisions; None if there is no policy.
    Raises: HpcaiError or OSError if the policy cannot be read or the log cannot be written.
    """

    def __init__(self, read_policy: Callable[[], Policy | None], audit: Registry | None):
        self._read_policy = read_policy
        self._audit = audit
        self._policy = read_policy()
        self._counts = Counter[tuple[str, str, bool]]()
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._problem = ""
        self._key_of = functools.lru_cache(1024)(keys.public_text_of_token)
        if audit is not None:
            audit.begin()
            # An empty entry, to fail now if the log cannot be written.
            audit.commit(lambda state: {"action": "requests", "decisions": []})
        self._thread = threading.Thread(target=self._refresh_loop, daemon=True, name="hpcai access")
        self._thread.start()

    @property
    def has_policy(self) -> bool:
        """Whether a policy decides on the clients."""
        return self._policy is not None

    def problem(self) -> str:
        """Return the reason why all requests are denied now; empty if there is none."""
        return self._problem

    def check(self, token: bytes, method: str, path: str) -> None:
        """Raise HttpError unless the token's user may make this request."""
        if path == "/metrics":
            action = "metrics"
        elif method in ("GET", "OPTIONS"):
            action = "read"
        else:
            action = "predict"
        # The background thread may replace both.
        current_policy = self._policy
        problem = self._problem
        if current_policy is None:
            if problem:
                raise unavailable(problem)
            return
        # Valid tokens are shorter than 100 characters; the cut bounds the keys of the cache.
        user = current_policy.user_of(self._key_of(token.decode("latin-1")[:100]))
        allowed = not problem and current_policy.allows(user, action)
        with self._lock:
            self._counts[user, action, allowed] += 1
        if not user:
            raise HttpError(
                401,
                "this server needs the token of a user of its policy: Authorization: Bearer TOKEN",
            )
        if problem:
            raise unavailable(problem)
        if not allowed:
            raise HttpError(403, current_policy.denial(user, action))

    def close(self) -> None:
        """Write the last decisions. Raises: HpcaiError, OSError."""
        self._closed.set()
        self._thread.join()
        self._write_audit()

    def _refresh_loop(self) -> None:
        """Reread the policy and write the audit log at intervals, until the server closes."""
        waited_s = 0.0
        while not self._closed.wait(POLICY_S):
            waited_s += POLICY_S
            try:
                self._policy = self._read_policy()
                if waited_s >= AUDIT_S:
                    self._write_audit()
                    waited_s = 0.0
                self._problem = ""
            except AccessDenied as error:
                self._problem = f"the server's registry no longer admits it: {one_line(error)}"
            except Exception as error:  # whatever it is, no request may pass
                self._problem = (
                    f"the server cannot read its policy or write its audit log: {one_line(error)}"
                )

    def _write_audit(self) -> None:
        """Write the decisions counted since the last write to the audit log, as one entry.

        They are subtracted only after the write, so a failed write loses none.
        """
        with self._lock:
            counts = self._counts.copy()
        if counts and self._audit is not None:
            decisions = [
                {"user": user, "asked": action, "allowed": allowed, "count": count}
                for (user, action, allowed), count in sorted(counts.items())
            ]
            self._audit.commit(lambda state: {"action": "requests", "decisions": decisions})
            with self._lock:
                self._counts -= counts


def of_settings(settings: Settings) -> ClientAccess | None:
    """Return the clients' access by --policy, else by the registry's policy; None without both.

    Raises: AccessDenied if the registry's policy does not let this server serve; UsageError,
        CheckpointError, OSError.
    """
    registry = Registry(settings.registry, settings.identity) if settings.registry else None
    if not settings.policy:
        if registry is None:
            return None
        if registry.state.policy is None:
            return ClientAccess(functools.partial(_require_no_policy, registry), None)
    if settings.key_file:
        raise UsageError(
            "expected --key-file or a policy, got both; under a policy clients send their tokens"
        )
    if not settings.audit:
        raise UsageError("a server with a policy records its decisions; give --audit DIR")
    audit = Registry(settings.audit, settings.identity)
    if registry is not None:
        registry.authorize("serve", settings.model)
    return ClientAccess(functools.partial(_clients_policy, registry, settings.policy), audit)


def _clients_policy(registry: Registry | None, path: str) -> Policy | None:
    """Return the policy in a file, else the registry's.

    Raises: AccessDenied if the registry does not let this server serve.
    """
    if registry is None:
        return policy.read(path)
    current_policy = registry.poll().policy
    registry.require_role("serve")
    return policy.read(path) if path else current_policy


def _require_no_policy(registry: Registry) -> None:
    """Raise AccessDenied once the registry has a policy, which this server would not enforce."""
    # A server without a policy outlasts an outage of the file system.
    with contextlib.suppress(OSError):
        registry.poll()
    if registry.last_policy is not None:
        raise AccessDenied(
            f"expected no policy in {registry.name}, got one; restart the server with --identity "
            "and --audit"
        )

"""Checks the key, size, encoding and arrival time of every request, and counts it."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import json
import time
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from hpcai.errors import UsageError
from hpcai.tools.serve import local_clients
from hpcai.tools.serve.errors import HttpError

PUBLIC_PATHS = ("/", "/v2/health/live", "/v2/health/ready")
"""Paths that need no key."""

BODY_TIMEOUT_S = 30.0
"""How long a body may take to arrive."""

DRAIN_S = 10.0
"""How long the rest of a refused body is read, so that its client receives the error."""

ENCODINGS = ("gzip", "deflate")
"""The supported values of Content-Encoding, besides identity."""

ERROR_TYPES = {401: "authentication_error", 403: "permission_error", 429: "rate_limit_error"}
ERROR_CODES = {401: "invalid_api_key", 429: "rate_limit_exceeded"}

Authorize = Callable[[bytes, str, str], None]
"""Takes a request's token, method and path. Raises: HttpError if the request is denied."""


def read_keys(path: str) -> list[bytes]:
    """Return the keys in a file, one a line. Raises: UsageError."""
    try:
        lines = Path(path).read_text().splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(f"--key-file {path} cannot be read: {error}") from None
    keys = [line.strip().encode() for line in lines if line.strip()]
    if not keys:
        raise UsageError(f"--key-file {path} has no key; expected one key a line")
    return keys


def error_response(path: str, error: HttpError) -> tuple[int, dict[str, str], bytes]:
    """Return status, headers and body of an error, in the format of the path's protocol."""
    body: dict[str, Any] = {"error": str(error)}
    if path.startswith("/v1/"):
        default_type = "server_error" if error.status >= 500 else "invalid_request_error"
        kind = ERROR_TYPES.get(error.status, default_type)
        code = error.code or ERROR_CODES.get(error.status)
        body = {"error": {"message": str(error), "type": kind, "param": error.param, "code": code}}
    headers = {"content-type": "application/json"}
    if error.retry_s:
        headers["retry-after"] = str(error.retry_s)
    if error.status == 401:
        headers["www-authenticate"] = "Bearer"
    if error.status == 415:
        headers["accept-encoding"] = ", ".join(ENCODINGS)
    return error.status, headers, json.dumps(body).encode()


class RequestGate:
    """ASGI middleware that checks a request and reads its body before the route sees it.

    Args:
        app: the ASGI application with the routes.
        keys: the accepted API keys; empty if none is needed.
        max_bytes: the limit of a body, also after decompression.
        count: called as count(route, status, seconds) for every request.
        authorize: a policy's check, if there is a policy.

    Attributes:
        is_private: whether only the server's own user is answered; see local_clients.py.
    """

    is_private = False

    def __init__(
        self,
        app: Any,
        keys: Sequence[bytes],
        max_bytes: int,
        count: Callable[[Any, int, float], None],
        authorize: Authorize | None = None,
    ):
        self.app = app
        self.keys = keys
        self.max_bytes = max_bytes
        self.count = count
        self.authorize = authorize

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        """Answer a request."""
        start = time.perf_counter()
        status = 499  # the usual status for a client that has disconnected
        if scope["method"] == "HEAD":  # uvicorn then sends only the header
            scope = scope | {"method": "GET"}

        async def send_and_record(message: dict[str, Any]) -> None:
            nonlocal status
            status = message.get("status", status)
            await send(message)

        try:
            headers = dict(scope["headers"])
            if self.is_private and scope["path"] not in PUBLIC_PATHS:
                local_clients.check(scope)
            self._check(headers, scope["method"], scope["path"])
            body: bytes | None = await _read_body(receive, self.max_bytes)
            if body and _encoding(headers):
                body = await asyncio.to_thread(_decompress, body, self.max_bytes)
        except HttpError as error:
            await _send_error(scope["path"], error, receive, send_and_record)
        else:

            async def receive_body() -> dict[str, Any]:
                """Return the whole body first; afterwards the client's disconnect."""
                nonlocal body
                if body is None:
                    return await receive()
                message = {"type": "http.request", "body": body, "more_body": False}
                body = None
                return message

            await self.app(scope, receive_body, send_and_record)
        finally:
            self.count(scope.get("route"), status, time.perf_counter() - start)

    def _check(self, headers: dict[bytes, bytes], method: str, path: str) -> None:
        """Check a request's key, role, encoding and length before its body is read."""
        scheme, _, token = headers.get(b"authorization", b"").strip().partition(b" ")
        token = token.strip() if scheme.lower() == b"bearer" else b""
        # All keys are compared, so that timing reveals nothing.
        matches = [hmac.compare_digest(token, key) for key in self.keys]
        if self.keys and path not in PUBLIC_PATHS and not any(matches):
            raise HttpError(401, "this server needs a key: Authorization: Bearer KEY")
        if self.authorize is not None and path not in PUBLIC_PATHS:
            self.authorize(token, method, path)
        encoding = _encoding(headers)
        if encoding not in ("", *ENCODINGS):
            raise HttpError(
                415,
                f"the body has Content-Encoding {encoding[:40]!r}; expected "
                f"{' or '.join(ENCODINGS)}, or none",
            )
        length = headers.get(b"content-length", b"0")
        if length.isdigit() and int(length) > self.max_bytes:
            raise _too_long(self.max_bytes)


def _too_long(max_bytes: int) -> HttpError:
    return HttpError(413, f"the body is longer than {max_bytes:,} bytes, which is the limit")


def _encoding(headers: dict[bytes, bytes]) -> str:
    """Return how the body is compressed; empty if it is not."""
    encoding = headers.get(b"content-encoding", b"").decode("latin-1").strip().lower()
    return {"identity": "", "x-gzip": "gzip"}.get(encoding, encoding)


def _decompress(raw: bytes, max_bytes: int) -> bytes:
    """Return the decompressed body. Raises: HttpError if it is too long or damaged."""
    # The flag 32 detects gzip or deflate from the first bytes.
    stream = zlib.decompressobj(zlib.MAX_WBITS | 32)
    try:
        body = stream.decompress(raw, max_bytes + 1)
    except zlib.error as error:
        raise HttpError(400, f"the body cannot be decompressed: {error}") from None
    if len(body) > max_bytes:
        raise _too_long(max_bytes)
    if not stream.eof:
        raise HttpError(400, "the compressed body is not complete")
    if stream.unused_data:
        raise HttpError(400, "the compressed body goes on behind its end")
    return body


async def _read_body(receive: Any, max_bytes: int) -> bytes:
    """Return a request's body. Raises: HttpError if it is too long or takes too long."""
    body = bytearray()
    more_body = True
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            while more_body:
                message = await receive()
                body += message.get("body", b"")
                more_body = message.get("more_body", False)
                if len(body) > max_bytes:
                    raise _too_long(max_bytes)
    except TimeoutError:
        raise HttpError(408, f"the body did not arrive within {BODY_TIMEOUT_S:g} s") from None
    return bytes(body)


async def _send_error(path: str, error: HttpError, receive: Any, send: Any) -> None:
    """Send an error, then drain the body for a while, since a sending client does not read."""
    status, headers, body = error_response(path, error)
    headers |= {"content-length": str(len(body)), "connection": "close"}
    pairs = [(name.encode(), value.encode()) for name, value in headers.items()]
    await send({"type": "http.response.start", "status": status, "headers": pairs})
    await send({"type": "http.response.body", "body": body, "more_body": True})
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(DRAIN_S):
            while (await receive()).get("more_body", False):
                pass
    await send({"type": "http.response.body", "body": b""})

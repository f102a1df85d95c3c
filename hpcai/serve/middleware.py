"""What happens to every request before it reaches its route: its key, its size, the time it takes to arrive, and its count."""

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
from hpcai.serve.errors import HttpError

PUBLIC_PATHS = ("/", "/v2/health/live", "/v2/health/ready")
"""Paths that need no key."""

BODY_TIMEOUT_S, DRAIN_S = 30.0, 10.0
"""How long a body may take to arrive; for how long the rest of one that is refused is read, so that its client can hear why."""

ENCODINGS = ("gzip", "deflate")
"""Encodings of bodies besides none."""

ERROR_TYPES = {400: "invalid_request_error", 401: "authentication_error", 404: "invalid_request_error", 429: "rate_limit_error"}


def read_keys(path: str) -> list[bytes]:
    """Return the keys in a file, one a line. Raises: UsageError."""
    try:
        found = [line.strip().encode() for line in Path(path).read_text().splitlines() if line.strip()]
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(f"--key-file {path} cannot be read: {error}") from None
    if not found:
        raise UsageError(f"--key-file {path} has no key; wanted is one a line")
    return found


def error_response(path: str, why: HttpError) -> tuple[int, dict[str, str], bytes]:
    """Return status, headers and body of a refusal, in the shape of the protocol that the path belongs to."""
    body: dict[str, Any] = {"error": str(why)}
    if path.startswith("/v1/"):
        kind = ERROR_TYPES.get(why.status, "server_error" if why.status >= 500 else "invalid_request_error")
        body = {"error": {"message": str(why), "type": kind, "param": why.param, "code": None}}
    more = {"retry-after": str(why.retry_s)} if why.retry_s else {}
    more |= {"www-authenticate": "Bearer"} if why.status == 401 else {}
    more |= {"accept-encoding": ", ".join(ENCODINGS)} if why.status == 415 else {}
    return why.status, {"content-type": "application/json", **more}, json.dumps(body).encode()


class RequestGate:
    """An ASGI application in front of another. count(route, status, seconds) hears of every request."""

    def __init__(self, app: Any, allowed: Sequence[bytes], most_bytes: int, count: Callable[[Any, int, float], None]):
        self.app, self.allowed, self.most_bytes, self.count = app, allowed, most_bytes, count

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        """Answer a request."""
        began, status = time.perf_counter(), 499  # which servers write down for a client that left
        if scope["method"] == "HEAD":  # uvicorn sends the header alone
            scope = scope | {"method": "GET"}

        async def sending(message: dict[str, Any]) -> None:
            nonlocal status
            status = message.get("status", status)
            await send(message)

        try:
            headers = dict(scope["headers"])
            self._check(headers, scope["path"])
            body: bytes | None = await _read_body(receive, self.most_bytes)
            if body and _encoding(headers):
                body = await asyncio.to_thread(_decompress, body, self.most_bytes)
        except HttpError as why:
            await _send_error(scope["path"], why, receive, sending)
        else:

            async def whole() -> dict[str, Any]:
                """The body at once; afterwards what comes, which is the client's leaving."""
                nonlocal body
                if body is None:
                    return await receive()
                told, body = {"type": "http.request", "body": body, "more_body": False}, None
                return told

            await self.app(scope, whole, sending)
        finally:
            self.count(scope.get("route"), status, time.perf_counter() - began)

    def _check(self, headers: dict[bytes, bytes], path: str) -> None:
        scheme, _, given = headers.get(b"authorization", b"").strip().partition(b" ")
        given = given.strip() if scheme.lower() == b"bearer" else b""
        known = [hmac.compare_digest(given, key) for key in self.allowed]  # all, so that time tells nothing
        if self.allowed and path not in PUBLIC_PATHS and not any(known):
            raise HttpError(401, "this server wants a key: Authorization: Bearer KEY")
        if (encoding := _encoding(headers)) not in ("", *ENCODINGS):
            raise HttpError(415, f"the body has Content-Encoding {encoding[:40]!r}; expected {' or '.join(ENCODINGS)}, or none")
        length = headers.get(b"content-length", b"0")
        if length.isdigit() and int(length) > self.most_bytes:
            raise _too_long(self.most_bytes)


def _too_long(most_bytes: int) -> HttpError:
    return HttpError(413, f"the body is longer than {most_bytes:,} bytes, which is the most")


def _encoding(headers: dict[bytes, bytes]) -> str:
    """Return how the body is compressed; empty if it is not."""
    found = headers.get(b"content-encoding", b"").decode("latin-1").strip().lower()
    return {"identity": "", "x-gzip": "gzip"}.get(found, found)


def _decompress(raw: bytes, most_bytes: int) -> bytes:
    """Return a body without its compression. Raises: Refused if it is too long, or not as its encoding wants it."""
    stream = zlib.decompressobj(zlib.MAX_WBITS | 32)  # gzip or deflate, whichever its first bytes say
    try:
        found = stream.decompress(raw, most_bytes + 1)
    except zlib.error as error:
        raise HttpError(400, f"the body cannot be decompressed: {error}") from None
    if len(found) > most_bytes:
        raise _too_long(most_bytes)
    if not stream.eof or stream.unused_data:
        raise HttpError(400, f"the compressed body {'goes on behind its end' if stream.eof else 'is not complete'}")
    return found


async def _read_body(receive: Any, most_bytes: int) -> bytes:
    """Return a request's body. Raises: Refused if it is too long or takes too long."""
    parts, more = bytearray(), True
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            while more:
                message = await receive()
                parts += message.get("body", b"")
                more = message.get("more_body", False)
                if len(parts) > most_bytes:
                    raise _too_long(most_bytes)
    except TimeoutError:
        raise HttpError(408, f"the body did not arrive within {BODY_TIMEOUT_S:g} s") from None
    return bytes(parts)


async def _send_error(path: str, why: HttpError, receive: Any, send: Any) -> None:
    """Send a refusal, and read on for a while without keeping anything, since a client that still sends does not listen."""
    status, headers, body = error_response(path, why)
    headers |= {"content-length": str(len(body)), "connection": "close"}
    pairs = [(name.encode(), value.encode()) for name, value in headers.items()]
    await send({"type": "http.response.start", "status": status, "headers": pairs})
    await send({"type": "http.response.body", "body": body, "more_body": True})
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(DRAIN_S):
            while (await receive()).get("more_body", False):
                pass
    await send({"type": "http.response.body", "body": b""})

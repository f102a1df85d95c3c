"""Errors that become HTTP responses, and the check of a JSON body's size."""

from __future__ import annotations

import numpy as np

MAX_CONTAINERS = 250_000
"""The maximum number of lists and objects in a request's JSON.

An empty one is two characters, but takes a hundred times that in memory.
"""


class HttpError(Exception):
    """A request that is refused.

    Args:
        status: the HTTP status.
        message: for the client.
        param: the name of the invalid field.
        retry_s: for Retry-After.
        code: OpenAI's name for the error.
    """

    def __init__(
        self,
        status: int,
        message: str,
        param: str | None = None,
        retry_s: int = 0,
        code: str | None = None,
    ):
        super().__init__(message)
        self.status = status
        self.param = param
        self.retry_s = retry_s
        self.code = code


def context_exceeded(message: str, param: str) -> HttpError:
    """Return the error for a text that does not fit into the model's context.

    By its code clients know to shorten the text.
    """
    return HttpError(400, message, param, code="context_length_exceeded")


def unavailable(reason: str) -> HttpError:
    """Return the error of a server that cannot answer now."""
    return HttpError(503, reason, retry_s=1)


def check_json_size(raw: bytes) -> None:
    """Raise HttpError if a JSON text has too many lists and objects.

    Brackets in strings do not count.
    """
    if raw.count(b"[") + raw.count(b"{") <= MAX_CONTAINERS:
        return
    # Remove escaped backslashes, then escaped quotes, so that each quote left delimits a string.
    unescaped = raw.replace(rb"\\", b"").replace(rb"\"", b"")
    characters = np.frombuffer(unescaped, np.uint8)
    in_string = np.cumsum(characters == ord('"'), dtype=np.uint8) % 2 == 1  # after an odd quote
    is_opening = (characters == ord("[")) | (characters == ord("{"))
    if np.count_nonzero(is_opening & ~in_string) > MAX_CONTAINERS:
        raise HttpError(
            400,
            f"the body has more than {MAX_CONTAINERS:,} lists and objects; long data is sent as "
            "one flat list",
        )

"""Requests that are refused: the status, one line, and what clients do about it."""

from __future__ import annotations

import numpy as np


class HttpError(Exception):
    """A request that gets no answer. status: of HTTP; param: the name of the field that is wrong; retry_s: when to come again."""

    def __init__(self, status: int, message: str, param: str | None = None, retry_s: int = 0):
        super().__init__(message)
        self.status, self.param, self.retry_s = status, param, retry_s


def unavailable(why: str) -> HttpError:
    """The refusal of a server that cannot answer now."""
    return HttpError(503, why, retry_s=1)


# How many lists a request may have.


MAX_CONTAINERS = 250_000
"""Lists and objects in a request's JSON. Each takes a hundred times the memory of the two characters that an empty one has."""


def check_json_size(raw: bytes) -> None:
    """Raises: Refused for a JSON text with too many lists and objects; brackets within its texts are none."""
    if raw.count(b"[") + raw.count(b"{") <= MAX_CONTAINERS:
        return
    plain = np.frombuffer(raw.replace(rb"\\", b"").replace(rb"\"", b""), np.uint8)
    within = np.cumsum(plain == ord('"'), dtype=np.uint8) % 2 == 1  # after an odd number of quotes
    if np.count_nonzero(((plain == ord("[")) | (plain == ord("{"))) & ~within) > MAX_CONTAINERS:
        raise HttpError(400, f"the body has more than {MAX_CONTAINERS:,} lists and objects; long data is sent as one flat list")

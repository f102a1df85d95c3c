"""Requests that are refused: the status, one line, and what clients do about it."""

from __future__ import annotations


class Refused(Exception):
    """A request that gets no answer. status: of HTTP; param: the name of the field that is wrong; retry_s: when to come again."""

    def __init__(self, status: int, message: str, param: str | None = None, retry_s: int = 0):
        super().__init__(message)
        self.status, self.param, self.retry_s = status, param, retry_s


def unavailable(why: str) -> Refused:
    """The refusal of a server that cannot answer now."""
    return Refused(503, why, retry_s=1)

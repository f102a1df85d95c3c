"""A collective or a message in flight on an array of another library (see ops/foreign.py)."""

from __future__ import annotations

from typing import Any

from hpcai.ops.foreign import Borrowed


class BorrowedRequest:
    """A request on a view, which returns the array to its library once the request has ended."""

    def __init__(self, request: Any, borrowed: Borrowed):
        self._request = request
        self._borrowed = borrowed

    def done(self) -> bool:
        """Return whether the request has ended."""
        is_done: bool = self._request.done()
        if is_done:
            self._borrowed.give_back()
        return is_done

    def wait(self) -> Any:
        """Wait as the request does. Where it returns the view, return the array itself."""
        result = self._request.wait()
        self._borrowed.give_back()
        return self._borrowed.original if result is self._borrowed.view else result

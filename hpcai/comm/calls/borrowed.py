"""A collective or a message in flight on a view or a copy of the caller's array."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from hpcai.common import eager
from hpcai.ops.foreign import Borrowed


@eager.methods()
class BufferedReceive:
    """A receive into a buffer, whose values `deliver` hands to the caller, once."""

    def __init__(self, request: Any, deliver: Callable[[], Any]):
        self._request = request
        self._deliver = functools.cache(deliver)
        self.advance: Callable[[], bool] = request.advance

    def done(self) -> bool:
        """Return whether the values have arrived."""
        is_done: bool = self._request.done()
        if is_done:
            self._deliver()
        return is_done

    def wait(self) -> Any:
        """Wait for the values, and return the result of `deliver`."""
        self._request.wait()
        return self._deliver()


@eager.methods()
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

"""What PyTorch gets for a call: a handle of something that has ended, or of a message under way."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import Work

from hpcai.comm.transport.mpi import tagged
from hpcai.torch.tensors import array, plain, same_layout


class Done(Work):
    """A call that has ended. Its future has the tensors, as DistributedDataParallel wants them."""

    def __init__(self, tensors: Any = ()):
        super().__init__()
        self._tensors = tensors

    def wait(self, timeout: timedelta | None = None) -> bool:
        """True at once."""
        return True

    def is_completed(self) -> bool:
        """True."""
        return True

    def is_success(self) -> bool:
        """True: a call that fails raises its error at once."""
        return True

    def exception(self) -> None:
        """None: a call that fails raises its error at once."""

    def result(self) -> Any:
        """The tensors that the call wrote."""
        return self._tensors

    def get_future(self) -> torch.futures.Future:
        """A completed future of the tensors."""
        future: torch.futures.Future = torch.futures.Future()
        future.set_result(self._tensors)
        return future


NOTHING = Done()
"""The handle of a call that was waited for, of which nobody asks the tensors."""


class UnderWay(Done):
    """A message. `finish` is called once, when the message has ended, and copies what came to where it belongs."""

    def __init__(self, request: Any, tensors: Sequence[torch.Tensor], finish: Callable[[], None]):
        """tensors: the one of the message, and others that are to be kept until it has ended."""
        super().__init__([tensors[0]])
        self._held: Sequence[torch.Tensor] = tensors
        self._request, self._finish, self._ended = request, finish, False

    def is_completed(self) -> bool:
        """Whether the message has ended."""
        if not self._ended and self._request.done():
            self._end()
        return self._ended

    def is_success(self) -> bool:
        """Whether the message has ended."""
        return self.is_completed()

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Return when the message has ended. Raises: StallError after the time limit of the group."""
        if not self._ended:
            self._request.wait()
            self._end()
        return True

    def get_future(self) -> torch.futures.Future:
        """A completed future; waits for the message."""
        self.wait()
        return super().get_future()

    def source_rank(self) -> int:
        """The rank in the group from which the message came."""
        self.wait()
        return self._request.source

    _source_rank = source_rank

    def _end(self) -> None:
        self._ended = True
        self._finish()
        self._held = ()


# Messages of PyTorch's tensors between two ranks.


TO_ALL = tagged.TO_ALL


class Mail:
    """The messages of a group that are under way, with their tensors: programs may drop the handles."""

    def __init__(self, transport: Any, enter: Callable[[], Any]):
        """enter: is called before each message, so that this thread may begin it."""
        self.transport, self._enter = transport, enter
        self._messages: list[UnderWay] = []

    def send(self, x: torch.Tensor, to: int, tag: int) -> Work:
        """Start to send a tensor."""
        there = plain(x)
        self._begin()
        return self._kept(UnderWay(tagged.send(self.transport, array(there), to, tag), [there], lambda: None))

    def receive(self, x: torch.Tensor, source: int | None, tag: int) -> Work:
        """Start to receive a tensor, from any rank if `source` is None."""
        there = x if same_layout(x) else plain(x)
        finish = (lambda: None) if there is x else lambda: x.detach().copy_(there)
        self._begin()
        return self._kept(UnderWay(tagged.receive(self.transport, array(there), source, tag), [x, there], finish))

    def _begin(self) -> None:
        self._enter()
        self._messages = [one for one in self._messages if not one.is_completed()]

    def _kept(self, message: UnderWay) -> Work:
        self._messages.append(message)
        return message

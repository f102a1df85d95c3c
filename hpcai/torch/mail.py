"""Messages of PyTorch's tensors between two ranks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.distributed import Work

from hpcai.comm.transport.mpi import tagged
from hpcai.torch.tensors import array, plain, same_layout
from hpcai.torch.work import UnderWay

TO_ALL = tagged.TO_ALL


class Mail:
    """The messages of a group that are under way, with their tensors: programs may drop the handles."""

    def __init__(self, wire: Any, enter: Callable[[], Any]):
        """enter: is called before each message, so that this thread may begin it."""
        self.wire, self._enter = wire, enter
        self._messages: list[UnderWay] = []

    def send(self, x: torch.Tensor, to: int, tag: int) -> Work:
        """Start to send a tensor."""
        there = plain(x)
        self._begin()
        return self._kept(UnderWay(tagged.send(self.wire, array(there), to, tag), [there], lambda: None))

    def receive(self, x: torch.Tensor, source: int | None, tag: int) -> Work:
        """Start to receive a tensor, from any rank if `source` is None."""
        there = x if same_layout(x) else plain(x)
        finish = (lambda: None) if there is x else lambda: x.detach().copy_(there)
        self._begin()
        return self._kept(UnderWay(tagged.receive(self.wire, array(there), source, tag), [x, there], finish))

    def _begin(self) -> None:
        self._enter()
        self._messages = [one for one in self._messages if not one.is_completed()]

    def _kept(self, message: UnderWay) -> Work:
        self._messages.append(message)
        return message

"""The worker of the asynchronous parameter server (see asynchronous.py), and its requests."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from hpcai.comm import Communicator, Pending, message
from hpcai.common.xp import Array
from hpcai.strategies.parameter_server.ledger import NO_PART, BatchPart, PartMetrics
from hpcai.strategies.parameter_server.pushes import HEADERS, cast_into, start_receive, wait_all
from hpcai.strategies.parameter_server.synchronous import ParameterServerState

PULL, PUSH, SKIP, END, COPY, COPIED, LAST = range(7)
"""Kinds of requests. The last three go from one server to another: see replicas.py."""


class ServerRequest(NamedTuple):
    """A request to a server: a kind and its arguments.

    All fields are floats, since a request is sent as one f64 array.

    step, part: the part of a batch.
    rate: the learning rate.
    factor: the factor of the gradient.
    loss_sum, grad_norm: the metrics of the part.
    worker: the owner of the gradient.
    update: the number of the server's update.
    features: how many feature indices follow (see sparse_rows.py).
    """

    kind: float
    step: float = NO_PART.step
    part: float = NO_PART.part
    rate: float = 0.0
    factor: float = 1.0
    loss_sum: float = 0.0
    grad_norm: float = 0.0
    worker: float = 0.0
    update: float = 0.0
    features: float = 0.0

    @property
    def task(self) -> BatchPart:
        """The part of a batch."""
        return BatchPart(int(self.step), int(self.part))


def request_buffer() -> Array:
    """Return an array that holds one request."""
    return np.zeros(len(ServerRequest._fields))


def send_request(comm: Communicator, server: int, request: ServerRequest, buffer: Array) -> Pending:
    """Start to send a request from `buffer`, which no other send may be using."""
    buffer[:] = request
    return message.send_bare(comm, buffer, server, HEADERS)


class ParameterWorker:
    """A worker, which pulls parameters from the servers and pushes gradients.

    task: the current part.
    metrics: the loss and gradient norm of that part.
    """

    def __init__(self, served: ParameterServerState):
        self.served = served
        self.cluster = served.cluster
        self.task = NO_PART
        self.metrics = PartMetrics(0.0, 0.0)
        self.params = served.buffers.params
        self._shared = self.cluster.comm.parts(self.params)
        is_rounded = self._shared is None and served.sent_as != self.params.dtype
        self._received = np.empty(self.params.size, served.sent_as) if is_rounded else self.params
        self._header = request_buffer()
        self._answer = np.zeros(len(BatchPart._fields))
        self._filled = 0  # the number of buckets sent for the current part

    def pull(self) -> bool:
        """Take the next part and the parameters for it; return whether there was one."""
        first_server, *other_servers = self.cluster.servers
        self._send([first_server], ServerRequest(PULL))
        self.task = self._receive_parameters(first_server)
        self._filled = 0
        if self.task != NO_PART:
            self._send(other_servers, ServerRequest(PULL, *self.task))
            for server in other_servers:
                self._receive_parameters(server)
        return self.task != NO_PART

    def fill(self, i: int) -> None:
        """Send bucket i of the gradient."""
        self.served.pushes.send(i)
        self._filled = i + 1

    def push(self, lr: float, factor: float) -> None:
        """Have the servers apply the gradient, times `factor`, with this learning rate.

        The gradient must not change before the next `pull`.
        """
        self._send(self.cluster.servers, ServerRequest(PUSH, *self.task, lr, factor, *self.metrics))

    def skip(self) -> None:
        """Give the part up. The servers then hand out no more parts."""
        # the servers wait for these buckets
        for i in range(self._filled, len(self.cluster.pieces[0])):
            self.served.pushes.send(i)
        self._send(self.cluster.servers, ServerRequest(SKIP, *self.task))

    def end(self) -> None:
        """Tell the servers that this worker has finished."""
        self._send(self.cluster.servers, ServerRequest(END))

    def _send(self, servers: Sequence[int], request: ServerRequest) -> None:
        for server in servers:
            send_request(self.cluster.comm, server, request, self._header).wait()

    def _receive_parameters(self, server: int) -> BatchPart:
        """Wait for a server's answer, copy its slices of the parameters, and return the part."""
        task = self._receive_part(server)
        if task == NO_PART:
            return task
        receives = list[tuple[slice, list[Pending]]]()
        for span in self.cluster.slices_of(server):
            if self._shared is not None:
                self.params[span] = self._shared[server][span]
            else:
                requests = start_receive(self.cluster.comm, self._received[span], server)
                receives.append((span, requests))
        for span, requests in receives:
            wait_all(requests)
            if self._received is not self.params:
                cast_into(self.params[span], self._received[span])
        return task

    def _receive_part(self, server: int) -> BatchPart:
        """Wait for a server's answer, and return the part that it names."""
        message.receive_bare(self.cluster.comm, self._answer, server, HEADERS).wait()
        return BatchPart(*map(int, self._answer))

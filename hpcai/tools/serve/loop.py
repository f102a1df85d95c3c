"""The serving loop of all ranks.

Each round receives rank 0's commands, applies them, computes one step, and returns the outputs to
rank 0.
"""

from __future__ import annotations

import itertools
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from hpcai.comm import Communicator, votes
from hpcai.common import log
from hpcai.common.text import one_line
from hpcai.errors import HpcaiError, UsageError
from hpcai.parallel.mesh import Mesh
from hpcai.tools.serve import broadcast
from hpcai.tools.serve.broadcast import Commands
from hpcai.tools.serve.mailbox import HEARTBEAT_S, EngineOutput, Mailbox

LOADING_S = 300.0
"""The extra time that ranks get for a round in which they load a newer checkpoint."""


class ServingEngine(Protocol):
    """Computes outputs for requests on the ranks of one replica, which all make the same calls."""

    @property
    def busy(self) -> bool:
        """Whether a request is waiting or running."""

    @property
    def used(self) -> int:
        """Pages of the cache in use."""

    @property
    def free(self) -> int:
        """Pages of the cache that are free."""

    def submit(self, id: int, request: Any, /) -> None:
        """Add a request. Raises: UsageError."""

    def cancel(self, id: int, /) -> None:
        """Drop a request and free its memory; unknown ids are ignored."""

    def step(self) -> Sequence[EngineOutput]:
        """Compute one batch, and return the new outputs."""


class ServedModel(NamedTuple):
    """A loaded checkpoint.

    Attributes:
        engine: computes its outputs.
        about: the LanguageModel or RowModel for the routes.
        signature: the form of its requests; a newer checkpoint must have the same.
    """

    engine: ServingEngine
    about: Any
    signature: Any


class NullMailbox:
    """Replaces the Mailbox on all ranks but rank 0, which alone has clients."""

    closing = False
    pages = (0, 0)
    model = None
    rejected_path = ""

    def take(self, wait_s: float) -> Commands:
        """Return no commands: they come from rank 0."""
        return broadcast.NO_COMMANDS

    def close(self) -> None:
        """Do nothing."""

    def beat(self, more_s: float = 0.0) -> None:
        """Do nothing."""

    def deliver(self, outputs: Sequence[EngineOutput]) -> None:
        """Do nothing."""


class Rejection(NamedTuple):
    """The only output of a request that the engine has refused."""

    id: int
    message: str
    ended: str = "refused"


def run(
    mesh: Mesh,
    first: ServedModel,
    load: Callable[[str], ServedModel],
    mailbox: Mailbox | NullMailbox,
    signal_count: Callable[[], int],
    grace_s: float,
) -> None:
    """Serve until a rank gets a signal. Collective.

    After the signal, open requests may finish until `grace_s` is over or a second signal comes.

    Args:
        mesh: of all ranks; each replica answers its own requests.
        first: the model to begin with.
        load: returns the newer version at a path.
        mailbox: rank 0's connection with the clients.
        signal_count: returns the number of signals that this rank has received.
        grace_s: in seconds.
    """
    comm = mesh.world
    versions = [first]  # the newest first; older ones stay until their requests have ended
    open_ids = set[int]()
    deadline = float("inf")
    while True:
        idle = not open_ids
        commands = _next_commands(mailbox, idle, expired=time.monotonic() > deadline)
        if idle:
            broadcast.wake_ranks(comm)
        commands, signals = broadcast.broadcast_commands(comm, commands, signal_count())
        if commands.end:
            return
        if signals:
            mailbox.close()
            remaining_s = grace_s if signals == 1 else 0.0
            deadline = min(deadline, time.monotonic() + remaining_s)
        mailbox.beat(LOADING_S if commands.load else 0.0)

        if commands.load:
            versions = _load_newer(comm, versions, load, commands.load, mailbox)
        rejections = _apply_commands(commands, versions, mesh.dp.rank)
        open_ids.update(id for id, _, _ in commands.submit)
        open_ids.difference_update(commands.cancel)

        if open_ids:
            outputs = _step(mesh, versions, rejections)
            open_ids -= {output.id for output in outputs if output.ended}
            mailbox.deliver(outputs)
        newest_engine = versions[0].engine
        mailbox.pages = (newest_engine.used, newest_engine.free)
        versions[1:] = [version for version in versions[1:] if version.engine.busy]


def _next_commands(mailbox: Mailbox | NullMailbox, idle: bool, expired: bool) -> Commands:
    """Return the next commands.

    Once the mailbox is closed, that is `end` if no request is left or time has expired.
    """
    commands = mailbox.take(HEARTBEAT_S if idle and not mailbox.closing else 0.0)
    is_drained = mailbox.closing and idle and not commands.submit
    if expired or is_drained:
        return Commands(end=True)
    return commands


def _apply_commands(
    commands: Commands, versions: Sequence[ServedModel], replica: int
) -> list[Rejection]:
    """Submit and cancel this replica's requests, and return the rejections.

    The newest version gets new requests.
    """
    rejections = list[Rejection]()
    for id, target_replica, request in commands.submit:
        if target_replica == replica:
            try:
                versions[0].engine.submit(id, request)
            except UsageError as error:
                rejections.append(Rejection(id, one_line(error)))
    for id in commands.cancel:
        for version in versions:
            version.engine.cancel(id)
    return rejections


def _step(
    mesh: Mesh, versions: Sequence[ServedModel], rejections: Sequence[Rejection]
) -> list[EngineOutput]:
    """Compute a step on each replica, and return the outputs of all replicas."""
    outputs: list[EngineOutput] = [*rejections]
    for version in versions:
        if version.engine.busy:
            outputs += version.engine.step()
    if mesh.dp.size == 1:
        return outputs
    return list(itertools.chain(*mesh.dp.allgather_object(outputs)))


def _load_newer(
    comm: Communicator,
    versions: list[ServedModel],
    load: Callable[[str], ServedModel],
    path: str,
    mailbox: Mailbox | NullMailbox,
) -> list[ServedModel]:
    """Load a checkpoint, and return the versions with it in front. Collective.

    If any rank cannot load it, the versions stay as they are.
    """
    problem = ""
    try:
        loaded = load(path)
        if loaded.signature != versions[0].signature:
            problem = "it has another model; start the server again for that"
    except (HpcaiError, OSError) as error:
        problem = one_line(error)
    problem = votes.first(comm, problem) or ""
    mailbox.rejected_path = path if problem else ""
    mailbox.beat()
    if problem:
        if comm.rank == 0:
            log.notice(f"{path} is not taken: {problem}", "hpcai.serve")
        return versions
    mailbox.model = loaded.about
    if comm.rank == 0:
        print(f"hpcai.serve: answers from {path} now", file=sys.stderr, flush=True)
    return [loaded, *versions]

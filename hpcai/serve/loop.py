"""The loop of all ranks: hear what rank 0 has to say, do it, compute one step, and tell rank 0 what came out."""

from __future__ import annotations

import itertools
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from hpcai.comm.communicator import Communicator
from hpcai.core.text import one_line
from hpcai.errors import HpcaiError, UsageError
from hpcai.parallel.mesh import Mesh
from hpcai.serve import broadcast
from hpcai.serve.broadcast import Commands
from hpcai.serve.mailbox import HEARTBEAT_S, EngineOutput, Mailbox

LOADING_S = 300.0
"""How much longer than in other rounds ranks may take when they load a newer checkpoint."""


class ServingEngine(Protocol):
    """Computes answers to requests on the ranks of one replica, which all make the same calls."""

    @property
    def busy(self) -> bool:
        """Whether there is a request to work on."""

    @property
    def used(self) -> int:
        """Pages of the cache in use."""

    @property
    def free(self) -> int:
        """Pages of the cache that are free."""

    def submit(self, id: int, asked: Any, /) -> None:
        """Take a request. Raises: UsageError."""

    def cancel(self, id: int, /) -> None:
        """Forget a request and free its memory; unknown numbers are ignored."""

    def step(self) -> Sequence[EngineOutput]:
        """Work on the requests for a moment, and return what is new."""


class ServedModel(NamedTuple):
    """A checkpoint that is answered from. about: the model as HTTP sees it. form: that of its requests."""

    engine: ServingEngine
    about: Any
    form: Any


class NullMailbox:
    """What the other ranks have in place of the desk, since only rank 0 has clients."""

    closing, pages, about, refused = False, (0, 0), None, ""

    def take(self, wait_s: float) -> Commands:
        """Return nothing: rank 0 tells what to do."""
        return broadcast.NO_COMMANDS

    def close(self) -> None:
        """Nothing to close."""

    def beat(self, more_s: float = 0.0) -> None:
        """Nobody asks."""

    def tell(self, answers: Sequence[EngineOutput]) -> None:
        """Nobody waits."""


class Rejection(NamedTuple):
    """The end of a request that the engine does not take."""

    id: int
    message: str
    ended: str = "refused"


def run(
    mesh: Mesh,
    first: ServedModel,
    load: Callable[[str], ServedModel],
    desk: Mailbox | NullMailbox,
    left: Callable[[], int],
    grace_s: float,
) -> None:
    """Answer until a rank was asked to leave, and all requests have ended, `grace_s` is over or it was asked again. Collective.

    mesh: of all ranks; each of its replicas answers requests of its own. load(path): returns a newer version. left(): how often
    this rank was asked to leave.
    """
    comm, versions, open_, end = mesh.world, [first], set[int](), float("inf")
    while True:
        told = _next_commands(desk, not open_, time.monotonic() > end)
        if not open_:
            broadcast.wake_ranks(comm)
        told, leaving = broadcast.broadcast_commands(comm, told, left())
        if told.end:
            return
        if leaving:
            desk.close()
            end = min(end, time.monotonic() + (grace_s if leaving == 1 else 0.0))
        desk.beat(LOADING_S if told.load else 0.0)
        if told.load:
            versions = _load_newer(comm, versions, load, told.load, desk)
        refused = _apply_commands(told, versions, mesh.dp.rank)
        open_ = (open_ | {number for number, _, _ in told.submit}) - set(told.cancel)
        if open_:
            answers = _step(mesh, versions, refused)
            open_ -= {one.id for one in answers if one.ended}
            desk.tell(answers)
        desk.pages = versions[0].engine.used, versions[0].engine.free
        versions = [versions[0], *(one for one in versions[1:] if one.engine.busy)]


def _next_commands(desk: Mailbox | NullMailbox, idle: bool, over: bool) -> Commands:
    """Return what is to be done next. Once the desk is closed that is to end, when there is nothing to do or the time is over."""
    told = desk.take(HEARTBEAT_S if idle and not desk.closing else 0.0)
    return Commands(end=True) if over or (desk.closing and idle and not told.submit) else told


def _apply_commands(told: Commands, versions: Sequence[ServedModel], replica: int) -> list[Rejection]:
    """Submit and cancel what concerns this replica; the newest version takes new requests. Returns those it does not take."""
    refused = list[Rejection]()
    for number, to, asked in told.submit:
        if to == replica:
            try:
                versions[0].engine.submit(number, asked)
            except UsageError as error:
                refused.append(Rejection(number, one_line(error)))
    for number in told.cancel:
        for version in versions:
            version.engine.cancel(number)
    return refused


def _step(mesh: Mesh, versions: Sequence[ServedModel], refused: Sequence[Rejection]) -> list[EngineOutput]:
    """Compute a step on each replica, and return the answers of all replicas."""
    own: list[EngineOutput] = [*refused, *(answer for one in versions if one.engine.busy for answer in one.engine.step())]
    return own if mesh.dp.size == 1 else list(itertools.chain(*mesh.dp.allgather_object(own)))


def _load_newer(
    comm: Communicator, versions: list[ServedModel], load: Callable[[str], ServedModel], path: str, desk: Mailbox | NullMailbox
) -> list[ServedModel]:
    """Return the versions with this newer one in front; as they are if a rank could not load it. Collective."""
    problem = ""
    try:
        loaded = load(path)
        if loaded.form != versions[0].form:
            problem = "it has another model; start the server again for that"
    except (HpcaiError, OSError) as error:
        problem = one_line(error)
    problem = next(filter(None, comm.allgather_object(problem)), "")
    desk.refused = path if problem else ""
    desk.beat()
    if not problem:
        versions, desk.about = [loaded, *versions], loaded.about
    if comm.rank == 0:
        text = f"{path} is not taken: {problem}" if problem else f"answers from {path} now"
        print(f"hpcai.serve: {text}", file=sys.stderr, flush=True)
    return versions

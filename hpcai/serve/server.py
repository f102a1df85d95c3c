"""The server: HTTP on rank 0, and the loop of all ranks behind it."""

from __future__ import annotations

import contextlib
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from hpcai.comm.communicator import Communicator
from hpcai.comm.handlers import handling
from hpcai.core.text import counted, one_line
from hpcai.errors import HpcaiError, RankFailed, RanksLost, StallError
from hpcai.parallel import mesh as meshes
from hpcai.parallel.mesh import Mesh
from hpcai.serve import listener, loop, middleware, web
from hpcai.serve.loop import NullMailbox, ServedModel
from hpcai.serve.mailbox import Mailbox
from hpcai.serve.settings import Settings

POLL_S = 2.0
"""How often a run's folder is looked at for a newer checkpoint."""

RETRY_S = 10.0
"""After how long a checkpoint that was not taken is tried for the second time."""

SWITCH_INTERVAL_S = 0.0002
"""How long one of rank 0's threads keeps the other from running Python. By default these are 5 ms, in which tokens would wait."""

SIGNAL_DEBOUNCE_S = 1.0
"""A signal so long after another one is a second order to end."""

FAILURE_FLUSH_S = 0.3
"""How long clients have to hear of a failure before the job ends."""


def serve(
    comm: Communicator,
    settings: Settings,
    newest: Callable[[], str],
    load: Callable[[str, Mesh], ServedModel],
    look_s: float = POLL_S,
) -> None:
    """Answer requests until a signal ends the server. Collective.

    newest(): the path of the checkpoint to answer from, asked for every `look_s` seconds. load(path, mesh): returns it as the
    ranks of one replica have it; collective over them. Raises: HpcaiError.
    """
    mesh = meshes.mesh(comm, meshes.sizes(settings.mesh, comm.size))
    replica = meshes.replica_mesh(mesh)
    opened = list[tuple[Mailbox, listener.Listener]]()
    comm.on_root(lambda: opened.append(_open_http(settings, mesh.dp.size)))
    path = comm.on_root(newest)
    first = load(path, replica)

    def more(path: str) -> ServedModel:
        return load(path, replica)

    with _count_signals() as left:
        if not opened:
            with _restart_on_lost_rank():
                loop.run(mesh, first, more, NullMailbox(), left, settings.grace_s)
            return
        desk, http = opened[0]
        desk.about = first.about
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        desk.beat()  # all ranks have just loaded the checkpoint together
        http.start()
        _log(f"{first.about.name} ({path}) on {http.url}, {counted(comm.size, 'rank')}")
        threading.Thread(target=_watch_checkpoints, args=(desk, newest, path, look_s), daemon=True, name="hpcai newer").start()
        try:
            with _restart_on_lost_rank():
                loop.run(mesh, first, more, desk, left, settings.grace_s)
        except BaseException as error:
            desk.fail(f"the server failed: {one_line(error)}")
            time.sleep(FAILURE_FLUSH_S)
            raise
        desk.fail("the server has ended")
        http.close()
        _log("ended, as it was asked to")


def _open_http(settings: Settings, replicas: int) -> tuple[Mailbox, listener.Listener]:
    """Take the port and check keys and certificates, which takes no time, before the checkpoint is read."""
    desk = Mailbox(settings.most_requests, settings.stall_s, settings.answer_s, replicas)
    keys = middleware.read_keys(settings.key_file) if settings.key_file else []
    tls = {name: value or None for name, value in settings._asdict().items() if name.startswith("ssl_")}
    app = web.app(desk, keys, settings.most_mib << 20, settings.most_answer_mib << 20)
    return desk, listener.Listener(app, settings.host, settings.port, tls, desk.abandon)


def _watch_checkpoints(desk: Mailbox, newest: Callable[[], str], path: str, look_s: float) -> None:
    """Offer each newer checkpoint to the ranks. One that they did not take is offered again, after twice as long each time: other
    nodes may not see its files yet, or a file server be away.
    """
    due = pause_s = 0.0
    while True:
        time.sleep(look_s)
        with contextlib.suppress(HpcaiError, OSError):  # as while a run tidies up its folder
            found, now = newest(), time.monotonic()
            if found == path and (desk.refused != path or now < due):
                continue
            pause_s = 2 * pause_s if found == path else RETRY_S
            path, due = found, now + pause_s
            desk.offer(path)


@contextlib.contextmanager
def _restart_on_lost_rank() -> Iterator[None]:
    """Have the job end with the exit code that asks for a restart if a rank is lost within this context."""
    try:
        yield
    except (RankFailed, StallError) as error:
        error.exit_code = RanksLost.exit_code
        raise


@contextlib.contextmanager
def _count_signals() -> Iterator[Callable[[], int]]:
    """Within this context TERM, USR1 and Ctrl-C are counted; yields a function that returns how often one came. Those within
    SIGNAL_DEBOUNCE_S are one: a terminal sends Ctrl-C to all processes, and the launcher hands it on as well.
    """
    count, last = 0, float("-inf")

    def note(number: int, frame: Any) -> None:
        nonlocal count, last
        count += time.monotonic() - last > SIGNAL_DEBOUNCE_S
        last = time.monotonic()

    with handling(dict.fromkeys((signal.SIGTERM, signal.SIGUSR1, signal.SIGINT), note)):
        yield lambda: count


def _log(text: str) -> None:
    print(f"hpcai.serve: {text}", file=sys.stderr, flush=True)

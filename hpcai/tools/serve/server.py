"""The server: HTTP on rank 0, and the serving loop on all ranks."""

from __future__ import annotations

import contextlib
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from hpcai.comm import READING, Communicator, WorkGroup
from hpcai.comm.launch import identity
from hpcai.common.handlers import handling
from hpcai.common.text import counted, one_line
from hpcai.errors import HpcaiError, RankFailed, RanksLost, StallError, UsageError
from hpcai.parallel import mesh as meshes
from hpcai.parallel.mesh import Mesh
from hpcai.tools.serve import access, listener, local_clients, loop, middleware, web
from hpcai.tools.serve.loop import NullMailbox, ServedModel
from hpcai.tools.serve.mailbox import Mailbox
from hpcai.tools.serve.settings import Settings

POLL_S = 2.0
"""The interval at which a run's folder is checked for a newer checkpoint."""

RETRY_S = 10.0
"""The delay before the first retry of a checkpoint that could not be loaded."""

SWITCH_INTERVAL_S = 0.0002
"""How long one of rank 0's threads may hold the GIL.

With Python's default of 5 ms, tokens would wait.
"""

SIGNAL_DEBOUNCE_S = 1.0
"""A signal counts as a second one if it comes this long after the last."""

FAILURE_FLUSH_S = 0.3
"""How long clients have to receive a failure before the job ends."""


def serve(
    comm: Communicator,
    settings: Settings,
    newest: Callable[[], str],
    load: Callable[[str, Mesh], ServedModel],
    poll_s: float = POLL_S,
) -> None:
    """Answer requests until a signal ends the server. Collective.

    Args:
        comm: all ranks of the server.
        settings: the command's options.
        newest: returns the path of the checkpoint to serve.
        load: load(path, mesh) loads a checkpoint on the ranks of one replica; collective over them.
        poll_s: the interval at which `newest` is called.
    Raises: HpcaiError.
    """
    mesh = meshes.mesh(comm, meshes.sizes(settings.mesh, comm.size))
    replica_mesh = meshes.replica_mesh(mesh)
    with contextlib.ExitStack() as at_end:
        # Only rank 0 fills this list; a return value would be sent to the other ranks.
        http_on_root = list[tuple[Mailbox, listener.Listener]]()
        comm.on_root(lambda: http_on_root.append(_open_http(settings, mesh.dp.size, at_end)))
        path = WorkGroup(comm).on_root(newest, READING)
        initial_model = load(path, replica_mesh)
        signal_count = at_end.enter_context(_count_signals())

        def run_loop(mailbox: Mailbox | NullMailbox) -> None:
            """Serve. If a rank is lost, end the job with the exit code that requests a restart."""
            try:
                loop.run(
                    mesh,
                    initial_model,
                    lambda newer: load(newer, replica_mesh),
                    mailbox,
                    signal_count,
                    settings.grace_s,
                )
            except (RankFailed, StallError) as error:
                error.exit_code = RanksLost.exit_code
                raise

        if comm.rank != 0:
            run_loop(NullMailbox())
            return
        mailbox, http = http_on_root[0]
        mailbox.model = initial_model.about
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        mailbox.beat()  # all ranks have just loaded the checkpoint together
        http.start()
        _log(f"{initial_model.about.name} ({path}) on {http.url}, {counted(comm.size, 'rank')}")
        watcher = threading.Thread(
            target=_watch_checkpoints,
            args=(mailbox, newest, path, poll_s),
            daemon=True,
            name="hpcai newer",
        )
        watcher.start()
        try:
            run_loop(mailbox)
        except BaseException as error:
            mailbox.fail(f"the server failed: {one_line(error)}")
            time.sleep(FAILURE_FLUSH_S)
            raise
        mailbox.fail("the server has ended")
        http.close()
        _log("ended, as it was asked to")


def _open_http(
    settings: Settings, replicas: int, at_end: contextlib.ExitStack
) -> tuple[Mailbox, listener.Listener]:
    """Return the mailbox and the HTTP server, which is bound but not started yet.

    This checks keys, policy and certificates. It is quick, so it comes before the checkpoint is
    read. `at_end` takes the cleanup that flushes the audit log.
    """
    is_local = local_clients.is_loopback(settings.host)
    if identity.encrypts() and not settings.ssl_certfile and not is_local:
        raise identity.refusal(
            f"HTTP on --host {settings.host}", "give --ssl-certfile, or listen on 127.0.0.1"
        )
    mailbox = Mailbox(settings.max_requests, settings.stall_s, settings.answer_s, replicas)
    keys = middleware.read_keys(settings.key_file) if settings.key_file else []
    tls = {name: value or None for name, value in vars(settings).items() if name.startswith("ssl_")}
    clients = access.of_settings(settings)
    if clients is not None:
        at_end.callback(clients.close)
        mailbox.access_problem = clients.problem
    app = web.app(
        mailbox,
        keys,
        settings.max_body_mib << 20,
        settings.max_response_mib << 20,
        clients.check if clients else None,
    )
    app.is_private = not keys and not (clients and clients.has_policy)
    if app.is_private and not is_local:
        raise UsageError(
            f"--host {settings.host}: expected --key-file or a policy, got neither, so everyone "
            "could use the model; run `(umask 077; openssl rand -hex 32 > keys)`, and add "
            "--key-file keys"
        )
    return mailbox, listener.Listener(app, settings.host, settings.port, tls, mailbox.abandon)


def _watch_checkpoints(
    mailbox: Mailbox, newest: Callable[[], str], path: str, poll_s: float
) -> None:
    """Offer each newer checkpoint to the ranks.

    A rejected checkpoint is offered again, after twice the delay each time: other nodes may not see
    its files yet, or a file server may be down.
    """
    retry_at = 0.0
    delay_s = 0.0
    while True:
        time.sleep(poll_s)
        # `newest` can fail, for example while a run removes old checkpoints.
        with contextlib.suppress(HpcaiError, OSError):
            latest = newest()
            now = time.monotonic()
            if latest != path:
                delay_s = RETRY_S
            elif mailbox.rejected_path == path and now >= retry_at:
                delay_s *= 2
            else:
                continue
            path = latest
            retry_at = now + delay_s
            mailbox.offer(path)


@contextlib.contextmanager
def _count_signals() -> Iterator[Callable[[], int]]:
    """Count TERM, USR1 and Ctrl-C within this context, and yield a function that returns the count.

    Signals within SIGNAL_DEBOUNCE_S count once: a terminal sends Ctrl-C to all processes, and the
    launcher forwards it too.
    """
    count = 0
    last_signal_s = float("-inf")

    def on_signal(number: int, frame: Any) -> None:
        nonlocal count, last_signal_s
        if time.monotonic() - last_signal_s > SIGNAL_DEBOUNCE_S:
            count += 1
        last_signal_s = time.monotonic()

    with handling(dict.fromkeys((signal.SIGTERM, signal.SIGUSR1, signal.SIGINT), on_signal)):
        yield lambda: count


def _log(text: str) -> None:
    print(f"hpcai.serve: {text}", file=sys.stderr, flush=True)

"""Servers that tests start, and a client without opinions."""

import contextlib
import http.client
import json
import os
import re
import signal
import time
from typing import NamedTuple
from urllib.parse import urlsplit

from tests.support.command import (
    HAS_ULFM,
    children,
    command_line,
    descendants,
    end,
    start,
    wait_for,
)

STANDIN = ("-m", "tests.tools.serve.standin")
LISTENS = re.compile(r" on (https?://\S+),")


class Server(NamedTuple):
    """A launcher's process, and where its rank 0 listens."""

    process: object
    url: str
    log: object

    def ask(self, method, path, body=None, headers=(), **fields):
        """Status, headers and body of an answer; fields make a body of JSON."""
        with self.connection() as connection:
            raw = json.dumps(fields).encode() if fields else body
            connection.request(method, path, raw, dict(headers))
            answer = connection.getresponse()
            return answer.status, answer.headers, answer.read()

    @contextlib.contextmanager
    def connection(self, timeout=60):
        """A connection of http.client."""
        with contextlib.closing(
            http.client.HTTPConnection(urlsplit(self.url).netloc, timeout=timeout)
        ) as connection:
            yield connection

    def complete(self, prompt="hello", **more):
        """Status and JSON of a completion."""
        status, _, body = self.ask(
            "POST", "/v1/completions", **{"model": "standin", "prompt": prompt, "seed": 1} | more
        )
        return status, json.loads(body)

    def metric(self, name):
        """The value of a metric without labels."""
        text = self.ask("GET", "/metrics")[2].decode()
        return float(re.search(rf"^{name} (\S+)$", text, re.MULTILINE)[1])

    def is_ready(self):
        """Whether it says so."""
        return self.ask("GET", "/v2/health/ready")[0] == 200

    def ranks(self):
        """The processes of the ranks, in the order of their numbers."""
        return sorted(children(self.process, b"serve"))


@contextlib.contextmanager
def serving(folder, ranks, *options, checkpoint=None, launcher=(), program=STANDIN, **more):
    """A server on a port of its own, which ends with the context."""
    log = folder / "log"
    if checkpoint is None:
        checkpoint = folder / "text"
        checkpoint.write_text("1")
    process = start(
        ranks,
        checkpoint,
        "--port",
        0,
        *options,
        program=program,
        launcher=launcher,
        errors=log,
        **more,
    )
    try:
        wait_for(lambda: process.poll() is not None or LISTENS.search(log.read_text()))
        listening = LISTENS.search(log.read_text())
        assert listening, log.read_text()
        yield Server(process, listening[1], log)
    finally:
        end(process)


def ended(server, limit_s=60):
    """The exit code of a server that was asked to end, and what it said."""
    server.process.wait(limit_s)
    return server.process.returncode, server.log.read_text()


def ask_to_end(server):
    """As a person or Kubernetes does.

    Open MPI's launcher takes TERM as an order to kill; Intel's mpirun is a script, which the
    launcher would outlive.
    """
    below = [
        pid for pid in descendants(server.process.pid) if b"mpiexec.hydra" in command_line(pid)
    ]
    os.kill([*below, server.process.pid][0], signal.SIGUSR1 if HAS_ULFM else signal.SIGTERM)
    return time.monotonic()

"""The sinks that receive a run's events on rank 0: the program's own, and the built-in ones.

A *sink* is an object with `open`, `event` and `close`. The *journal* is the sink that writes
events.jsonl. Prometheus and TensorBoard need optional packages, so they are imported only on use.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from hpcai.comm import Communicator
from hpcai.common import files
from hpcai.common.arguments import require_file
from hpcai.common.text import short_repr
from hpcai.errors import UsageError
from hpcai.monitor import Sink
from hpcai.monitor.event import Wait
from hpcai.monitor.journal import Journal

LOOPBACK = "127.0.0.1"
"""The default host, so that metrics reach the network only if the user names another."""

MAX_PORT = 65535


class Monitoring(NamedTuple):
    """Where a run's events go, besides events.jsonl.

    Attributes:
        metrics_file: None: metrics.jsonl in the run's folder.
        textfile, port: for Prometheus.
        tensorboard: whether to write TensorBoard's event files.
        sinks: the program's own sinks.
        quiet: whether there is no progress line.
    """

    metrics_file: str | Path | None = None
    textfile: str | Path | None = None
    port: int | str | None = None
    tensorboard: bool = False
    sinks: Sequence[Sink] = ()
    quiet: bool = False

    def metrics_path(self, folder: Path | None) -> Path | None:
        """Return the path of the metrics file of a run in this folder."""
        # A file that the user names is written even by a run without a local folder.
        if self.metrics_file is not None:
            return Path(self.metrics_file)
        return None if folder is None else folder / "metrics.jsonl"

    def require_packages(self) -> None:
        """Raise UsageError if a package that a sink needs is not installed.

        `find_spec` tells that without the time of an import.
        """
        uses_prometheus = self.textfile is not None or self.port is not None
        if uses_prometheus and find_spec("prometheus_client") is None:
            raise UsageError(
                "--metrics-textfile and --metrics-port need prometheus_client: pip install "
                "prometheus_client"
            )
        if self.tensorboard and find_spec("tensorboardX") is None:
            raise UsageError("--tensorboard needs tensorboardX: pip install tensorboardX")

    def require_possible(self, folder: Path | None) -> None:
        """Raise UsageError for a sink that cannot work, or a file that cannot be written.

        Call it on rank 0 when the run opens. The sinks open only at the first step and the summary
        is written at the end, when an error would waste the loading or the training.
        """
        self.require_packages()
        if self.tensorboard and folder is None:
            raise UsageError(
                "--tensorboard expected a local folder as --run-dir, got none; give a URL as "
                "--checkpoint-dir"
            )
        if self.port is not None:
            from hpcai.monitor.exposition import require_free

            require_free(*address(self.port))
        in_folder = [] if folder is None else [folder / "summary.json", folder / "events.jsonl"]
        outputs = [
            ("--metrics-file", self.metrics_path(folder)),
            ("--metrics-textfile", self.textfile),
            *(("--run-dir", path) for path in in_folder),
        ]
        files.require_distinct(outputs)
        for _, path in outputs:
            if path is not None:
                require_file(Path(os.path.realpath(path)))

    def all_sinks(self, folder: Path | None, comm: Callable[[], Communicator]) -> list[Sink]:
        """Return a new journal, Prometheus and TensorBoard if asked for, and the program's sinks.

        comm: returns the communicator of the ranks that currently train. It is a function because
            a recovery replaces the communicator.
        """
        sinks: list[Sink] = [] if folder is None else [Journal(folder / "events.jsonl")]
        if self.textfile is not None or self.port is not None:
            from hpcai.monitor.prometheus import Prometheus

            textfile = None if self.textfile is None else Path(self.textfile).resolve()
            host_and_port = None if self.port is None else address(self.port)
            # Absolute, since this label must tell runs apart whose folders are all called "out".
            run_name = os.path.abspath(folder or ".")
            sinks.append(
                Prometheus(run_name, textfile, host_and_port, lambda: current_wait(comm()))
            )
        if self.tensorboard and folder is not None:
            from hpcai.monitor.tensorboard import TensorBoard

            sinks.append(TensorBoard(folder / "tensorboard"))
        return [*sinks, *self.sinks]


def address(port: int | str) -> tuple[str, int]:
    """Return host and port of PORT or HOST:PORT. Raises: UsageError."""
    # Split at the last colon, since an IPv6 host such as [::1] has colons too.
    host, _, number = str(port).rpartition(":")
    # int() raises ValueError for "²", which isdigit() accepts, and for thousands of digits.
    is_short_integer = number.isascii() and number.isdigit() and len(number) <= len(str(MAX_PORT))
    if not (is_short_integer and int(number) <= MAX_PORT):
        raise UsageError(
            f"--metrics-port: expected a port from 0 to 65535, or HOST:PORT, got {short_repr(port)}"
        )
    return host.strip("[]") or LOOPBACK, int(number)


def current_wait(comm: Communicator) -> Wait:
    """Return this rank's longest current wait on any communicator of the job.

    Prometheus calls it on another thread, so that a stall shows while the training thread is stuck.
    """
    waits = []  # pairs of a wait's start time and its communicator
    for member in _family(comm):
        start_time = member.waiting_since  # read once, since another thread changes it
        # 0 means that the communicator is not waiting.
        if start_time:
            waits.append((start_time, member))
    if not waits:
        return Wait(0.0, ())
    start_time, blocked_comm = min(waits, key=lambda wait: wait[0])
    seconds = time.monotonic() - start_time
    # A communicator of some ranks has its own numbering, but the user knows the job's.
    missing_ranks = [blocked_comm.transport.ranks[rank] for rank in blocked_comm.missing() or ()]
    return Wait(seconds, missing_ranks)


def _family(comm: Communicator) -> list[Communicator]:
    """Return all communicators of the job."""
    while True:
        with contextlib.suppress(RuntimeError):  # another thread has added a communicator meanwhile
            return list(comm.family)

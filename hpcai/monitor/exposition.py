"""Metrics in Prometheus's text format: as a page, in a file for node_exporter, and on a port."""

from __future__ import annotations

import errno
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from prometheus_client import CONTENT_TYPE_LATEST as CONTENT_TYPE
from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    generate_latest,
    start_http_server,
)

from hpcai.common import files
from hpcai.errors import UsageError
from hpcai.monitor.metrics import Metric

__all__ = ["CONTENT_TYPE", "Exposition"]

SECONDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300)
"""The bounds of histograms."""


class Exposition:
    """The metrics of a table, as objects of prometheus_client by name.

    A metric with labels is absent until it has a value.

    Args:
        table: the metrics by name.
        always: labels that all metrics have, with their values.
    """

    def __init__(self, table: Mapping[str, Metric], always: Mapping[str, str] | None = None):
        always = always or {}
        self.always = tuple(always.values())
        self.registry = CollectorRegistry()
        self._metrics = {
            name: self._register(name, metric, tuple(always)) for name, metric in table.items()
        }

    def _register(self, name: str, metric: Metric, always: tuple[str, ...]) -> Any:
        """Create the prometheus_client object of a metric. always: names of the common labels."""
        labels = (*always, *metric.labels)
        if metric.kind == "histogram":
            return Histogram(name, metric.about, labels, buckets=SECONDS, registry=self.registry)
        metric_class = {"counter": Counter, "gauge": Gauge}[metric.kind]
        return metric_class(name, metric.about, labels, registry=self.registry)

    def of(self, name: str, *labels: str) -> Any:
        """Return the metric with these values of its own labels."""
        metric = self._metrics[name]
        values = (*self.always, *labels)
        return metric.labels(*values) if values else metric

    def forget(self, name: str) -> None:
        """Make a metric absent again, with all its labels."""
        self._metrics[name].clear()

    def page(self) -> bytes:
        """Return all metrics as text."""
        return generate_latest(self.registry)

    def write(self, path: Path) -> None:
        """Write all metrics to a file atomically, by renaming a temporary file. Raises: OSError."""
        # With the suffix .prom, node_exporter would read the temporary file too.
        with files.atomic_write(path, suffix=".tmp") as temporary:
            temporary.write_bytes(generate_latest(self.registry))

    def listen(self, host: str, port: int) -> tuple[int, Any]:
        """Serve the metrics on a thread. Port 0 means any free port.

        Returns: the port, and a function that stops the server.
        Raises: UsageError if the port cannot be used.
        """
        try:
            server, thread = start_http_server(port, host, self.registry)
        except OSError as error:
            raise port_error(host, port, error) from None

        def stop() -> None:
            server.shutdown()
            server.server_close()
            thread.join()

        return server.server_port, stop


def require_free(host: str, port: int) -> None:
    """Raise UsageError if the port cannot be used."""
    try:
        addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        family, kind, _, _, address = addresses[0]
        with socket.socket(family, kind) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(address)
    except OSError as error:
        raise port_error(host, port, error) from None


def port_error(host: str, port: int, error: OSError) -> UsageError:
    """Return the error for a port that cannot be used."""
    if error.errno == errno.EADDRINUSE:
        reason = "another program listens there"
    else:
        reason = error.strerror or str(error)
    return UsageError(
        f"--metrics-port {host}:{port} cannot be used: {reason}; choose another port, or 0 for any"
    )

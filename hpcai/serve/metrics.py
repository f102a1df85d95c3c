"""What the server counts, for Prometheus."""

from __future__ import annotations

from typing import Any

from hpcai.monitor.exposition import CONTENT_TYPE, Exposition
from hpcai.monitor.metrics import SERVING
from hpcai.serve.mailbox import Desk


class Metrics:
    """The metrics of one server."""

    def __init__(self, desk: Desk):
        made = self._made = Exposition(SERVING)
        self.first = made.of("hpcai_first_token_seconds")
        self.read, self.written = made.of("hpcai_prompt_tokens_total"), made.of("hpcai_generated_tokens_total")
        gauges = {
            "hpcai_ready": lambda: not desk.why_not_ready(),
            "hpcai_open_requests": lambda: len(desk.open),
            "hpcai_cache_pages_used": lambda: desk.pages[0],
            "hpcai_cache_pages_free": lambda: desk.pages[1],
        }
        for name, value in gauges.items():
            made.of(name).set_function(value)

    def count(self, route: Any, status: int, seconds: float) -> None:
        """Count a request. Requests of no route share one name, so that strangers cannot make more."""
        name = getattr(route, "path", "none")
        self._made.of("hpcai_requests_total", name, str(status)).inc()
        self._made.of("hpcai_request_seconds", name).observe(seconds)

    def page(self) -> tuple[bytes, str]:
        """Return all metrics as Prometheus reads them, and their content type."""
        return self._made.page(), CONTENT_TYPE

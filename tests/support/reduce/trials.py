"""Watches the trials of compress="auto"."""

from hpcai.ops import native
from hpcai.reduce import advice


def watch_cores(monkeypatch):
    """Make all timings equal. Return a set that learns whether their kernels had one thread."""
    seen = set()

    def seconds(comm, call):
        is_solo = native.kernels().set_solo(False)
        native.kernels().set_solo(is_solo)
        seen.add(is_solo)
        call()
        return 1.0

    monkeypatch.setattr(advice, "measure_seconds", seconds)
    monkeypatch.setattr(advice, "TIMED_ELEMENTS", (5001, 9001))
    return seen

"""Seeded bytes in place of the secret ones, so that statistical tests always give the same result."""

import threading

import numpy as np
import pytest

from hpcai.train.optional.private import randomness


@pytest.fixture
def seeded(monkeypatch):
    """Give each rank a stream of its own; return a function that starts all streams again."""
    streams = {}

    def seeded_bytes(count):
        name = threading.current_thread().name
        if name not in streams:
            streams[name] = np.random.default_rng(list(name.encode()))
        return streams[name].bytes(count)

    monkeypatch.setattr(randomness, "secret_bytes", seeded_bytes)
    return streams.clear

"""What strategies/parameter_server/test_synchronous.py shares with other tests."""

import pytest


@pytest.fixture(params=["memory", "messages"])
def way(request, monkeypatch):
    """How gradients and parameters go between ranks."""
    if request.param == "messages":
        monkeypatch.setenv("HPCAI_NODE", "0")
    return request.param

"""What no kernel may do: write beside an array; and a device for operations."""

import pytest

from hpcai.ops.gpu import launches
from tests.support import device as devices
from tests.support.kernels import launched


@pytest.fixture(autouse=True)
def nothing_is_written_beside_arrays():
    launched.made.clear()
    yield
    assert launched.intact()


@pytest.fixture(params=[2, 1000], ids=lambda count: f"{count} blocks")
def xp(request, monkeypatch):
    """The device's library, with kernels of at most so many blocks, and each array before a guard
    page.
    """
    monkeypatch.setattr(launches, "_resident_blocks", lambda *_: request.param)
    with devices.guarded():
        yield devices.library("cupy")

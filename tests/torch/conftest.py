"""PyTorch's process groups over all ranks of the launcher: ours, and Gloo's to compare with."""

import collections

import pytest

import hpcai

RECENT_GLOO_GROUPS = collections.deque(maxlen=3)
"""Freeing Gloo's group right after a call can hang: its destructor holds the GIL, which its threads
need.
"""


@pytest.fixture
def comm():
    """The world itself, whose numbers are PyTorch's."""
    return hpcai.init()


@pytest.fixture
def world(comm, monkeypatch):
    """The default process group, of the backend "hpcai"."""
    torch = pytest.importorskip("torch")
    pytest.importorskip("hpcai.torch")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    torch.set_num_threads(1)
    torch.distributed.init_process_group("hpcai")
    yield torch.distributed.group.WORLD
    torch.distributed.destroy_process_group()


@pytest.fixture
def gloo(world):
    import torch

    RECENT_GLOO_GROUPS.append(torch.distributed.new_group(backend="gloo"))
    return RECENT_GLOO_GROUPS[-1]


@pytest.fixture
def horovod(comm):
    """Horovod's names, between `init` and `shutdown`."""
    import torch

    import hpcai.torch.horovod as hvd

    torch.set_num_threads(1)
    hvd.init()
    yield
    hvd.shutdown()

"""The signs of a launcher without MPI. tests/torch/test_mpi_world.py has torchrun itself."""

import sys
from types import SimpleNamespace

import pytest

from hpcai.comm.launch import launcher, without_mpi


@pytest.mark.parametrize(
    "variables, torch_ranks, sign",
    [
        ({"RANK": "1", "WORLD_SIZE": "4"}, 0, "$WORLD_SIZE is 4"),
        ({"LOCAL_RANK": "1", "WORLD_SIZE": "4"}, 0, "$WORLD_SIZE is 4"),
        ({"HOROVOD_RANK": "0", "HOROVOD_SIZE": "2"}, 0, "$HOROVOD_SIZE is 2"),
        ({}, 3, "PyTorch has 3 ranks"),
        ({"RANK": "0", "WORLD_SIZE": "1"}, 1, ""),
        ({"RANK": "0", "WORLD_SIZE": "many"}, 0, ""),
        ({"WORLD_SIZE": "4"}, 0, ""),
        ({"RANK": "1", "WORLD_SIZE": "4", "PMI_RANK": "1", "PMI_SIZE": "4"}, 4, ""),
    ],
)
def test_sign(monkeypatch, variables, torch_ranks, sign):
    dist = SimpleNamespace(is_initialized=lambda: torch_ranks, get_world_size=lambda: torch_ranks)
    monkeypatch.setitem(sys.modules, "torch.distributed", dist)
    monkeypatch.setattr(without_mpi, "os", SimpleNamespace(environ=variables))
    monkeypatch.setattr(without_mpi, "launch", lambda: launcher.launch(variables))
    assert without_mpi.sign() == sign

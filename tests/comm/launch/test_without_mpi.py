"""The signs of a launcher without MPI. tests/torch/test_mpi_world.py has torchrun itself."""

import os
import sys
from types import SimpleNamespace

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.jobs.state import this_job
from hpcai.comm.launch import launcher, processes, without_mpi
from hpcai.errors import LaunchError

WORKER = {"RANK": "0", "WORLD_SIZE": "2"}


def pretend(monkeypatch, variables, ancestor, is_rank=True):
    """Give this process these variables, and each ancestor those of `ancestor`."""
    monkeypatch.setattr(without_mpi, "os", SimpleNamespace(environ=variables, getppid=os.getppid))
    monkeypatch.setattr(without_mpi, "launch", lambda given=variables: launcher.launch(given))
    monkeypatch.setattr(processes, "variables", lambda pid: ancestor)
    monkeypatch.setattr(processes, "has_loaded", lambda *_: is_rank)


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
    pretend(monkeypatch, variables, ancestor={})
    assert without_mpi.sign() == sign


@pytest.mark.parametrize(
    "ancestor, is_rank, is_child",
    [
        (WORKER, True, True),
        ({"PMI_RANK": "0", "PMI_SIZE": "2"}, True, True),
        (WORKER, False, False),
        (WORKER | {"WORLD_SIZE": "1"}, True, False),
    ],
    ids=["of torchrun's worker", "of hpcai torch", "of a shell", "of torchrun in a pod"],
)
def test_only_the_child_of_a_rank_is_meant_to_be_alone(monkeypatch, ancestor, is_rank, is_child):
    pretend(monkeypatch, WORKER, ancestor, is_rank)
    assert (without_mpi.sign() == "") == is_child


def test_a_reducer_is_refused_if_other_processes_appear_after_init(monkeypatch):
    monkeypatch.setattr(this_job, "world", threads.alone())
    monkeypatch.setattr(this_job, "aborts", False)
    reducer = hpcai.GradientReducer()
    pretend(monkeypatch, WORKER, ancestor={})
    for call in (hpcai.GradientReducer, lambda: reducer.mean(np.ones(2))):
        with pytest.raises(LaunchError, match="WORLD_SIZE is 2.*mpirun"):
            call()

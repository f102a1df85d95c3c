"""Which waits follow the timeout of PyTorch's groups; tests/torch/test_beside_nccl.py has ranks."""

import sys
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest

import hpcai
from hpcai.comm import alone, timeouts
from hpcai.common import torch_groups


@pytest.fixture
def add_group(monkeypatch):
    configs = {}
    c10d = SimpleNamespace(_world=SimpleNamespace(pg_backend_config=configs))
    monkeypatch.setitem(sys.modules, "torch.distributed.distributed_c10d", c10d)
    monkeypatch.setattr(torch_groups, "timeout_s", lambda group, _: group.total_seconds())
    monkeypatch.setenv("HPCAI_TIMEOUT_S", "70")
    monkeypatch.setattr(timeouts.policy, "limit_s", None)
    monkeypatch.setattr(timeouts.policy, "extended_s", 0.0)
    monkeypatch.setattr(timeouts, "_family", list)
    return lambda config, seconds: configs.update({timedelta(seconds=seconds): config})


@pytest.mark.parametrize(
    "config, seconds, expected",
    [
        ("cuda:nccl", 600, 600),
        ("cpu:gloo,cuda:nccl", 1800, 1800),
        ("cuda:nccl", 5, 70),
        ("cuda:nccl", 1e9, timeouts.ENDLESS_S),
        ("cpu:gloo,cuda:gloo", 1800, 70),
    ],
)
def test_a_run_extends_the_waits_but_not_the_warnings(add_group, config, seconds, expected):
    add_group(config, seconds)
    with hpcai.Run(None, comm=alone()):
        assert timeouts.communicator_timeout_s() == expected
        assert timeouts.timeout_s() == 70


def test_timeouts_that_the_program_has_set_stay(add_group, monkeypatch):
    usual, own = (Mock(transport=SimpleNamespace(timeout_s=seconds)) for seconds in (70, 20))
    monkeypatch.setattr(timeouts, "_family", lambda: [usual, own])
    add_group("cuda:nccl", 600)
    timeouts.extend_waits(torch_groups.longest_timeout_s())
    timeouts.set_timeout(20)
    add_group("cuda:nccl", 900)
    timeouts.extend_waits(torch_groups.longest_timeout_s())
    assert usual.limit_waits.mock_calls == [call(600)]
    assert not own.limit_waits.called
    assert timeouts.communicator_timeout_s() == 20

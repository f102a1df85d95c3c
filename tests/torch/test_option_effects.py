"""The options of `hpcai torch` change what the program computes, and not only the messages."""

import functools
import json
from pathlib import Path

import pytest

from tests.support import command

pytest.importorskip("torch")
pytestmark = [command.needs_mpirun, pytest.mark.promise]

from hpcai.torch.gradients import symmetric  # noqa: E402

PROGRAM = Path(__file__).with_name("programs") / "option_effects.py"

INDEPENDENT_OPTIONS = "--private-buckets --threads 3 --pass-local-rank"
"""Their tests share a launch."""


@functools.cache
def seen_with(options, ranks_per_node=2, **variables):
    variables |= {"HPCAI_RANKS_PER_NODE": str(ranks_per_node), "OMP_NUM_THREADS": "1"}
    program = ("-m", "hpcai.torch", *options.split(), PROGRAM)
    code, out, err = command.run(2, program=program, GLOO_SOCKET_IFNAME="lo", **variables)
    assert code == 0, err
    return json.loads(out)


@pytest.mark.parametrize("model", ["DDP", "FSDP2"])
def test_compress_gives_gradients_the_error_of_8_bits(model):
    assert seen_with("")[model] < 1e-6
    assert 0.003 < seen_with("--compress int8", ranks_per_node=1)[model] < 0.03


def test_a_variable_turns_the_overlap_of_fsdp2_off():
    assert seen_with("--compress int8", ranks_per_node=1)["reductions overlap"]
    seen = seen_with("--compress int8", ranks_per_node=1, HPCAI_FSDP_OVERLAP="0")
    assert not seen["reductions overlap"]


def test_threads_overrides_omp_num_threads():
    assert seen_with("")["threads"] == 1
    assert seen_with(INDEPENDENT_OPTIONS)["threads"] == 3


@pytest.mark.skipif(not symmetric.CAN_MOVE, reason="needs a PyTorch that can move buckets")
def test_buckets_are_shared_unless_they_are_private():
    assert seen_with("")["symmetric MiB"] == 4
    assert seen_with(INDEPENDENT_OPTIONS)["symmetric MiB"] == 0


def test_pass_local_rank_adds_the_argument():
    assert seen_with("")["arguments"] == []
    assert seen_with(INDEPENDENT_OPTIONS)["arguments"] == ["--local_rank=1"]


def test_symmetric_makes_gradients_views():
    assert not seen_with("")["gradient is a view"]
    assert seen_with("--symmetric")["gradient is a view"]
    assert seen_with("--symmetric")["DDP"] < 1e-6


def test_backend_gloo_leaves_the_group_to_pytorch():
    assert seen_with("")["group"] == "ProcessGroupHpcai"
    assert seen_with("--backend gloo")["group"] == "ProcessGroup"

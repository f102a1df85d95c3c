"""FSDP2's collectives overlap between nodes, and change no bit."""

import importlib.util
import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import command

torch = pytest.importorskip("torch")
fsdp = pytest.importorskip("torch.distributed.fsdp")
pytestmark = [
    command.needs_mpirun,
    pytest.mark.skipif(
        not hasattr(fsdp.FSDPModule, "set_custom_all_gather"), reason="PyTorch lacks the hooks"
    ),
]

PROGRAMS = Path(__file__).with_name("programs")

# While each of 4 blocks computes: the gathers and the reductions in flight.
WAITING = [[0, 0]] * 4
PREFETCHING = [[1, 0], [1, 0], [1, 0], [0, 0]]
BACKWARD = [[1, 0], [1, 1], [1, 1], [0, 1]]


def findings(seeds, per_node):
    program = ("-m", "hpcai.torch", "--fsdp-prefetch", PROGRAMS / "sharded_steps.py")
    variables = {"HPCAI_RANKS_PER_NODE": str(per_node)}
    code, out, err = command.run(4, *seeds, program=program, limit=280, **variables)
    assert code == 0, err
    return json.loads(out)


@pytest.fixture(scope="module")
def found():
    return findings(range(4), per_node=2)


@pytest.mark.promise
def test_programs_have_the_bits_of_pytorchs_own_fsdp2(found):
    assert found["differing"] == []


@pytest.mark.promise
def test_the_comparison_catches_planted_faults(found):
    assert found["caught"] == [True, True, True]


@pytest.mark.promise
def test_by_default_only_the_backward_pass_overlaps(found):
    assert found["in flight"] == found["in flight, compressed"] == WAITING + BACKWARD
    assert [reductions for _, reductions in found["in flight, replicas"][4:]] == [0, 1, 1, 1]


@pytest.mark.promise
@pytest.mark.parametrize("request_", ["flag", "PyTorch's prefetch"])
def test_a_forward_pass_prefetches_if_the_program_asks(found, request_):
    assert found[f"in flight, {request_}"] == PREFETCHING + BACKWARD


@pytest.mark.promise
@pytest.mark.parametrize("end", ["registered method", "exception"])
def test_a_pass_leaves_no_stale_prefetch(found, end):
    assert found[end]


@pytest.mark.promise
def test_the_prefetch_drops_no_gather_that_the_program_has_asked_for(found):
    assert found["own unshard"]


@pytest.mark.promise
def test_a_failed_backward_pass_leaves_the_gradients_of_its_finished_blocks(found):
    assert found["after a failure"] == [False, False, True, True]


@pytest.mark.promise
def test_memory_is_estimated_on_fake_tensors(found):
    overlapped, compressed, blocking = found["estimates"]
    assert overlapped == compressed == blocking > 0


@pytest.mark.parametrize("first, per_node", [(4, 2), (24, 2), (44, 1)])
def test_more_random_programs(first, per_node):
    assert findings(range(first, first + 20), per_node)["differing"] == []


@pytest.mark.skipif(
    not all(map(importlib.util.find_spec, ["monai", "trl"])), reason="run make fsdp-packages"
)
def test_monai_and_trl_give_the_weights_of_torchrun(tmp_path):
    script = PROGRAMS / "sharded_packages.py"
    variables = {"HPCAI_RANKS_PER_NODE": "1", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    torchrun += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    environment = command.environment(**variables)
    subprocess.run([*torchrun, script, tmp_path], env=environment, check=True, timeout=280)
    expected = torch.load(tmp_path / "weights.pt")
    assert not any(before.equal(after) for before, after in expected.values())

    for options in ([], ["--fsdp-prefetch"]):
        (tmp_path / "weights.pt").unlink()
        program = ("-m", "hpcai.torch", *options, script)
        code, _, err = command.run(2, tmp_path, program=program, limit=280, **variables)
        assert code == 0, err
        weights = torch.load(tmp_path / "weights.pt")
        assert [name for name in expected if not weights[name][1].equal(expected[name][1])] == []

"""FSDP2's collectives overlap between nodes, and change no bit."""

import json
from pathlib import Path

import pytest

from tests.support import command

fsdp = pytest.importorskip("torch.distributed.fsdp")
pytestmark = [
    command.needs_mpirun,
    pytest.mark.skipif(
        not hasattr(fsdp.FSDPModule, "set_custom_all_gather"), reason="PyTorch lacks the hooks"
    ),
]

PROGRAM = ("-m", "hpcai.torch", Path(__file__).with_name("programs") / "sharded_steps.py")


def findings(seeds, per_node):
    variables = {"HPCAI_RANKS_PER_NODE": str(per_node)}
    code, out, err = command.run(4, *seeds, program=PROGRAM, limit=280, **variables)
    assert code == 0, err
    return json.loads(out)


def test_fsdp2_overlaps_in_both_passes_and_equals_the_blocking_run():
    found = findings(range(3), per_node=2)
    assert found["differing"] == []
    assert found["missing wait"]
    assert found["kept prefetch"]
    assert not found["kept gradient"]
    assert found["registered method"]
    # While each block computes: the gathers and the reductions in flight.
    forward = [[1, 0], [1, 0], [1, 0], [0, 0]]
    backward = [[1, 0], [1, 1], [1, 1], [0, 1]]
    assert found["in flight"] == found["in flight, compressed"] == forward + backward
    assert found["in flight, replicas"][4:] == backward
    assert found["pending after a failure"] == 0
    assert "'blocks.2'" in found["late change"]
    assert "HPCAI_FSDP_OVERLAP=0" in found["late change"]


@pytest.mark.long
@pytest.mark.parametrize("first, per_node", [(3, 2), (23, 2), (43, 1)])
def test_more_random_programs(first, per_node):
    assert findings(range(first, first + 20), per_node)["differing"] == []

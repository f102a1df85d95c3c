"""DeepSpeed trains with the losses that it has over Gloo, and its inference finds LOCAL_SIZE."""

import importlib.util
import re
from pathlib import Path

import pytest

from tests.support import command, pages

pytestmark = [
    command.needs_mpirun,
    pytest.mark.slow,
    pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="make deepspeed-test"),
]
EXAMPLE = pages.ROOT / "examples" / "torch_deepspeed.py"


def output_of(backend, stage, per_node):
    program = ("-m", "hpcai.torch", "--backend", backend, EXAMPLE)
    variables = {"DS_ACCELERATOR": "cpu", "GLOO_SOCKET_IFNAME": "lo"}
    code, out, err = command.run(
        2, stage, program=program, limit=500, HPCAI_RANKS_PER_NODE=per_node, **variables
    )
    assert code == 0, err
    return out


@pytest.mark.parametrize("stage, per_node", [(2, "2"), (3, "1")])
def test_zero_and_inference(stage, per_node):
    files_before = set(Path("/dev/shm").glob("deepspeed*"))
    ours, gloo = (output_of(backend, stage, per_node) for backend in ("hpcai", "gloo"))
    assert set(Path("/dev/shm").glob("deepspeed*")) <= files_before
    losses = re.findall(r"step \d: loss (\S+)", ours)
    assert len(losses) == 5
    assert losses == re.findall(r"step \d: loss (\S+)", gloo)
    if per_node == "2":
        assert float(re.search(r"logits differ by (\S+)", ours)[1]) < 1e-5

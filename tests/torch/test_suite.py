"""A sample of PyTorch's own tests of torch.distributed; `make torch-suite` runs all of them."""

import subprocess
import sys

import pytest

from tests.support import command

pytest.importorskip("torch")
pytest.importorskip("expecttest", reason="PyTorch's tests need it")
pytestmark = command.needs_mpirun

SAMPLE = (
    "test_all_gather_coalesced_with_empty",
    "test_all_reduce_coalesced_group_max",
    "test_all_to_all_single_unequal_split_group",
    "test_batch_isend_irecv_gloo_tags",
    "test_broadcast_group",
    "test_DistributedDataParallelCPU_grad_is_view",
    "test_monitored_barrier_gloo",
    "test_send_recv_any_source",
    "test_sparse_all_reduce_sum",
)


def test_tests_of_pytorch_pass_on_three_ranks(tmp_path):
    log = tmp_path / "log"
    line = [
        sys.executable,
        "-m",
        "tests.torch.suite",
        "--ranks",
        "3",
        "--log",
        log,
        "--names",
        ",".join(SAMPLE),
    ]
    done = subprocess.run(
        line, env=command.environment(), capture_output=True, text=True, timeout=280
    )
    assert done.returncode == 0, log.read_text() if log.exists() else done.stderr
    assert done.stdout.count("ok ") == len(SAMPLE), done.stdout

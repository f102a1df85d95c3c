"""The main job on 2 nodes of 2 NUMA domains, in fp8."""

import json
import signal

import numpy as np
import pytest

from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.command import end, needs_mpirun, run, start, wait_for

pytestmark = [pytest.mark.slow, needs_mpirun, pytest.mark.usefixtures("clean_environment")]

LAYOUT = {"HPCAI_RANKS_PER_NODE": "4", "HPCAI_RANKS_PER_NUMA": "2"}
FLAGS = ("--epochs", "3", "--checkpoint-steps", "8")


def losses(folder):
    lines = (folder / "metrics.jsonl").read_text().splitlines()
    return [json.loads(line)["loss"] for line in lines]


def test_it_learns_as_on_one_rank_and_resumes_after_a_kill(tmp_path):
    alone, whole, killed = (tmp_path / name for name in ("alone", "whole", "killed"))
    assert run(1, *FLAGS, "--run-dir", alone)[0] == 0
    compressed = (*FLAGS, "--compress", "fp8", "--resume", "auto", "--run-dir")
    code, _, errors = run(8, *compressed, whole, **LAYOUT)
    assert code == 0, errors
    np.testing.assert_allclose(losses(whole), losses(alone), atol=0.02)
    assert losses(whole)[-1] < losses(whole)[0] / 4

    with start(8, *compressed, killed, **LAYOUT) as process:
        wait_for(lambda: newest_checkpoint(killed))
        end(process)
    assert process.returncode == -signal.SIGKILL
    code, _, errors = run(8, *compressed, killed, **LAYOUT)
    assert code == 0, errors
    assert "continuing after step" in errors
    assert losses(killed) == losses(whole)

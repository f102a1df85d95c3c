"""HPCAI_LOG=info tells how a communicator works, in a bounded number of lines."""

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.executors import explain
from hpcai.ops import native
from tests.support import command
from tests.support.collectives import in_place
from tests.support.logs import lines_of_log

pytestmark = pytest.mark.skipif(not native.is_native(), reason="the kernels are not built")


def logged(ranks, program, level="info"):
    with lines_of_log(level) as lines:
        threads.run(ranks, program)
    return [line.partition("] ")[2] for line in lines]


@pytest.mark.parametrize(("node", "way"), [("1", "shared memory"), ("0", "algorithm short")])
def test_calls_of_all_sizes_give_a_line_for_each_power_of_two(monkeypatch, node, way):
    monkeypatch.setenv("HPCAI_NODE", node)

    def program(comm):
        for length in 2 * [*range(1, 64)]:
            assert in_place(comm.allreduce, np.ones(length, np.float32))[0] == 2

    transports, *calls = logged(2, program)
    assert ("since HPCAI_NODE=0" in transports) == (node == "0")
    assert [line.partition(", over")[0] for line in calls] == [
        f"ranks 0, 1: allreduce (sum) of {4 << power} B float32: {way}" for power in range(6)
    ]


def test_each_kind_of_call_in_shared_memory_is_logged():
    def program(comm):
        assert comm.reduce_scatter(np.ones(4)).tolist() == [2, 2]
        comm.allgather(np.ones(1), out=np.ones(2))
        comm.allreduce(np.ones(1), "max", algorithm="node")
        comm.allreduce(np.ones(1), algorithm="ring")
        comm.allreduce(1.0)
        comm.gather(np.ones(1))

    assert [line.removeprefix("ranks 0, 1: ") for line in logged(2, program)[1:]] == [
        "reduce_scatter (sum) of 32 B float64: shared memory",
        "allgather of 16 B float64: shared memory",
        "allreduce (max) of 8 B float64: shared memory",
        "allreduce (sum) of 8 B float64: algorithm ring, over messages",
        "allreduce of a number (sum): shared memory",
        "gather: shared memory",
    ]


def test_a_codec_without_a_wire_format_is_named_once():
    def program(comm):
        reducer = hpcai.GradientReducer(comm, compress="topk:0.1")
        for _ in range(2):
            reducer.mean([np.ones(8192, np.float32)])

    (line,) = [line for line in logged(2, program) if "bucket" in line]
    assert "top" in line


@pytest.mark.parametrize(("level", "groups"), [("info", 1), ("debug", 4)])
def test_only_the_first_groups_speak(monkeypatch, level, groups):
    monkeypatch.setattr(explain, "SPEAKING_RANKS", 2)
    lines = logged(4, lambda comm: comm.split(comm.rank // 2), level)
    assert sum("1 node of 2 ranks" in line for line in lines) == groups


def test_without_the_log_the_kernels_are_called_directly():
    def program(comm):
        assert comm.dispatch.fast_path == comm.dispatch.native.try_fast_path

    assert logged(2, program, "") == []


SAVES = """
import sys, numpy, hpcai
for steps in (3, 4):
    with hpcai.Run(sys.argv[1], checkpoint_steps=1, keep_checkpoints=2) as run:
        run.track(x=numpy.zeros(1))
        for _ in run.steps(steps):
            pass
"""


@pytest.mark.slow
@command.needs_mpirun
def test_a_job_logs_its_start_and_its_checkpoints(tmp_path):
    variables = {"HPCAI_LOG": "info", "OMP_NUM_THREADS": "1"}
    code, _, err = command.run(2, tmp_path, program=("-c", SAVES), **variables)
    assert code == 0, err
    (of_rank_1,) = [line for line in err.splitlines() if "[rank 1]" in line]
    assert "placement" in of_rank_1
    assert "1 thread (from OMP_NUM_THREADS)" in of_rank_1
    counts = {
        f"hpcai {hpcai.__version__} with native kernels": 1,
        "no checkpoint to resume": 1,
        "writing checkpoint": 4,
        "committed checkpoint": 4,
        "pruned checkpoint": 2,
        "step-000000003, the newest of 2": 1,
    }
    assert {text: err.count(text) for text in counts} == counts

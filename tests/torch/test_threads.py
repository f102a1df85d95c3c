"""Threads for each rank, on made-up nodes."""

import pytest

pytest.importorskip("torch")

from hpcai.torch import threads
from hpcai.torch.threads import RankCores, plan
from hpcai.torch.versions import untested


def rank(cpus, node_cpus, node=0, per_core=1, asked=0):
    return RankCores(node, frozenset(cpus), len(cpus) // per_core, node_cpus, asked)


CASES = {
    "unbound": ([rank(range(16), 16)] * 4, [4] * 4, ""),
    "two threads a core": ([rank(range(16), 16, per_core=2)] * 4, [2] * 4, ""),
    "bound to sockets": (
        [rank(range(8), 16), rank(range(8, 16), 16), rank(range(8), 16)],
        [4, 8, 4],
        "",
    ),
    "uneven nodes": (
        [rank(range(8), 8), rank(range(8), 8), rank(range(32), 32, node=1)],
        [4, 4, 32],
        "",
    ),
    "a quota": ([rank(range(64), 4)] * 2, [2, 2], ""),
    "asked for": ([rank(range(16), 16, per_core=2, asked=8)] * 2, [8, 8], ""),
    "bound to one core of many": (
        [rank([0], 64), rank([1], 64)],
        [1, 1],
        "to 2 of its 64 processors",
    ),
    "one core of many, on purpose": ([rank([0], 64, asked=1), rank([1], 64, asked=1)], [1, 1], ""),
    "more ranks than cores": (
        [rank(range(2), 2)] * 3,
        [1] * 3,
        "3 ranks with 3 threads on 2 processors",
    ),
    "too many threads": (
        [rank(range(8), 8, asked=8)] * 2,
        [8, 8],
        "2 ranks with 16 threads on 8 processors",
    ),
    "bound to the same core": (
        [rank([0], 3), rank([0], 3), rank([1, 2], 3)],
        [1, 1, 2],
        "ranks share cores",
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_each_rank_gets_its_share_of_the_cores(case):
    ranks, expected, warning = CASES[case]
    planned = plan(ranks)
    assert planned.threads == expected
    assert [warning in text for text in planned.warnings] == [True] * bool(warning)


def test_the_processors_that_srun_was_asked_for_limit_the_threads(monkeypatch):
    monkeypatch.setattr(threads.host, "node_cores", lambda: 64)
    step = {
        "SLURM_PROCID": "0",
        "SLURM_STEP_NUM_TASKS": "4",
        "SLURM_STEP_TASKS_PER_NODE": "2(x2)",
        "SLURM_CPUS_PER_TASK": "3",
    }
    for name, text in step.items():
        monkeypatch.setenv(name, text)
    assert plan([rank(range(64), threads._node_cpus())] * 2).threads == [3, 3]


def test_the_summary_has_the_range_of_threads():
    assert plan(CASES["uneven nodes"][0]).summary == "3 ranks on 2 nodes, 4 to 32 threads a rank"


def test_versions_outside_the_tested_range_are_named():
    assert [
        bool(untested(version))
        for version in ("2.5.1", "2.6.0", "2.10.0a0", "2.14.1", "2.15.0.dev1", "3.0")
    ] == [
        1,
        0,
        0,
        0,
        1,
        1,
    ]
    assert "PyTorch 2.15.0 is not tested" in untested("2.15.0")

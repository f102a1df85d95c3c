"""The benchmark's known values: right results pass, and each kind of fault is counted."""

import numpy as np
import pytest

from hpcai.bench import patterns
from hpcai.bench.kinds import KINDS
from hpcai.bench.patterns import KnownValues
from hpcai.common.xp import DTYPES

F32 = DTYPES["f32"]
CHUNK = 256

RESULTS = {
    "allreduce": lambda inputs, rank: inputs.sum(0).reshape(-1),
    "reduce_scatter": lambda inputs, rank: inputs.sum(0)[rank],
    "allgather": lambda inputs, rank: np.concatenate(
        [inputs[source, source] for source in range(len(inputs))]
    ),
    "broadcast": lambda inputs, rank: inputs[0].reshape(-1),
    "alltoall": lambda inputs, rank: inputs[:, rank].reshape(-1),
}
"""A rank's result from all inputs (rank, chunk, element)."""


def simulated(name, ranks, dtype=F32, op="sum"):
    known = [
        KnownValues(KINDS[name], ranks * CHUNK, dtype, rank, ranks, op) for rank in range(ranks)
    ]
    inputs = np.empty((ranks, ranks * CHUNK), dtype)
    for values, x in zip(known, inputs, strict=True):
        values.fill(x)
    return known, inputs.reshape(ranks, ranks, CHUNK)


@pytest.mark.parametrize("ranks", [2, 3, 8])
@pytest.mark.parametrize("name", KINDS)
def test_right_results_pass_and_each_wrong_element_is_counted(name, ranks, monkeypatch):
    monkeypatch.setattr(patterns, "BLOCK", 100)
    known, inputs = simulated(name, ranks)
    for rank, values in enumerate(known):
        result = RESULTS[name](inputs, rank).copy()
        assert values.count_wrong(result) == 0
        result[[0, 100, -1]] += [1, np.nan, -1]
        assert values.count_wrong(result) == 3


@pytest.mark.parametrize("name", KINDS)
def test_misplaced_chunks_and_elements_show(name):
    known, inputs = simulated(name, 4)
    result = RESULTS[name](inputs, 1)
    for distance in (1, 64, result.size // 2):
        assert known[1].count_wrong(np.roll(result, distance)) > 0.99 * result.size
    if name in ("reduce_scatter", "alltoall"):
        assert known[1].count_wrong(RESULTS[name](inputs, 2)) > 0.99 * result.size


@pytest.mark.parametrize("name", KINDS)
def test_a_rank_that_is_taken_for_another_shows(name):
    known, inputs = simulated(name, 4)
    inputs[0] = inputs[3]
    assert known[1].count_wrong(RESULTS[name](inputs, 1)) >= CHUNK


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("op", ["sum", "mean", "max", "min"])
def test_every_dtype_and_operation_has_exact_results(op, dtype):
    known, inputs = simulated("allreduce", 3, DTYPES[dtype], op)
    result = getattr(inputs.astype(np.float64), op)(0).reshape(-1).astype(DTYPES[dtype])
    assert known[0].count_wrong(result) == 0
    # the middle rank has the mean
    assert known[0].count_wrong(inputs[1].reshape(-1)) == (0 if op == "mean" else result.size)


def test_sums_of_16384_ranks_are_exact_in_f32_and_miss_no_rank():
    ranks = 16_384
    known = KnownValues(KINDS["allreduce"], 16, F32, 0, ranks)
    x = np.empty(16, F32)
    total = np.zeros(16, F32)
    for known.rank in range(ranks):
        known.fill(x)
        total += x
    assert known.count_wrong(total) == 0
    assert known.count_wrong(total - x) == 16


def test_sums_that_cannot_be_exact_are_refused():
    KnownValues(KINDS["allreduce"], 1, DTYPES["bf16"], 0, 64)
    with pytest.raises(
        ValueError, match="expected at most 64 ranks for exact sums of bfloat16, got 65"
    ):
        KnownValues(KINDS["allreduce"], 1, DTYPES["bf16"], 0, 65)

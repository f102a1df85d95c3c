"""The value under a mask never enters a mean."""

import numpy as np
import pytest

import hpcai
from hpcai.errors import UsageError
from hpcai.reduce import by_name, robust, verify


def masked(size=2):
    values = np.ones(size, np.float32)
    values[0] = -999
    return np.ma.masked_equal(values, -999)


@pytest.mark.parametrize("size, compress", [(2, None), (300_000, None), (300_000, "fp8")])
@pytest.mark.parametrize("earlier_steps", [0, 1])
@pytest.mark.parametrize("overlaps", [False, True])
def test_a_masked_gradient_of_one_rank_is_refused_on_all(size, compress, earlier_steps, overlaps):
    def program(comm):
        reducer = hpcai.GradientReducer(comm, compress)

        def step(x):
            if overlaps:
                reducer.start({"w": x})
                reducer.wait()
            else:
                reducer.mean({"w": x})
            return x[0]

        for _ in range(earlier_steps):
            step(np.zeros(size, np.float32))
        x = masked(size) if comm.rank else np.ones(size, np.float32)
        with pytest.raises(UsageError, match=r"got MaskedArray; first assign x = x.filled\(0\)"):
            step(x)
        return step(np.ma.filled(x, 0))

    assert hpcai.run_threads(2, program) == pytest.approx([0.5, 0.5], rel=0.1)


def test_a_matrix_is_averaged():
    def program(comm):
        x = np.full((1, 2), float(comm.rank)).view(np.matrix)
        return hpcai.GradientReducer(comm).mean(x).tolist()

    assert hpcai.run_threads(2, program) == [[[0.5, 0.5]]] * 2


@pytest.mark.parametrize(
    "call",
    [
        lambda comm, x: comm.allreduce(x),
        lambda comm, x: comm.allreduce(x, out="new"),
        lambda comm, x: comm.iallreduce(x).wait(),
        lambda comm, x: comm.adopt(x),
        lambda comm, x: by_name("int8", 2).reduce(x, comm, None),
        lambda comm, x: robust.median().reduce(x, comm, None),
        lambda comm, x: verify.Verified(comm).allreduce(x),
    ],
    ids=["allreduce", "new", "iallreduce", "adopt", "codec", "robust", "verified"],
)
def test_other_calls_advise_to_fill_it(call):
    with pytest.raises(TypeError, match=r"x.filled\(0\)"):
        hpcai.run_threads(2, call, masked())


def test_ranks_compare_masks_and_not_what_lies_under_them():
    def program(comm):
        comm.require_same(x=np.ma.masked_array([comm.rank, 2], [True, False]))
        with pytest.raises(UsageError, match="expected the same on all ranks"):
            comm.require_same(x=np.ma.masked_array([1, 2], [comm.rank, False]))

    hpcai.run_threads(2, program)

"""Reducers refuse invalid arguments.

The reducers are found by introspection, so that a reducer without a case fails.
"""

import inspect

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.compress import cast
from hpcai.reduce.reducers import combine, integer_sum, policy, power_sgd, reproducible
from tests.support.guarded import assert_checked
from tests.support.reduce.reducers import REDUCERS

N = 300
MORE = {
    "error_feedback": combine.error_feedback(combine.by_sum(cast.bf16())),
    "policy": policy.policy(combine.by_gather(cast.bf16()), smallest=10, warmup=1),
    "power_sgd": power_sgd.power_sgd(2, [(0, (20, 10))]),
}
ALL = {
    name: reducer
    for name, reducer in REDUCERS.items()
    if not name.endswith(" own") and name != "exact"
} | MORE
ALONE = {("x", defect) for defect in ("first dim short", "first dim long", "empty")}
"""A reducer without a state takes an array of any length."""


def test_every_reducer_has_a_case():
    factories = {
        name
        for module in (combine, integer_sum, policy, power_sgd, reproducible)
        for name, value in vars(module).items()
        if inspect.isfunction(value)
        and value.__module__ == module.__name__
        and value.__annotations__.get("return") == "Reducer"
    }
    # exact is the communicator's all-reduce
    assert factories - {"exact"} == {name.split()[0] for name in ALL}


@pytest.mark.parametrize("name", ALL)
def test_arrays_that_are_not_flat_f32_are_refused(name):
    reducer = ALL[name]
    x = np.random.default_rng(0).normal(size=N).astype(np.float32)

    def program(comm):
        def reduce(x):
            reducer.reduce(x, comm, reducer.init(np.zeros(N, np.float32)))

        def keep(x, residual):
            reducer.keep(x, residual, comm, reducer.init(np.zeros(N, np.float32)))

        lengths = {("x", mistake) for mistake in ("first dim short", "first dim long", "empty")}
        assert_checked(reduce, {"x": x}, writes=["x"], skip=lengths)
        if reducer.keep is not None:
            assert_checked(keep, {"x": x, "residual": x.copy()}, writes=["x", "residual"])

    threads.run(1, program)


def test_hyper_parameters_have_names_and_ranges():
    for rank in (0, -1, 1.5, np.nan, None, True):
        with pytest.raises(ValueError, match="power_sgd: expected approximation_rank .* got"):
            power_sgd.power_sgd(rank, [])
    for arguments in ({"smallest": -1}, {"warmup": -1}, {"warmup": np.nan}):
        with pytest.raises(ValueError, match="policy: expected"):
            policy.policy(combine.exact(), **arguments)


def test_parts_that_do_not_cover_the_array_are_refused():
    exact = combine.exact()
    for parts in (
        [(slice(0, 3), exact), (slice(4, None), exact)],
        [(slice(1, None), exact)],
        [(slice(0, 4), exact), (slice(3, 9), exact)],
        [],
    ):
        with pytest.raises(ValueError, match="by_parts expected"):
            policy.by_parts(parts)
    short = policy.by_parts([(slice(0, 3), exact), (slice(3, 9), exact)])
    for n in (8, 10):
        with pytest.raises(ValueError, match=r"by_parts expected .* got"):
            threads.run(
                1,
                lambda comm, n=n: short.reduce(
                    np.zeros(n, np.float32), comm, short.init(np.zeros(9, np.float32))
                ),
            )


def test_seeds_of_factors_are_whole_numbers_below_2_to_the_64():
    for seed in (-1, 0.5, None, 2**64):
        with pytest.raises((TypeError, ValueError), match="a seed is .* got"):
            power_sgd.power_sgd(1, [(0, (3, 4))], seed=seed)

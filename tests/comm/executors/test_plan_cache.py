"""The limits of the cache of schedules."""

import pytest

from hpcai.comm.executors.plan_cache import Plan, PlanCache


@pytest.mark.parametrize(
    "plan, kept",
    [
        (Plan(None), 1024),
        (Plan(None, 2**10), 256 + 1),
        (Plan(None, extra_steps=2**10), 256 + 1),
        (Plan(None, 2**10, extra_steps=2**10), 128 + 1),
        (Plan(None, 2**20), 64 + 1),
        (Plan(None, extra_steps=2**20), 8 + 1),
    ],
)
def test_the_oldest_plans_go_before_a_new_one_enters_a_full_cache(plan, kept):
    cache = PlanCache()
    for key in range(1100):
        assert cache.keep(key, plan) is plan
    assert list(cache) == list(range(1100 - kept, 1100))

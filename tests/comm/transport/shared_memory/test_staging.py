"""The limits between staging and cross-memory attach: where they come from, and how the best limit
is chosen.
"""

import json

import pytest

from hpcai.comm import threads
from hpcai.comm.base import tuning_cache
from hpcai.comm.transport.shared_memory import staging
from hpcai.comm.transport.shared_memory.staging import DEFAULT_LIMITS, VENDOR_LIMITS
from hpcai.ops import native


@pytest.fixture
def cache(monkeypatch, tmp_path):
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))
    monkeypatch.delenv("HPCAI_STAGED_BYTES", raising=False)
    return tmp_path


@pytest.mark.parametrize("vendor", [*staging.VENDOR_LIMITS, ""])
def test_the_variable_overrides_tuned_limits_which_override_the_vendors(cache, monkeypatch, vendor):
    monkeypatch.setattr(tuning_cache, "vendor", lambda: vendor)
    few, more = staging.VENDOR_LIMITS.get(vendor, staging.DEFAULT_LIMITS)
    assert staging.limits(2) == (few, "untuned")
    assert [staging.limits(ranks)[0].allreduce for ranks in (3, 4)] == [few[0], more[0]]
    tuned = staging.Limits(1, 0, 3, 4, 12345)
    staging.save(tuned, 2)
    staging.save(staging.uniform_limits(0), 3)
    assert staging.limits(2) == (tuned, "tuned")
    assert staging.limits(3) == ((48 << 10,) * 4 + (96 << 10,), "tuned")  # pieces of 16 KiB
    assert staging.limits(4)[1] == "untuned"
    assert min(staging.limits(1024)[0]) == 16 << 20
    monkeypatch.setenv("HPCAI_STAGED_BYTES", "0")
    assert staging.limits(2) == (staging.uniform_limits(0), "$HPCAI_STAGED_BYTES")


WHOLE = staging.uniform_limits(8)._asdict()


@pytest.mark.parametrize(
    "entry",
    [
        *[json.dumps(WHOLE | {"broadcast": wrong}) for wrong in ("8", -1, True, None)],
        json.dumps({name: WHOLE[name] for name in list(WHOLE)[1:]}),
        '{"staged_bytes": 8}',
        "{}",
        "3",
        "[",
    ],
)
def test_an_invalid_cache_is_ignored(cache, entry):
    (cache / "node.json").write_text(f'{{"{staging.key(2)}": {entry}}}')
    assert staging.limits(2)[1] == "untuned"
    staging.save(staging.uniform_limits(7), 2)
    assert staging.limits(2) == (staging.uniform_limits(7), "tuned")


@pytest.mark.parametrize(
    "staged, reached, limit",
    [
        ([1, 2, 3], [2, 3, 4], 30),
        ([2, 3, 4], [1, 2, 3], 0),
        ([1, 2, 5], [2, 3, 4], 20),
        ([1, 2.1, 3, 9], [2, 2, 4, 5], 30),
        ([1, 9, 2.9, 9], [2, 2, 3, 5], 10),
    ],
)
def test_the_best_limit_costs_least_in_all(staged, reached, limit):
    assert staging.best_limit([10, 20, 30, 40][: len(staged)], staged, reached) == limit


@pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")
def test_all_ranks_use_the_limits_of_rank_0(monkeypatch):
    limits = iter(
        [staging.Limits(1, 2, 3, 4, 5), staging.uniform_limits(6), staging.uniform_limits(7)]
    )
    monkeypatch.setattr(staging, "limits", lambda ranks: (next(limits), "tuned"))
    assert threads.run(3, lambda comm: comm.staged_bytes) == [(1, 2, 3, 4, 5)] * 3


@pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")
def test_staged_up_to_sets_a_limit_temporarily(monkeypatch):
    monkeypatch.setenv("HPCAI_STAGED_BYTES", "5")

    def program(comm):
        with comm.staged_up_to(99):
            inside = comm.staged_bytes
        return inside, comm.staged_bytes

    assert threads.run(2, program) == [(staging.uniform_limits(99), staging.uniform_limits(5))] * 2
    with pytest.raises(ValueError, match="for ranks that share memory"):
        threads.run(1, lambda comm: comm.staged_up_to(3).__enter__())


def test_untuned_limits_are_powers_of_two_within_a_cache():
    for few, many in (*VENDOR_LIMITS.values(), DEFAULT_LIMITS):
        assert {*few, *many} <= {2**bits for bits in range(15, 24)}


def test_an_unknown_vendor_has_limits_between_those_of_the_known_ones():
    for column, limits in enumerate(DEFAULT_LIMITS):
        for limit, *known in zip(
            limits, *(row[column] for row in VENDOR_LIMITS.values()), strict=True
        ):
            assert min(known) <= limit <= max(known)

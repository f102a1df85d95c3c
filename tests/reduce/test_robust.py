"""The rules of --robust as reducers: against their definitions and against ByzFL, with arrays that
are not finite, and by name.
"""

import importlib.util
import sys

import numpy as np
import pytest

from bench.training import robust as bench
from hpcai.comm import threads
from hpcai.data import sources
from hpcai.errors import UsageError
from hpcai.reduce import robust

NAMES = ["clip", "clip:1.5", "centered", "centered:0.7", "median", "trimmed:1"]


def reduced(name, rounds):
    """Return the results of a reducer for arrays (rounds, ranks, n), which must be the same on all
    ranks.
    """

    def program(comm):
        reducer = robust.by_name(name)
        state = reducer.init(rounds[0, 0])
        means = []
        for vectors in rounds:
            mean, _, state = reducer.reduce(vectors[comm.rank].copy(), comm, state)
            means.append(mean)
        return np.array(means)

    first, *others = threads.run(rounds.shape[1], program)
    assert all(first.tobytes() == other.tobytes() for other in others)
    return first


def drawn(ranks, n, dtype):
    rng = np.random.default_rng(ranks)
    return (rng.standard_normal((3, ranks, n)) * rng.lognormal(-1, 1, (3, ranks, 1))).astype(dtype)


def by_definition(name, rounds):
    (base, _, argument) = name.partition(":")
    center = 0
    for vectors in rounds.astype(np.float64):
        if base in ("median", "trimmed"):
            yield (
                np.median(vectors, axis=0)
                if base == "median"
                else np.sort(vectors, axis=0)[1:-1].mean(0)
            )
            continue
        norms = np.linalg.norm(vectors - center, axis=1, keepdims=True)
        result = center + (
            (vectors - center) * np.minimum(1, float(argument or np.median(norms)) / norms)
        ).mean(0)
        center = result * (base == "centered")
        yield result


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    "ranks, n", [(3, 1), (4, 4100), (5, 33), (robust.MAX_NETWORK_ROWS + 1, 40)]
)
def test_a_rule_follows_its_definition(name, ranks, n, monkeypatch):
    monkeypatch.setattr(robust, "SEGMENT", 1)
    rounds = drawn(ranks, n, np.float64)
    np.testing.assert_allclose(reduced(name, rounds), list(by_definition(name, rounds)), atol=1e-12)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf, 3e38])
def test_one_rank_cannot_move_the_result_far(name, value):
    rounds = np.ones((2, 5, 9), np.float32)
    rounds[:, 1] = value
    assert np.abs(reduced(name, rounds)).max() < 1.01


@pytest.mark.parametrize("name", NAMES)
def test_nan_on_most_ranks_is_not_hidden(name):
    rounds = np.ones((1, 5, 4), np.float32)
    rounds[:, :3] = np.nan
    assert np.isnan(reduced(name, rounds)).all()


def test_too_few_ranks_for_trimming_give_the_median():
    rounds = drawn(4, 20, np.float32)
    np.testing.assert_array_equal(reduced("trimmed:3", rounds), reduced("median", rounds))


@pytest.mark.parametrize(
    "name",
    [
        "",
        "krum",
        "Median",
        "median:1",
        "trimmed",
        "trimmed:0",
        "trimmed:1.5",
        "clip:",
        "clip:0",
        "clip:-1",
        "centered:nan",
        pytest.param("clip:" + "9" * 400, id="infinite"),
    ],
)
def test_a_wrong_name_is_refused(name):
    with pytest.raises(UsageError, match=r"--robust.*expected"):
        robust.by_name(name)


@pytest.mark.parametrize(
    "maker, argument", [(robust.clip, 0.0), (robust.centered, np.nan), (robust.trimmed, -1)]
)
def test_a_wrong_argument_is_refused(maker, argument):
    with pytest.raises(ValueError, match="expected"):
        maker(argument)


@pytest.fixture
def _byzfl():
    pytest.importorskip("torch")
    if "byzfl" not in sys.modules and importlib.util.find_spec("byzfl") is None:
        pytest.skip("needs ByzFL: make oracle-test")


@pytest.mark.slow
@pytest.mark.usefixtures("_byzfl")
@pytest.mark.parametrize("name", [*NAMES, "trimmed:2"])
@pytest.mark.parametrize(
    "ranks, dtype, tolerance", [(10, np.float32, 1e-6), (7, np.float64, 1e-12)]
)
def test_a_rule_equals_byzfl(name, ranks, dtype, tolerance):
    rounds = drawn(ranks, 1003, dtype)
    rule = bench.their_rule(name)
    np.testing.assert_allclose(
        reduced(name, rounds), [rule(vectors) for vectors in rounds], rtol=0, atol=tolerance
    )


@pytest.mark.slow
@pytest.mark.usefixtures("_byzfl", "clean_environment")
@pytest.mark.parametrize(
    "rule, attack", list(zip(bench.RULES[1:], list(bench.ATTACKS)[1:], strict=True))
)
def test_training_under_attack_is_as_accurate_as_with_byzfl(rule, attack):
    digits = sources.load("digits", None, None, ())
    ours, theirs = (side(digits, rule, attack, 60) for side in (bench.ours, bench.theirs))
    assert ours > 0.4
    assert abs(ours - theirs) <= 0.01


def test_an_array_that_is_not_finite_counts_as_zeros():
    assert reduced("clip", np.float32([[[3], [np.nan], [6]]])) == 3


def test_trimming_nothing_gives_the_mean():
    def program(comm):
        return robust.trimmed(0).reduce(np.float32([3 * comm.rank**2]), comm, None).mean

    assert threads.run(3, program) == [5] * 3


def test_the_correct_ranks_must_be_a_majority():
    assert list(map(robust.min_ranks, ["median", "clip:4", "trimmed:3"])) == [3, 3, 7]

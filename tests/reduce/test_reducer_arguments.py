"""Each argument by which a reducer is made changes what arrives, as documented."""

import numpy as np
import pytest

import hpcai
from hpcai.reduce.reducers.codec_table import by_name
from hpcai.reduce.reducers.combine import exact
from hpcai.reduce.reducers.policy import by_parts, policy

N = 4096


def gradients(rank, step=0):
    return np.random.default_rng([rank, step]).normal(size=N).astype(np.float32)


def arrived(make, steps=1, ranks=2, same=True):
    """What each of some steps delivers; same: whether the gradients stay as they are."""

    def program(comm):
        reducer = make(ranks)
        state = reducer.init(np.zeros(N, np.float32))
        means = []
        for step in range(steps):
            done = reducer.reduce(gradients(comm.rank, step * (not same)), comm, state)
            means.append(np.array(done.mean))
            state = done.state
        return means

    results = hpcai.run_threads(ranks, program)
    assert all(
        np.array_equal(mean, other)
        for means in results
        for mean, other in zip(means, results[0], strict=True)
    )
    return results[0]


MEAN = (gradients(0) + gradients(1)) / 2


@pytest.mark.parametrize("name", ["randomk:0.1", "powersgd:2"])
def test_the_seed_determines_random_choices(name):
    means = [
        arrived(lambda ranks, seed=seed: by_name(name, ranks, [(0, (64, 64))], seed=seed))[0]
        for seed in (0, 0, 1)
    ]
    assert np.array_equal(means[0], means[1])
    assert abs(means[0] - means[2]).max() > 0.1


@pytest.mark.parametrize("name", ["topk:0.25", "int4", "sign"])
def test_the_residual_is_delivered_later_only_with_feedback(name):
    with_it, without = (
        arrived(lambda ranks, on=on: by_name(name, ranks, feedback=on), 12) for on in (True, False)
    )
    off = [
        np.linalg.norm(np.mean(means, 0) - MEAN) / np.linalg.norm(MEAN)
        for means in (with_it, without)
    ]
    assert off[0] < off[1] / 2
    assert all(np.array_equal(mean, without[0]) for mean in without)


@pytest.mark.parametrize(
    ("name", "kept"),
    [("topk:0.25", 0.25), ("topk:0.05", 0.05), ("randomk:0.5", 0.5), ("randomk:0.125", 0.125)],
)
def test_a_ratio_is_the_share_that_each_rank_sends(name, kept):
    means = arrived(lambda ranks: by_name(name, ranks), ranks=1)[0]
    assert np.count_nonzero(means) / N == pytest.approx(kept, abs=0.01)
    sent = means != 0
    assert np.array_equal(means[sent], gradients(0)[sent])
    if name.startswith("topk"):
        assert abs(gradients(0)[sent]).min() >= abs(gradients(0)[~sent]).max()


def test_compression_begins_after_the_warm_up_and_for_long_arrays():
    for warmup in (0, 2):
        means = arrived(
            lambda ranks, warmup=warmup: policy(by_name("sign", ranks), smallest=N, warmup=warmup),
            4,
        )
        assert [bool(np.allclose(mean, MEAN, atol=1e-6)) for mean in means] == [True] * warmup + [
            False
        ] * (4 - warmup)
    means = arrived(lambda ranks: policy(by_name("sign", ranks), smallest=N + 1, warmup=0), 2)
    assert all(np.allclose(mean, MEAN, atol=1e-6) for mean in means)


@pytest.mark.parametrize(
    ("option", "exact_steps"),
    [({}, 0), ({"warmup_steps": 2}, 2), ({"min_elements": N + 1}, 4)],
    ids=["default", "warmup_steps", "min_elements"],
)
def test_gradient_reducer_compresses_after_the_warm_up_and_long_arrays(option, exact_steps):
    def program(comm):
        reducer = hpcai.GradientReducer(comm, "fp8", **option)
        return [np.allclose(reducer.mean(gradients(comm.rank)), MEAN, atol=1e-6) for _ in range(4)]

    assert hpcai.run_threads(2, program) == [[step < exact_steps for step in range(4)]] * 2


def test_each_part_has_its_own_reducer_and_residual():
    cuts = [slice(0, 1000), slice(1000, 3000), slice(3000, N)]

    def make(ranks):
        kinds = (by_name("sign", ranks), exact(), by_name("topk:0.5", ranks))
        return by_parts(list(zip(cuts, kinds, strict=True)))

    means = arrived(make, 12)
    assert all(np.allclose(mean[cuts[1]], MEAN[cuts[1]], atol=1e-6) for mean in means)
    assert len(np.unique(abs(means[0][cuts[0]]))) < 100 < len(np.unique(abs(means[0][cuts[2]])))
    mean = np.mean(means, 0)
    for cut in (cuts[0], cuts[2]):
        assert not np.allclose(means[0][cut], MEAN[cut], atol=1e-2)
        assert np.linalg.norm((mean - MEAN)[cut]) < 0.6 * np.linalg.norm((means[0] - MEAN)[cut])


def test_each_part_counts_its_own_arrays():
    cuts = slice(0, 2000), slice(2000, N)

    def make(ranks):
        return by_parts(
            [
                (cut, policy(by_name("sign", ranks), warmup=warmup))
                for cut, warmup in zip(cuts, (2, 1), strict=True)
            ]
        )

    exactly = [
        [bool(np.allclose(mean[cut], MEAN[cut], atol=1e-6)) for cut in cuts]
        for mean in arrived(make, 3)
    ]
    assert exactly == [[True, True], [True, False], [False, False]]


def test_the_residual_is_that_of_all_parts():
    cuts = slice(0, 2000), slice(2000, N)
    reducer = by_parts([(cut, by_name("topk:0.25", 1)) for cut in cuts])

    def program(comm):
        x = gradients(0)
        done = reducer.reduce(x, comm, reducer.init(x))
        return np.array(done.mean), np.array(done.residual)

    ((mean, residual),) = hpcai.run_threads(1, program)
    assert np.allclose(mean + residual, gradients(0))
    assert all(residual[cut].any() for cut in cuts)

"""Loaders lose and repeat no sample, and reducers no gradient, across resumes and failures."""

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.errors import RanksLost
from tests.support.run.helpers import after_failure, refusal, tracking, train

PAIRS = [(1, 2), (2, 3), (3, 3), (4, 1)]


@pytest.fixture
def source(tmp_path):
    path = tmp_path / "x.npy"
    np.save(path, np.arange(10))
    return path


def loader_of(source, comm, **settings):
    return hpcai.data.loader(source, 4, comm, seed=1, workers=0, **settings)


def global_batch(batches, comm):
    (own,) = next(batches).values()
    return np.concatenate(comm.allgather_object(own)).ravel().tolist()


def undisturbed(source, count, **settings):
    alone = threads.alone()
    loader = loader_of(source, alone, **settings)
    batches = (batch for _ in range(count) for batch in loader)
    return [global_batch(batches, alone) for _ in range(count)]


@pytest.mark.parametrize(("before", "after"), PAIRS)
def test_a_loader_resumes_with_the_next_batch(tmp_path, source, before, after):
    def make(comm):
        return {"loader": loader_of(source, comm), "seen": []}

    def step(state, number, comm):
        state["seen"].append(global_batch(state["loader"].endless(), comm))

    train(tmp_path / "run", before, make, step, before + 1)
    assert train(tmp_path / "run", after, make, step, 8)[0]["seen"] == undisturbed(source, 8)


def test_a_loader_of_other_files_is_refused(tmp_path, source):
    program = tracking(tmp_path / "run", lambda comm: {"loader": loader_of(source, comm)})
    threads.run(2, program)
    np.save(source, np.arange(11))
    assert "state was saved: they had 10 samples" in refusal(2, program)


@pytest.mark.parametrize("settings", [{}, {"drop_last": True}, {"cache": False, "shuffle": False}])
@pytest.mark.parametrize("done", [1, 2, 3])
@pytest.mark.parametrize("iterator", ["endless", "generator"])
@pytest.mark.each_value
def test_an_iterator_goes_on_among_the_survivors(source, settings, done, iterator):
    held = {}

    def epochs(loader):
        while True:
            yield from loader

    def make(comm):
        loader = loader_of(source, comm, **settings)
        held[loader] = loader.endless() if iterator == "endless" else epochs(loader)
        for _ in range(done):
            next(held[loader])
        return {"data": {"train": loader}}

    def attempt(values, comm):
        next(held[values["data"]["train"]])

    def then(values, comm):
        return [global_batch(held[values["data"]["train"]], comm) for _ in range(5)]

    assert (
        after_failure(3, [0], make, attempt, then)
        == [undisturbed(source, done + 5, **settings)[done:]] * 2
    )


def test_a_loader_of_some_ranks_does_not_survive(source):
    with pytest.raises(RanksLost, match="loader cannot go on with other ranks"):
        after_failure(
            4,
            [3],
            lambda comm: {"loader": loader_of(source, comm.split(comm.rank // 2))},
            lambda *_: None,
            None,
        )


def gradient(number, rank):
    rng = np.random.default_rng([number, rank])
    return {
        "w": rng.normal(size=(40, 30)).astype(np.float32),
        "b": rng.normal(size=7).astype(np.float32),
    }


def reducing(compress):
    def make(comm):
        zeros = {"w": np.zeros((40, 30)), "b": np.zeros(7)}
        return {
            "reducer": hpcai.GradientReducer(comm, compress=compress, min_elements=0),
            "lag": zeros,
        }

    return make


def reduce_step(state, number, comm):
    """Add to `lag` what the reducer has not delivered of the true mean."""
    mean = state["reducer"].mean(gradient(number, comm.rank))
    for key, lag in state["lag"].items():
        lag += (
            np.mean([gradient(number, rank)[key] for rank in range(comm.size)], axis=0) - mean[key]
        )


@pytest.mark.parametrize(("before", "after"), PAIRS)
def test_a_reducer_still_owes_what_it_has_not_delivered(tmp_path, before, after):
    def step(state, number, comm):
        reduce_step(state, number, comm)
        owed = state["reducer"].owed()
        for key, lag in state["lag"].items():
            np.testing.assert_allclose(owed[key], lag, atol=1e-5)

    assert (
        np.abs(train(tmp_path, before, reducing("int8"), step, 2)[0]["lag"]["w"]).max() > 1e-3
        or before == 1
    )
    train(tmp_path, after, reducing("int8"), step, 4)


@pytest.mark.parametrize("compress", ["none", "int8", "powersgd:2"])
def test_a_reducer_on_the_same_ranks_continues_bit_for_bit(tmp_path, compress):
    expected = train(None, 2, reducing(compress), reduce_step, 4)[0]["lag"]
    train(tmp_path, 2, reducing(compress), reduce_step, 2)
    assert np.array_equal(
        train(tmp_path, 2, reducing(compress), reduce_step, 4)[0]["lag"]["w"], expected["w"]
    )


@pytest.mark.parametrize("rank_with_errors, is_owed", [(0, True), (1, False)])
def test_only_the_residuals_of_a_failed_rank_are_lost(rank_with_errors, is_owed):
    def make(comm):
        reducer = hpcai.GradientReducer(comm, compress="topk:0.1", min_elements=0)
        reducer.mean(np.linspace(1, 2, 1000, dtype=np.float32) * (comm.rank == rank_with_errors))
        return {"reducer": reducer}

    def then(values, comm):
        return values["reducer"].owed(np.zeros(1000, np.float32))

    for owed in after_failure(3, [1], make, lambda values, comm: None, then):
        assert np.count_nonzero(owed) == pytest.approx(900 * is_owed, rel=0.01)


def test_a_reducer_goes_on_among_the_survivors():
    def then(values, comm):
        return values["reducer"].mean(
            {"w": np.full((40, 30), comm.rank, np.float32), "b": np.zeros(7, np.float32)}
        )["w"]

    for mean in after_failure(
        3, [1], reducing("int8"), lambda values, comm: reduce_step(values, 0, comm), then
    ):
        np.testing.assert_allclose(mean, 0.5, atol=1e-6)


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (
            lambda comm: [hpcai.GradientReducer(comm)],
            "x[0]: expected state that can be saved, got a GradientReducer inside",
        ),
        (
            lambda comm: hpcai.GradientReducer(threads.alone()),
            "x: expected state of the run's ranks",
        ),
    ],
)
def test_a_reducer_that_cannot_be_tracked_is_refused(make, words):
    assert words in refusal(2, tracking(None, lambda comm: {"x": make(comm)}))


def test_a_loader_of_one_rank_keeps_its_whole_batches(source):
    def make(comm):
        return {"loader": loader_of(source, threads.alone())}

    def then(values, comm):
        return global_batch(iter(values["loader"]), threads.alone())

    assert after_failure(3, [1], make, lambda *_: None, then) == undisturbed(source, 1) * 2

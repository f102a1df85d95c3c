"""`fit` reads rank 0's rows: other ranks may shuffle and split the same rows, but may not have
shards.
"""

import numpy as np
import pytest

import hpcai
from hpcai import data
from hpcai.data.in_memory.rank_rows import require_no_shards
from hpcai.errors import DataError

X = np.random.default_rng(0).normal(size=(200, 3))
Y = (X[:, 0] > 0).astype(int)


def split(rank):
    order = np.random.default_rng(rank).permutation(len(X))
    return X[order[:160]], Y[order[:160]], X[order[160:]], Y[order[160:]]


def scaled(rank):
    x, y, x_test, y_test = split(rank)
    return (x - x.mean(0)) / x.std(0), y, (x_test - x.mean(0)) / x.std(0), y_test


def frame(rank):
    pandas = pytest.importorskip("pandas")
    return pandas.DataFrame({"a": X[:, 0], "y": np.array(["no", "yes"])[Y]}).sample(
        frac=1, random_state=rank
    )


SAME = {
    "shuffled": lambda rank: (X[:: 1 - 2 * rank], Y[:: 1 - 2 * rank]),
    "split": split,
    "lists": lambda rank: [part.tolist() for part in split(rank)],
    "by name": lambda rank: dict(zip(("x", "y", "x_test", "y_test"), split(rank), strict=True)),
    "a data set": lambda rank: data.from_arrays(*split(rank)),
    "a frame": frame,
    "a frame and its label": lambda rank: (frame(rank), "y"),
    "a frame and labels": lambda rank: (frame(rank)[["a"]], frame(rank)["y"]),
}
SHARDS = {
    "test rows kept aside": lambda rank: split(rank)[:2],
    "scaled after the split": scaled,
    "shards that overlap": lambda rank: (X[50 * rank :][:150], Y[50 * rank :][:150]),
    "shards of small quantities": lambda rank: (1e-12 * X[rank::2], 1e-12 * X[rank::2, 0]),
    "shards": lambda rank: (X[rank::2], Y[rank::2]),
    "shards with equal labels": lambda rank: (X[rank::2], Y[:100]),
    "shards and common test rows": lambda rank: (
        X[rank:100:2],
        np.roll(Y[:50], rank),
        X[100:],
        Y[100:],
    ),
    "shards of both parts": lambda rank: tuple(part[rank::2] for part in split(0)),
    "other targets": lambda rank: (X, Y + 2 * rank),
    "no pairs": lambda rank: (X[rank::2],),
}


@pytest.mark.parametrize("name", SAME)
def test_the_same_rows_are_taken(name):
    of_ranks = [SAME[name](rank) for rank in (0, 1, 0)]
    hpcai.run_threads(3, lambda comm: require_no_shards(comm, of_ranks[comm.rank], "do this"))


@pytest.mark.parametrize("name", SHARDS)
def test_shards_are_refused_on_all_ranks(name):
    def program(comm):
        with pytest.raises(DataError, match="rank 1 has other arrays than rank 0; do this"):
            require_no_shards(comm, SHARDS[name](comm.rank), "do this")

    hpcai.run_threads(2, program)


def test_fit_trains_on_the_split_of_rank_0(tmp_path):
    def fit(of_rank):
        return hpcai.run_threads(
            2,
            lambda comm: hpcai.fit("softmax", of_rank(comm.rank), comm, steps=3, run_dir=tmp_path),
        )[0]

    np.testing.assert_equal(fit(split).parameters, fit(lambda rank: split(0)).parameters)

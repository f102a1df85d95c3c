"""Subsets of an index."""

import numpy as np
import pytest

from tests.data.loading import files


def ids_of(index):
    return [
        i
        for block in range(len(index.rows))
        for part in index.read(block)
        for i in part["id"].tolist()
    ]


@pytest.mark.parametrize("seed", range(3))
def test_subsets_compose(tmp_path, seed):
    index = whole = files.alone(files.parquet(tmp_path, [200], 4)).feed.index
    ids = np.arange(200)
    rng = np.random.default_rng(seed)
    for _ in range(2):
        chosen = np.flatnonzero(rng.random(len(ids)) < 0.8)
        assert ids_of(index.subset(chosen, invert=True)) == np.delete(ids, chosen).tolist()
        index = index.subset(chosen)
        ids = ids[chosen][index.starts[2] :]
        index = index.of_blocks(np.arange(2, len(index.rows)))
        assert ids_of(index) == ids.tolist() == index.original_numbers(np.arange(len(ids))).tolist()
    assert index.describe(9).endswith(f"sample {ids[9]}")
    assert index.size / whole.size == pytest.approx(len(ids) / 200, rel=0.1)

"""After ranks are lost, the survivors' residuals keep their weight in the mean gradient, on any
number of ranks.
"""

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.train.state import transfer
from hpcai.train.step import train_step
from tests.support.train.loop import options
from tests.support.train.planned import load, new_replica
from tests.support.train.transfer import part_of_the_mean

CODECS = ["int8", "sign", "powersgd:2", "topk:0.1", "int8sum", "bf16", "dynamiq"]


@pytest.mark.slow
@pytest.mark.parametrize("compress", CODECS)
@pytest.mark.parametrize("before, live, after", [(3, 2, 2), (4, 1, 1), (3, 2, 5), (3, 3, 3)])
def test_residuals_keep_their_weight_on_another_number_of_ranks(
    tmp_path, compress, before, live, after
):
    flags = [
        "--hidden",
        "24",
        "--batch",
        "64",
        "--checkpoint-steps",
        "0",
        "--compress",
        compress,
        "--compress-smallest",
        "1",
    ]
    chosen = options(tmp_path, *flags)

    def program(comm):
        dataset = load(chosen, comm)
        at_first, then = (comm.split(0 if comm.rank < size else None) for size in (before, after))
        replica = new_replica(chosen, dataset, at_first) if at_first is not None else None
        share = slice(10 * comm.rank, 10 * comm.rank + 10)
        for at in range(5 if replica is not None else 0):
            train_step(
                replica,
                dataset.x_train[share].astype("f4"),
                dataset.y_train[share],
                10 * before,
                at,
                0.1,
            )
        if then is None:
            return None
        fresh = new_replica(chosen, dataset, then)
        survivor = replica if comm.rank < live else None
        was = part_of_the_mean(survivor or fresh)
        transfer.carry_over(survivor, fresh, set(range(live)))
        return part_of_the_mean(fresh), was

    pairs = [pair for pair in threads.run(max(before, after), program) if pair is not None]
    assert len(pairs) == after
    assert all(was.any() for _, was in pairs[:live])
    now, was = np.sum(pairs, axis=0)
    np.testing.assert_allclose(now, was, rtol=1e-5, atol=1e-5 * np.abs(was).max())

"""The stored states of codec objects load, also where a codec's state has another form."""

import numpy as np
import pytest

from hpcai import GradientReducer, compress
from hpcai.comm import threads

RANKS = 3


def stored_state(name, codec_state, rank):
    """Return a `state_dict` of format 1, with the residuals 0.5 and -0.5 on each rank."""
    settings = {"min_elements": 0, "warmup_steps": 0, "bucket_bytes": 25 << 20, "seed": 0}
    meta = {
        "format": 1,
        "ranks": RANKS,
        "shapes": {"grads['w']": [2]},
        "settings": {"compress": name, **settings},
        "counters": [[1, [None, codec_state]]],
        "choice": "",
    }
    own = {"spans": np.array([0, 16, RANKS]), "values": np.float32([0.5, -0.5] + [0] * 14)}
    return {"rank": rank, "meta": meta, "shared": {}, "own": own}


@pytest.mark.promise
@pytest.mark.parametrize(
    "name, codec_state",
    # The state of fp16 is that of `by_sum`, and its reducer is `by_scatter`.
    [("bf16", None), ("fp16", None), ("fp8", [0, 0, None]), ("int8", [0, 0, None])],
)
def test_a_stored_residual_joins_the_next_mean(name, codec_state):
    def program(comm):
        reducer = GradientReducer(comm, getattr(compress, name)(), min_elements=0)
        reducer.load_state_dict(stored_state(name, codec_state, comm.rank))
        return reducer.mean({"w": np.zeros(2, np.float32)})["w"]

    for mean in threads.run(RANKS, program):
        np.testing.assert_allclose(mean, [0.5, -0.5], rtol=1e-6)

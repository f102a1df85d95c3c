"""What reduce/test_reducers.py shares with other tests."""

import numpy as np

from hpcai.compress import cast, dynamiq, quantize, random_k, sign, top_k
from hpcai.compress.codec import Codec
from hpcai.reduce.reducers.combine import by_gather, by_scatter, by_sum, exact
from hpcai.reduce.reducers.integer_sum import integer_sum
from hpcai.reduce.reducers.policy import by_parts
from hpcai.reduce.reducers.power_sgd import power_sgd
from hpcai.reduce.reducers.reproducible import reproducible

OWN = Codec("own", lambda x, state: ((np.round(x, 1),), state), lambda payload, n: payload[0])

REDUCERS = {
    "exact": exact(),
    "by_sum bf16": by_sum(cast.bf16()),
    "by_sum random_k": by_sum(random_k(0.2)),
    **{
        f"{way.__name__} {codec.name}": way(codec)
        for way in (by_gather, by_scatter)
        for codec in (
            cast.bf16(),
            cast.fp16(),
            quantize.int8(),
            quantize.int4(stochastic=True),
            quantize.fp8(),
            sign(),
            OWN,
        )
    },
    "by_gather dynamiq": by_gather(dynamiq(3)),
    "by_scatter dynamiq": by_scatter(dynamiq()),
    "by_gather top_k": by_gather(top_k(0.05)),
    "by_scatter top_k": by_scatter(top_k(0.05)),
    "power_sgd of no matrix": power_sgd(2, []),
    "integer_sum": integer_sum(),
    "reproducible": reproducible(),
    "by_parts": by_parts(
        [
            (slice(0, 3), exact()),
            (slice(3, 3), exact()),
            (slice(3, None), by_gather(quantize.int8())),
        ]
    ),
}

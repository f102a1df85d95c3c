"""Options of gossip change how near replicas come to each other, by the weights of plain
arithmetic.
"""

import numpy as np
import pytest

import hpcai
from hpcai.common import arena
from tests.support.strategies.replicas import own
from tests.support.train.known_gradient import BEGIN, SAMPLES, Nearest, X
from tests.support.train.loop import final, options, train

pytestmark = pytest.mark.usefixtures("clean_environment")


def replicas(folder, ranks, **options):
    """What each replica has at the end, and where it would have gone by itself in a single step."""
    seen = {}

    def run(comm):
        model = Nearest()
        computes = model.loss_and_gradients

        def noting(parameters, x, target):
            seen[comm.rank] = x.mean(0)  # of the step, which comes after a trial
            return computes(parameters, x, target)

        model.loss_and_gradients = noting
        model.loss = lambda parameters, x, target: 0.0
        settings = {
            "batch": SAMPLES,
            "steps": 1,
            "optimizer": "sgd",
            "lr": 0.5,
            "run_dir": str(folder),
        }
        hpcai.fit(model, (X, np.zeros(SAMPLES), X[:2], np.zeros(2)), comm, **(settings | options))

    hpcai.run_threads(ranks, run)
    begin = np.concatenate([BEGIN["matrix"].ravel(), BEGIN["vector"]])
    unmixed = [begin - 0.5 * (begin - seen[rank]) for rank in range(ranks)]
    arrays = (
        arena.views(flat, arena.layout({"matrix": (4,), "vector": (2,)}))
        for flat in own(folder, "params")
    )
    return np.array([np.concatenate([*named.values()]) for named in arrays]), np.array(unmixed)


@pytest.mark.parametrize("rate", [0.25, 0.75])
def test_the_gossip_rate_sets_how_far_a_replica_moves(tmp_path, rate):
    options = {
        "strategy": "gossip:ring",
        "compress": "int8",
        "compress_smallest": 0,
        "gossip_rate": rate,
    }
    mixed, unmixed = replicas(tmp_path, 2, **options)
    mean = unmixed.mean(0)
    assert np.allclose(mixed, unmixed + rate * (mean - unmixed), atol=0.05)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "weights"),
    [
        # of a replica, the next one, the one opposite, the one before
        ({"strategy": "gossip:ring"}, [1 / 3, 1 / 3, 0, 1 / 3]),
        ({"strategy": "gossip:exp"}, [1 / 2, 1 / 2, 0, 0]),
        ({"strategy": "gossip:complete"}, [1 / 4] * 4),
        ({"strategy": "gossip:ring", "global_every": 1}, [1 / 4] * 4),
        ({"strategy": "gossip:ring", "global_every": 2}, [1 / 3, 1 / 3, 0, 1 / 3]),
        ({"strategy": "local:1"}, [1 / 4] * 4),
        ({"strategy": "local:2"}, [1, 0, 0, 0]),
        ({"strategy": "local:2", "strategy_warmup_steps": 1}, [1 / 4] * 4),
    ],
    ids=str,
)
def test_the_topology_sets_the_mixing_weights(tmp_path, options, weights):
    mixed, unmixed = replicas(tmp_path, 4, **options)
    expected = sum(weight * np.roll(unmixed, -i, 0) for i, weight in enumerate(weights))
    assert np.allclose(mixed, expected, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("compress", ["randomk:0.3", "powersgd:2", "int8"])
def test_compression_of_several_buckets_resumes_its_counters(tmp_path, compress):
    """Each bucket has counters of its own: of its random choices and of its warm-up."""
    flags = [
        "--hidden",
        "32,32",
        "--overlap",
        "always",
        "--bucket-bytes",
        "4000",
        "--compress",
        compress,
        "--compress-smallest",
        "1",
    ]
    flags += ["--compress-warmup-steps", "3", "--checkpoint-steps", "2", "--resume", "auto"]
    train(2, options(tmp_path, *flags, "--steps", "6", run="at once"))
    for steps in "2", "6":
        train(2, options(tmp_path, *flags, "--steps", steps, run="in parts"))
    assert np.array_equal(
        final(tmp_path, "at once")["params"], final(tmp_path, "in parts")["params"]
    )

"""Replicas that differ between steps: they resume bit for bit, on other ranks and by other
strategies, and fail together.
"""

import json
import threading

import numpy as np
import pytest

import hpcai
from hpcai.errors import NonFiniteError, UsageError
from hpcai.strategies.decentralized.topology import TOPOLOGIES
from hpcai.train.options import compatibility, parser
from tests.support.strategies.replicas import assert_refused, opened, own
from tests.support.train.loop import after_gradients, final, options, train

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

STREAMING = "diloco:8 --fragments 2 --delay 6 --compress int8 --compress-smallest 100"
KINDS = [
    "local:5",
    "diloco:8 --optimizer adamw",
    STREAMING,
    "diloco:6 --compress powersgd:2 --compress-smallest 1 --fragments 3",
    "diloco:7 --strategy-warmup-steps 14 --dtype bf16",
    "gossip:matching --global-every 9",
    "gossip:ring --compress int4",
    "gossip:ring --compress randomk:0.2 --strategy-warmup-steps 10",
]


@pytest.mark.parametrize("strategy", KINDS)
def test_a_resumed_run_equals_the_undisturbed_run_bitwise(tmp_path, strategy, monkeypatch):
    """17 steps end within a round, and with a delay while fragments are in flight.

    The time of sync points changes nothing.
    """
    flags = ["--hidden", "16", "--checkpoint-steps", "10", "--strategy", *strategy.split()]
    whole = train(3, options(tmp_path, *flags, "--steps", "30", run="whole"))
    monkeypatch.setattr("hpcai.train.training.SYNC_INTERVAL_S", 0.0)
    train(3, options(tmp_path, *flags, "--steps", "17", run="cut"))
    assert any(
        not np.array_equal(params, own(tmp_path / "cut", "params")[0])
        for params in own(tmp_path / "cut", "params")
    )
    went_on = train(3, options(tmp_path, *flags, "--steps", "30", "--resume", "auto", run="cut"))
    resumed = opened(tmp_path / "cut")
    expected = opened(tmp_path / "whole")
    assert resumed.dtypes == expected.dtypes
    for name in expected.dtypes:
        assert resumed.read_full(name, 0).tobytes() == expected.read_full(name, 0).tobytes(), name
    assert went_on["epoch_losses"] == whole["epoch_losses"]
    assert went_on["test_accuracy"] == whole["test_accuracy"]
    steps = [
        json.loads(line)["step"]
        for line in (tmp_path / "cut" / "metrics.jsonl").read_text().splitlines()
    ]
    assert steps == list(range(1, 31))


CHAINS = [
    [(2, "sync"), (3, "local:4"), (3, "sync")],
    [(4, "diloco:8 --delay 3"), (2, "diloco:8 --delay 3"), (2, "diloco:5 --fragments 2 --delay 3")],
    [(2, "gossip:ring --compress int8"), (3, "gossip:ring --compress int8"), (1, "diloco:3")],
    [(3, "diloco:8 --compress int8"), (2, "sync --zero 1"), (4, "gossip:exp")],
]


@pytest.mark.parametrize("chain", CHAINS)
def test_a_run_resumes_with_other_ranks_or_another_strategy(tmp_path, chain):
    for i, (ranks, strategy) in enumerate(chain, start=1):
        flags = (
            f"--hidden 16 --optimizer adamw --lr 0.01 --steps {30 * i} --resume auto --strategy "
            f"{strategy}"
        )
        summary = train(ranks, options(tmp_path, *flags.split()))
    assert summary["test_accuracy"] > 0.8


def test_checkpoint_and_metrics_are_of_the_mean_of_all_replicas(tmp_path):
    summary = train(
        3, options(tmp_path, "--hidden", "16", "--steps", "23", "--strategy", "local:20")
    )
    replicas = own(tmp_path / "run", "params")
    assert len(replicas) == 3
    mean = np.mean(replicas, axis=0, dtype=np.float64)
    np.testing.assert_allclose(final(tmp_path)["params"], mean, atol=1e-7)
    assert max(np.abs(params - mean).max() for params in replicas) > 1e-4
    assert summary["weight_norm"] == pytest.approx(np.linalg.norm(mean), rel=1e-6)
    assert hpcai.load(tmp_path / "run").parameters.keys() == {
        f"linear{i}.{key}" for i in (1, 2) for key in ("weight", "bias")
    }


def test_losses_of_all_steps_are_those_of_the_global_batch(tmp_path):
    flags = [
        "--model",
        "softmax",
        "--steps",
        "5",
        "--dtype",
        "f64",
        "--optimizer",
        "sgd",
        "--lr",
        "1e-9",
    ]
    for run, strategy in (("sync", "sync"), ("local", "local:3"), ("gossip", "gossip:ring")):
        train(3, options(tmp_path, *flags, "--strategy", strategy, run=run))
    losses = [
        [
            json.loads(line)["loss"]
            for line in (tmp_path / run / "metrics.jsonl").read_text().splitlines()
        ]
        for run in ("sync", "local", "gossip")
    ]
    np.testing.assert_allclose(losses[1:], [losses[0]] * 2, rtol=1e-8)


@pytest.mark.parametrize(
    "strategy", ["local:4", "diloco:8 --delay 2", "gossip:ring", "gossip:ring --compress int8"]
)
def test_a_replica_that_is_not_finite_ends_all_with_its_message(tmp_path, monkeypatch, strategy):
    """One rank's gradient is NaN once; the others are somewhere else then, and must not wait for
    it.
    """
    steps = []

    def spoilt(name, grads):
        if name == "linear1" and threading.current_thread().name == "rank 1":
            steps.append(name)
            if len(steps) == 6:
                grads["weight"][0, 0] = np.nan

    after_gradients(monkeypatch, spoilt)
    with pytest.raises(NonFiniteError, match="the gradient of linear1.weight became nan in step 6"):
        train(
            3, options(tmp_path, "--hidden", "16", "--steps", "20", "--strategy", *strategy.split())
        )


def test_weighted_classes_and_compression_are_learned_too(tmp_path):
    for i, more in enumerate(
        ("--class-weights balanced", "--compress sign --compress-smallest 1 --optimizer sgd")
    ):
        flags = f"--hidden 32 --epochs 4 --strategy local:4 {more}".split()
        assert train(2, options(tmp_path, *flags, run=str(i)))["test_accuracy"] > 0.85


REFUSED = [
    (
        "other",
        "--strategy: expected one of sync, local:H, diloco:H, gossip:async, gossip:TOPOLOGY, "
        "ps:MODE, hogwild; got 'other'",
    ),
    ("local", "--strategy local: expected a number of steps from 1, as in local:32; got 'local'"),
    ("gossip", "--strategy gossip: expected one of ring, exp"),
    ("sync:3", "--strategy: expected one of sync"),
    ("locl:3", "(is local meant?)"),
    (
        "local:0",
        "--strategy local: expected a number of steps from 1, as in local:32; got 'local:0'",
    ),
    ("diloco:1.5", "expected a number of steps"),
    (
        "gossip:rign",
        "expected one of ring, exp, matching, complete, async; got 'gossip:rign' (is ring meant?)",
    ),
    ("diloco:8 --delay 8", "--delay 8 needs rounds of at least 9 steps, got --strategy diloco:8"),
    ("local:4 --fragments 5", "--fragments 5 needs rounds of at least 5 steps"),
    ("local:4 --zero 1", "needs --zero 0, got --zero 1"),
    ("local:4 --compress reproducible", "does not work with --compress reproducible"),
    ("local:4 --compress auto", "does not work with --compress auto"),
    ("local:4 --dtype f16", "needs --dtype f32, f64 or bf16, got --dtype f16"),
    *(
        (f"{strategy} {option}", words)
        for strategy in ("local:4", "diloco:4", "gossip:ring")
        for option, words in [
            ("--overlap always", "does not work with --overlap always"),
            ("--redundancy 1", "--redundancy 1 with --zero 0 needs --strategy ps"),
        ]
    ),
    ("gossip:ring --find-lr", "does not work with --find-lr"),
    ("gossip:exp --compress int8", "with --compress int8 needs --strategy gossip:ring"),
    (
        "gossip:ring --compress powersgd:2",
        "needs --compress none, int8, int4, topk:0.01 or another codec",
    ),
    (
        "gossip:ring --compress int8 --compress-layers a=none",
        "does not work with --compress-layers a=none",
    ),
]


@pytest.mark.parametrize("flags, words", REFUSED)
def test_incompatible_options_are_refused_in_one_line(flags, words):
    assert_refused(f"--strategy {flags}", words)


def test_delays_are_refused_where_parts_of_a_replica_communicate():
    chosen = parser.parse(["--strategy", "diloco:8", "--delay", "2"])
    compatibility.check_mesh(chosen, 4, 1, 1)
    with pytest.raises(UsageError, match="with --delay 2 needs --mesh pp=1, got --mesh pp=2"):
        compatibility.check_mesh(chosen, 2, 1, 2)
    compatibility.check_mesh(chosen, 2, 1, 1)


def test_every_topology_trains(tmp_path):
    for name in TOPOLOGIES:
        flags = f"--hidden 16 --lr 0.01 --epochs 3 --strategy gossip:{name}".split()
        assert train(3, options(tmp_path, *flags, run=name))["test_accuracy"] > 0.85, name

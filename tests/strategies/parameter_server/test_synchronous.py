"""A parameter server in which workers wait for each other: it is synchronous training, on any
number of servers.
"""

from collections import Counter

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.errors import NonFiniteError, UsageError
from hpcai.strategies.parameter_server.pushes import divide_buckets
from hpcai.train.planning import checks
from hpcai.train.settings import TrainingSettings
from tests.support.strategies.local_sgd import EXACT, assert_alike
from tests.support.strategies.replicas import assert_refused, opened
from tests.support.strategies.synchronous import way as way
from tests.support.train import planned
from tests.support.train.loop import after_gradients, final, options, train
from tests.support.train.planned import load, new_replica

pytestmark = pytest.mark.usefixtures("clean_environment")


@pytest.mark.slow
@pytest.mark.parametrize(
    "ranks, servers, more",
    [
        (2, 1, "--optimizer sgd"),
        (4, 1, "--optimizer adamw --clip-norm 0.5"),
        (4, 3, "--optimizer momentum --class-weights balanced"),
        (5, 2, "--optimizer adam --bucket-bytes 500 --micro-batches 2 --batch 36 --overlap always"),
    ],
)
def test_any_number_of_servers_is_synchronous_training(tmp_path, way, ranks, servers, more):
    flags = [*EXACT, *more.split()]
    train(1, options(tmp_path, *flags, "--overlap", "auto", run="sync"))
    train(ranks, options(tmp_path, *flags, "--strategy", "ps", "--servers", str(servers), run="ps"))
    assert_alike(tmp_path, "ps", "sync")


def test_only_servers_have_optimizer_state_and_only_workers_have_samples(tmp_path):
    chosen = options(tmp_path, "--strategy", "ps:sync", "--servers", "2", "--hidden", "16")

    def program(comm):
        replica = new_replica(chosen, load(chosen, comm), comm)
        return replica.role.portion, replica.buffers.optimizer["mean"].size, replica.params.size

    results = threads.run(5, program)
    assert [portion for portion, *_ in results] == [(0, 3), (1, 3), (2, 3), (3, 3), (3, 3)]
    state = [size for _, size, _ in results]
    assert state[:3] == [0, 0, 0]
    assert sum(state) == results[0][2]
    assert abs(state[3] - state[4]) <= 16


@pytest.mark.parametrize("servers", [1, 2, 3, 7])
def test_buckets_are_divided_without_gap_or_overlap(servers):
    buckets = [slice(1008, 1616), slice(16, 1008), slice(0, 16)]
    by_server = divide_buckets(buckets, servers)
    for i, bucket in enumerate(buckets):
        pieces = [pieces[i] for pieces in by_server]
        assert [bucket.start, *(piece.stop for piece in pieces)] == [
            *(piece.start for piece in pieces),
            bucket.stop,
        ]
        assert all(piece.start % 16 == 0 or piece.start == piece.stop for piece in pieces)


CODECS = ["int8", "topk:0.1", "randomk:0.2", "bf16 --no-error-feedback"]


@pytest.mark.slow
@pytest.mark.parametrize("compress", ["none", *CODECS])
def test_a_resumed_run_equals_the_undisturbed_run_bitwise(tmp_path, compress):
    flags = f"--hidden 16 --checkpoint-steps 10 --compress-smallest 100 --strategy ps --servers 2 --compress {compress}".split()
    train(4, options(tmp_path, *flags, "--steps", "30", run="whole"))
    train(4, options(tmp_path, *flags, "--steps", "17", run="cut"))
    train(4, options(tmp_path, *flags, "--steps", "30", "--resume", "auto", run="cut"))
    resumed = opened(tmp_path / "cut")
    expected = opened(tmp_path / "whole")
    assert resumed.dtypes == expected.dtypes
    assert (expected.copies("memory", 0) > 1) == (compress in CODECS[:3])
    for name in expected.dtypes:
        assert resumed.read_full(name, 0).tobytes() == expected.read_full(name, 0).tobytes(), name


@pytest.mark.slow
def test_a_run_resumes_with_other_servers_or_without(tmp_path):
    """Each run continues the one before, and all do what one rank does."""
    flags = [
        "--dtype",
        "f64",
        "--hidden",
        "16",
        "--optimizer",
        "adamw",
        "--batch",
        "37",
        "--resume",
        "auto",
    ]
    chain = [
        (4, "ps --servers 2"),
        (4, "ps --servers 3"),
        (2, "sync"),
        (2, "ps"),
        (3, "sync --zero 1"),
        (5, "ps --servers 2"),
    ]
    for i, (ranks, strategy) in enumerate(chain, start=1):
        train(
            ranks,
            options(tmp_path, *flags, "--steps", str(10 * i), "--strategy", *strategy.split()),
        )
    train(1, options(tmp_path, *flags, "--steps", str(10 * len(chain)), run="one"))
    for name, array in final(tmp_path).items():
        np.testing.assert_allclose(
            array, final(tmp_path, "one")[name], rtol=1e-11, atol=1e-12, err_msg=name
        )


def test_residuals_outlive_a_change_of_servers(tmp_path):
    """The residual is the mean over workers, whichever ranks they are."""
    coded = "--compress topk:0.1 --compress-smallest 1"
    flags = f"--hidden 16 {coded} --optimizer sgd --lr 1e-9 --strategy ps".split()
    train(4, options(tmp_path, *flags, "--steps", "5"))
    before = np.mean(
        [opened(tmp_path / "run").read_full(f"memory.{rank}", 0) for rank in range(3)], axis=0
    )
    assert before.any()
    chosen = options(tmp_path, *flags, "--servers", "2", "--steps", "5", "--resume", "auto")
    seen = []

    def program(comm):
        replica = new_replica(chosen, load(chosen, comm), comm)
        planned.restored(chosen, replica)
        seen.append(replica.state.pushes.residual)

    threads.run(4, program)
    kept = [residual for residual in seen if residual is not None]
    assert len(kept) == 2
    for residual in kept:
        np.testing.assert_allclose(residual, before, rtol=1e-5, atol=1e-7)


def test_a_gradient_that_is_not_finite_is_named_on_all_ranks(tmp_path, monkeypatch):
    steps = Counter()

    def spoilt(name, grads):
        steps[id(grads)] += 1
        if name == "linear1" and steps[id(grads)] == 6:
            grads["weight"][0, 0] = np.nan

    after_gradients(monkeypatch, spoilt)
    with pytest.raises(NonFiniteError, match="the gradient of linear1.weight became nan in step 6"):
        train(3, options(tmp_path, "--hidden", "16", "--steps", "20", "--strategy", "ps"))


REFUSED = [
    ("ps:other", "--strategy ps: expected ps:sync, ps:async, or ps:ssp:S"),
    ("ps:ssp", "as in ps:ssp:4; got 'ps:ssp'"),
    ("ps:ssp:0", "as in ps:ssp:4"),
    ("ps:async:3", "as in ps:ssp:4"),
    ("ps:", "as in ps:ssp:4"),
    ("ps --servers 0", "--servers"),
    ("ps --zero 1", "needs --zero 0, got --zero 1"),
    ("ps --pulls bf16", "--pulls bf16 needs --strategy ps:async or ps:ssp:S"),
    ("ps:async --pulls bf16 --dtype f64", "--pulls bf16 needs --dtype f32, got --dtype f64"),
    ("ps --optimizer lamb", "got --optimizer lamb; servers split arrays"),
    ("ps --dtype bf16", "needs --dtype f32 or f64"),
    ("ps --compress auto", "needs --compress none, int8, int4, topk:0.01 or another codec"),
    ("ps --compress powersgd:2", "needs --compress none, int8, int4, topk:0.01 or another codec"),
    ("ps --compress reproducible", "needs --compress none, int8, int4, topk:0.01 or another codec"),
    ("ps --compress int8 --compress-layers a=none", "does not work with --compress-layers a=none"),
    ("ps --compress int8 --compress-warmup-steps 3", "needs --compress-warmup-steps 0"),
    ("ps:async --find-lr", "does not work with --find-lr"),
    (
        "ps --elastic shrink --compress int8",
        "with --elastic shrink needs --compress none, got --compress int8",
    ),
    (
        "ps:ssp:4 --elastic shrink --compress int8",
        "with --elastic shrink needs --compress none, got --compress int8",
    ),
]


@pytest.mark.parametrize("flags, words", REFUSED)
def test_incompatible_options_are_refused_in_one_line(flags, words):
    assert_refused(f"--strategy {flags}", words)


@pytest.mark.parametrize(
    "ranks, flags, words",
    [
        (1, "", "start 2 ranks at least, not 1"),
        (3, "--servers 3", "start 4 ranks at least, not 3, or give fewer --servers"),
        (3, "--servers 900", "start 901 ranks at least"),
        (4, "--mesh dp=2,pp=2", "needs --mesh pp=1, got --mesh pp=2"),
        (5, "--servers 2 --batch 2", "--batch 2 is smaller than the number of ranks, 3"),
    ],
)
def test_ranks_that_do_not_suffice_are_refused_before_any_file_is_written(
    tmp_path, ranks, flags, words
):
    with pytest.raises(UsageError) as refused:
        checks.require_mesh(
            TrainingSettings.of(options(tmp_path, "--strategy", "ps", *flags.split()), ranks)
        )
    assert words in str(refused.value)
    assert "\n" not in str(refused.value)


def test_a_batch_of_one_sample_a_worker_is_enough(tmp_path):
    train(
        5,
        options(
            tmp_path,
            "--batch",
            "2",
            "--steps",
            "3",
            "--model",
            "softmax",
            "--strategy",
            "ps",
            "--servers",
            "3",
        ),
    )

"""--guard in whole runs: planted bit flips, clean runs with other options, and the actions after a
fault.
"""

import itertools
import json
import random
import socket

import numpy as np
import pytest

import hpcai
from bench.training import guard as bench
from bench.training.guard import EVERY, Flip, planted, train
from hpcai.errors import NonFiniteError, SilentCorruption, UsageError
from hpcai.ops import blas
from hpcai.run.queue import signals
from hpcai.train.optional import replay_random
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.train.guard import distance

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

GPT = {
    "model": "gpt",
    "hidden": None,
    "layers": 2,
    "width": 16,
    "heads": 2,
    "context": 8,
    "batch": 8,
    "dropout": 0.1,
}


@pytest.fixture(scope="module")
def clean():
    return train(guard=False).parameters


@pytest.fixture
def gpt(tmp_path):
    (tmp_path / "text").write_bytes(
        bytes(np.random.default_rng(0).integers(97, 105, 2000, np.uint8))
    )
    return GPT | {"data": f"text:{tmp_path / 'text'}"}


def found(flip, ranks=4, **options):
    with planted(flip), pytest.raises(SilentCorruption) as raised:
        train(ranks, **options)
    return raised.value


@pytest.mark.parametrize("kind", bench.PROMISED)
def test_random_flips_are_found_in_time_and_their_rank_is_named(clean, kind):
    rng = np.random.default_rng(40)
    for flip in (bench.draw(kind, rng) for _ in range(6)):
        outcome, steps = bench.outcome(flip, clean)
        assert outcome in ("named", "harmless", *["link"] * (kind in ("payload", "received"))), flip
        assert 0 <= steps < EVERY


def test_the_error_names_rank_host_array_and_a_checkpoint_from_before_the_flip(tmp_path, clean):
    options = {"run_dir": str(tmp_path), "checkpoint_steps": 3, "guard_every": 1000}
    error = found(Flip("optimizer", 0, 8, 20), **options)
    host = socket.gethostname()
    assert (error.exit_code, error.ranks, error.hosts, error.certain) == (85, (0,), (host,), True)
    for part in (
        f"on rank 0 (host {host}",
        "optimizer.mean",
        "step 9;",
        "step-000000006",
        f"--exclude={host}",
    ):
        assert part in str(error)
    assert (
        json.loads((tmp_path / "events.jsonl").read_text().splitlines()[-1])["error"]
        == "SilentCorruption"
    )
    assert distance(train(**options, resume="auto").parameters, clean) < 1e-6


def test_the_step_before_a_checkpoint_is_replayed(tmp_path):
    found(Flip("core", 1, 5, 3), run_dir=str(tmp_path), checkpoint_steps=3, guard_every=1000)
    assert newest_checkpoint(tmp_path).name == "step-000000003"


def test_state_is_compared_before_the_checkpoint_after_a_signal(tmp_path, monkeypatch):
    monkeypatch.setattr(
        signals,
        "check",
        lambda votes, step, written=True: hpcai.errors.Preempted("", 85) if step == 3 else None,
    )
    assert found(Flip("optimizer", 2, 3, 20), run_dir=str(tmp_path)).ranks == (2,)
    assert newest_checkpoint(tmp_path) is None


@pytest.mark.parametrize(
    "flip, ranks",
    [
        (Flip("weights", 1, 3, 9), (0, 1)),
        (Flip("core", 1, 3, 9), (0, 1)),
        (Flip("gradient", 1, 5, 9), (1,)),
    ],
)
def test_of_two_ranks_only_one_that_contradicts_itself_is_named(flip, ranks):
    error = found(flip, 2)
    assert (error.ranks, error.certain, "one of ranks 0, 1" in str(error)) == (
        ranks,
        len(ranks) == 1,
        len(ranks) == 2,
    )


def test_a_small_flip_in_a_step_that_is_not_checked_is_missed_unless_all_steps_are(clean):
    flip = Flip("gradient", 1, 3, 24)
    assert bench.outcome(flip, clean)[0] == "missed"
    assert found(flip, guard_every=1).ranks == (1,)


@pytest.mark.parametrize(
    "options",
    [{}, {"compress": "topk:0.5", "compress_smallest": 1}, {"robust": "centered:1e9"}],
    ids=str,
)
def test_a_spike_is_repeated_and_leaves_no_trace(options):
    with planted(Flip("gradient", 1, 3, 30)):
        trained = train(**options)
    (record,) = trained.summary["guard"]["corruptions"]
    assert (record["action"], record["ranks"]) == ("repeated", [])
    assert distance(trained.parameters, train(**options).parameters) < 1e-6


def test_a_run_that_diverges_is_no_corruption():
    with pytest.raises(NonFiniteError, match="smaller --lr"):
        train(optimizer="sgd", lr=1e20)


@pytest.mark.parametrize(
    "flip", [Flip("core", 0, 4, 20), Flip("weights", 3, 4, 30), Flip("received", 1, 3, 22)], ids=str
)
def test_without_the_share_of_a_dropped_rank_the_run_ends_as_a_clean_one(clean, flip):
    with planted(flip):
        trained = train(guard_action="drop", guard_every=1 if flip.kind == "core" else EVERY)
    (record,) = trained.summary["guard"]["corruptions"]
    assert (record["action"], record["ranks"]) == ("dropped", [flip.rank])
    assert distance(trained.parameters, clean) < 1e-5


def test_optimizer_state_is_repaired_from_the_majority(clean):
    with planted(Flip("optimizer", 0, 5, 22)):
        assert distance(train(guard_action="drop").parameters, clean) < 1e-5


def test_a_dropped_rank_that_fails_again_ends_the_run():
    with planted(Flip("weights", 2, 3, 9)):
        assert found(Flip("weights", 2, 8, 9), guard_action="drop").ranks == (2,)


@pytest.mark.parametrize(
    "options",
    [
        {"batch": 159},  # some ranks have no sample in the last batch of an epoch
        {"dtype": "f64", "batch": 36, "micro_batches": 2, "clip_norm": 0.1},
        {"dtype": "bf16"},
        {"dtype": "f16"},
        {"overlap": "always", "bucket_bytes": 64, "allreduce_algorithm": "ring"},
        *(
            {"compress": name, "compress_smallest": 1}
            for name in ("bf16", "int8", "int8sum", "randomk:0.5", "powersgd:2", "sign")
        ),
        {"optimizer": "muon", "hidden": (16, 16)},
        {"optimizer": "lamb", "class_weights": "balanced"},
        {"model": "cnn", "hidden": None, "channels": (4,), "data": "digits", "augment": "flip"},
        {"prune": 0.5},
        {"quantize": "int8"},
        {"balance": "auto", "steps": 30},
        {"robust": "trimmed:1", "robust_momentum": 0.5},
        {"robust": "centered"},
    ],
    ids=str,
)
def test_with_other_options_a_clean_run_is_unchanged_and_a_fault_is_found(options):
    trained = train(3, **options)
    assert trained.summary["guard"]["corruptions"] == []
    assert trained.summary["guard"]["checked_steps"] >= 4
    assert distance(trained.parameters, train(3, guard=False, **options).parameters) < 1e-5
    assert found(Flip("gradient", 1, 5, 12, call=1), 3, **options).ranks == (1,)


@pytest.mark.parametrize("mesh, replica", [("dp=3,tp=2", {2, 3}), ("dp=3,pp=2", {1, 4})])
def test_on_a_mesh_the_ranks_of_the_faulty_replica_are_named(gpt, mesh, replica):
    options = gpt | {"mesh": mesh, "tied": True, "batch": 12, "micro_batches": 2, "recompute": True}
    assert train(6, **options).summary["guard"] == {"checked_steps": 4, "corruptions": []}
    rank = max(replica)
    assert found(Flip("optimizer", rank, 3, 20), 6, **options).ranks == (rank,)
    assert rank in (ranks := set(found(Flip("core", rank, 3, 20), 6, **options).ranks))
    assert ranks <= replica
    assert rank in found(Flip("payload", rank, 5, 20), 6, **options).ranks


def test_a_sparse_model_gives_no_false_alarm(tmp_path):
    (tmp_path / "rows").write_text(
        "".join(f"{i % 2} {1 + i % 50}:1 {60 + i % 37}:0.5\n" for i in range(800))
    )
    trained = train(3, model="fm", hidden=None, data=f"svmlight:{tmp_path / 'rows'}", guard_every=2)
    assert trained.summary["guard"]["corruptions"] == []


class Noisy:
    """Samples that differ in each call."""

    classes = 3

    def __len__(self):
        return 66

    def take(self, index):
        return np.random.default_rng().standard_normal((len(index), 5), np.float32), np.asarray(
            index
        ) % 3


def test_samples_of_objects_are_sent_to_the_neighbour():
    with planted(Flip("core", 2, 4, 20)):
        trained = train(data=(Noisy(), Noisy()), guard_every=1, guard_action="drop")
    assert [record["ranks"] for record in trained.summary["guard"]["corruptions"]] == [[2]]


@pytest.mark.parametrize("ranks", [2, 3])
def test_random_gradients_are_refused_in_the_first_step(ranks):
    calls = itertools.count()
    model = hpcai.nn.external(
        {"w": np.zeros(2)}, lambda p, x, target: (1.0, {"w": np.full(2, float(next(calls)))})
    )
    with pytest.raises(UsageError, match="draw random numbers"):
        train(ranks, model=model, hidden=None)


def test_ranks_that_round_differently_are_refused(monkeypatch):
    kinds = itertools.count()
    monkeypatch.setattr(blas, "architecture", lambda: f"blas {next(kinds)}")
    with pytest.raises(UsageError, match="same arithmetic on all ranks"):
        train(2)


def test_clean_steps_are_seldom_taken_for_spikes():
    assert train(2, steps=200, guard_every=100).summary["guard"]["checked_steps"] == 3


@pytest.mark.parametrize(
    "ranks, options, message",
    [
        (1, {}, "--guard needs 2 or more"),
        (2, {"guard_action": "drop"}, "drop needs 3 or more"),
        (2, {"zero": 1}, "--guard needs --zero 0"),
        (2, {"strategy": "local:4"}, "--guard needs --strategy sync"),
        (2, {"device": "cuda"}, "--guard needs --device cpu"),
        (2, {"compress": "reproducible"}, "--guard does not work with --compress reproducible"),
        (3, {"guard_action": "drop", "balance": "auto"}, "needs --balance equal"),
        (3, {"guard_action": "drop", "robust": "median"}, "does not work with --robust median"),
        (2, {"private": "epsilon=8,delta=1e-5"}, "--private .* does not work with --guard"),
        (2, {"guard_every": 0}, "guard_every"),
    ],
)
def test_other_combinations_are_refused_by_name(ranks, options, message):
    with pytest.raises(UsageError, match=message):
        train(ranks, **options)


def test_a_replay_notices_generators_that_it_cannot_seed():
    own = [random.Random(0), np.random.default_rng(0)]
    assert replay_random.draws_unseeded(own[0].random)
    assert replay_random.draws_unseeded(own[1].random)
    assert not replay_random.draws_unseeded(lambda: random.Random(0).random())

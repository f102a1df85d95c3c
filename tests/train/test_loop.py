"""Training on ranks as threads: the number of ranks does not matter, checkpoints continue bitwise,
errors are everyone's.
"""

import itertools
import json
import signal
import threading

import numpy as np
import pytest

from hpcai.checkpoint import format, naming, storage
from hpcai.comm import threads
from hpcai.comm.watchdog import timeouts
from hpcai.data import sources
from hpcai.errors import CheckpointError, DataError, NonFiniteError, UsageError
from hpcai.parallel.mesh import Sizes, mesh
from hpcai.run.queue import signals
from hpcai.run.saving import Saver
from hpcai.train.builders.parts import overlaps
from hpcai.train.history import Progress
from hpcai.train.loop import fit
from hpcai.train.options import parser
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup.data import broadcast_dataset
from hpcai.train.step import train_step
from tests.support.checkpoint.listing import list_checkpoints, newest_checkpoint
from tests.support.train import planned
from tests.support.train.loop import after_gradients, final, options, train
from tests.support.train.planned import new_replica

pytestmark = pytest.mark.usefixtures("clean_environment")


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [
        "--model softmax --optimizer sgd --batch 100",
        "--model mlp --hidden 16 --optimizer momentum --batch 37",
        "--model mlp --hidden 16,8 --activation gelu --optimizer adamw --batch 64 --lr-schedule "
        "cosine --lr-warmup-steps 5 --clip-norm 0.5",
        "--model cnn --channels 4 --optimizer nesterov --batch 10 --loss-reduction sum --lr 0.001",
        "--model mlp --hidden 16 --optimizer lamb --batch 360",
        "--model mlp --hidden 16 --bucket-bytes 64 --optimizer adam",
        "--model mlp --hidden 16 --bucket-bytes 64 --optimizer adam --overlap always",
        "--model mlp --hidden 16 --allreduce-algorithm halving_doubling",
    ],
)
def test_any_number_of_ranks_gives_the_parameters_of_one(tmp_path, flags):
    """Batch 360 leaves an epoch's tail of 358, batch 37 one of 32, on 5 ranks: uneven shares.

    f64, 25 steps.
    """
    flags = [*flags.split(), "--dtype", "f64", "--steps", "25"]
    train(1, options(tmp_path, *flags, run="one"))
    single = final(tmp_path, "one")
    for ranks in (2, 3, 5):
        train(ranks, options(tmp_path, *flags, run=f"run{ranks}"))
        for name, array in final(tmp_path, f"run{ranks}").items():
            np.testing.assert_allclose(array, single[name], rtol=1e-10, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("model", ["--model mlp --hidden 16,16", "--model cnn --channels 4,4"])
def test_overlap_changes_no_bit(tmp_path, model, monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")  # several nodes: auto means to overlap
    for overlap in ("never", "always", "auto"):
        flags = [*model.split(), "--bucket-bytes", "2000", "--steps", "10", "--overlap", overlap]
        train(4, options(tmp_path, *flags, run=overlap))
    for overlap in ("always", "auto"):
        for name, array in final(tmp_path, overlap).items():
            assert array.tobytes() == final(tmp_path, "never")[name].tobytes()


def test_overlap_is_chosen_where_ranks_span_nodes_and_threads_are_served(tmp_path, monkeypatch):
    def chosen(overlap, size=4):
        chosen = options(tmp_path, "--overlap", overlap)
        return threads.run(
            size,
            lambda comm: overlaps(TrainingSettings.of(chosen, size), mesh(comm, Sizes(size))),
        )[0]

    assert (chosen("auto"), chosen("always"), chosen("always", 1)) == (False, True, False)
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    assert (chosen("auto"), chosen("never")) == (True, False)
    monkeypatch.setattr(
        threads.ThreadTransport, "serves_threads", lambda transport: transport.rank != 3
    )
    assert chosen("auto") is False
    with pytest.raises(UsageError, match="MPI_THREAD_SERIALIZED"):
        chosen("always")


def test_a_tail_smaller_than_the_ranks_is_counted_once(tmp_path):
    x = np.random.default_rng(0).normal(size=(29, 6))
    y = np.arange(29) % 3
    np.savez(tmp_path / "d.npz", x_train=x, y_train=y, x_test=x[:2], y_test=y[:2])
    flags = [
        "--data",
        f"npz:{tmp_path / 'd.npz'}",
        "--batch",
        "7",
        "--epochs",
        "2",
        "--dtype",
        "f64",
        "--hidden",
        "4",
    ]
    losses = [
        train(ranks, options(tmp_path, *flags, run=str(ranks)))["epoch_losses"] for ranks in (1, 5)
    ]
    np.testing.assert_allclose(*losses, rtol=1e-12)


def test_reduction_sum_is_the_mean_times_the_batch(tmp_path):
    for reduction, lr in (("mean", 0.1), ("sum", 0.1 / 50)):
        chosen = options(
            tmp_path,
            "--optimizer",
            "sgd",
            "--lr",
            str(lr),
            "--batch",
            "50",
            "--steps",
            "10",
            "--dtype",
            "f64",
            "--loss-reduction",
            reduction,
            run=reduction,
        )
        train(2, chosen)
    np.testing.assert_allclose(
        final(tmp_path, "sum")["params"], final(tmp_path, "mean")["params"], rtol=1e-9, atol=1e-12
    )


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["sgd", "momentum", "adam", "lamb"])
@pytest.mark.parametrize("cut", [7, 23, 30])
def test_a_resumed_run_equals_the_undisturbed_run_bitwise(tmp_path, cut, optimizer):
    """23 steps are an epoch: a cut within the first, at its end, and within the second."""
    flags = ["--optimizer", optimizer, "--hidden", "16", "--checkpoint-steps", "10"]
    whole = train(2, options(tmp_path, *flags, "--steps", "50", run="whole"))
    train(2, options(tmp_path, *flags, "--steps", str(cut), run="cut"))
    went_on = train(2, options(tmp_path, *flags, "--steps", "50", "--resume", "auto", run="cut"))
    for name, array in final(tmp_path, "whole").items():
        assert array.tobytes() == final(tmp_path, "cut")[name].tobytes()
    assert went_on["epoch_losses"] == whole["epoch_losses"]
    assert went_on["test_accuracy"] == whole["test_accuracy"]
    steps = [
        json.loads(line)["step"]
        for line in (tmp_path / "cut" / "metrics.jsonl").read_text().splitlines()
    ]
    assert steps == list(range(1, 51))


COMPRESSIONS = [
    "bf16",
    "fp16",
    "fp8",
    "int8",
    "int8sum",
    "int4",
    "dynamiq:5",
    "sign",
    "topk:0.02",
    "randomk:0.1",
    "powersgd:2",
]


@pytest.mark.slow
@pytest.mark.parametrize("compress", COMPRESSIONS)
def test_a_resumed_run_with_compression_equals_the_undisturbed_run_bitwise(tmp_path, compress):
    flags = [
        "--compress",
        compress,
        "--compress-smallest",
        "100",
        "--compress-warmup-steps",
        "3",
        "--bucket-bytes",
        "2000",
    ]
    flags += ["--hidden", "16,16", "--checkpoint-steps", "10", "--overlap", "always"]
    summary = train(3, options(tmp_path, *flags, "--steps", "30", run="whole"))
    assert summary["compression"]["name"] == f"{compress}, error feedback"
    assert summary["compression"]["plain_bytes"] > 1.25 * summary["compression"]["sent_bytes"]
    train(3, options(tmp_path, *flags, "--steps", "17", run="cut"))
    train(3, options(tmp_path, *flags, "--steps", "30", "--resume", "auto", run="cut"))
    whole = final(tmp_path, "whole")
    cut = final(tmp_path, "cut")
    assert whole["memories"].shape == (3, whole["params"].size)
    assert whole["memories"].any()
    for name, array in whole.items():
        assert array.tobytes() == cut[name].tobytes()


@pytest.mark.slow
@pytest.mark.parametrize("ranks_before", [2, 3])
@pytest.mark.parametrize("codec", ["int4", "dynamiq:4"])
def test_another_number_of_ranks_keeps_the_mean_of_residuals(tmp_path, ranks_before, codec):
    """More than two ranks scatter a codec's payloads, and then the owners have residuals too."""
    flags = ["--compress", codec, "--compress-smallest", "1", "--hidden", "16"]
    train(ranks_before, options(tmp_path, *flags, "--steps", "12"))
    before = final(tmp_path)
    assert ("owed" in before and before["owed"].any()) == (ranks_before > 2 and codec != "int4")

    def resumed(comm):
        chosen = options(tmp_path, *flags, "--steps", "12", "--resume", "auto")
        replica = new_replica(
            chosen, broadcast_dataset(comm, lambda: sources.load("digits", None, None, ())), comm
        )
        planned.restored(chosen, replica)
        again = Saver(comm, storage.open_store(tmp_path / f"again{comm.size}"), 1, replica.votes)
        again.save(planned.replica_state(chosen, replica, Progress(12)), 12)
        again.close()
        return format.read(tmp_path / f"again{comm.size}" / naming.name_of(12))[1].arrays

    for ranks in (1, 2, 3, 4):
        after = threads.run(ranks, resumed)[0]
        assert after["memories"].shape == (ranks, before["memories"].shape[1])
        total, expected = (
            saved["memories"].mean(0) + saved.get("owed", 0) for saved in (after, before)
        )
        np.testing.assert_allclose(total, expected, atol=1e-8)
        if ranks == ranks_before:
            assert after.keys() == before.keys()
            assert all(after[name].tobytes() == array.tobytes() for name, array in before.items())


OTHERS = [
    ((2, "int8"), (4, "int8")),
    ((4, "int8"), (2, "int8")),
    ((2, "int8"), (2, "powersgd:2")),
    ((3, "powersgd:2"), (2, "int8")),
    ((2, "int4"), (2, "reproducible")),
    ((2, "reproducible"), (3, "sign")),
    (
        (2, "int8 --compress-layers linear1.*=none"),
        (2, "int8 --compress-layers linear2.*=topk:0.1,*.bias=bf16"),
    ),
    ((2, "int8 --bucket-bytes 500"), (2, "randomk:0.1")),
]


@pytest.mark.parametrize(("before", "after"), OTHERS)
def test_a_run_resumes_with_other_ranks_or_another_choice(tmp_path, before, after):
    for steps, (ranks, choice) in ((5, before), (10, after), (15, after)):
        flags = (
            f"--compress-smallest 1 --hidden 16,16 --steps {steps} --resume auto --compress "
            f"{choice}"
        )
        train(ranks, options(tmp_path, *flags.split()))
    arrays = final(tmp_path)
    assert all(np.isfinite(array).all() for array in arrays.values())
    assert "reproducible" in after[1] or arrays["memories"].any()


def test_compression_can_begin_or_end_at_a_resume(tmp_path):
    train(2, options(tmp_path, "--steps", "5"))
    train(2, options(tmp_path, "--steps", "10", "--resume", "auto", "--compress", "int8"))
    assert final(tmp_path)["memories"].any()
    train(2, options(tmp_path, "--steps", "15", "--resume", "auto"))
    assert "memories" not in final(tmp_path)


def test_until_the_warmup_is_over_nothing_is_compressed(tmp_path):
    for name, flags in (
        ("plain", []),
        ("warm", ["--compress", "sign", "--compress-warmup-steps", "12"]),
        ("cold", ["--compress", "sign"]),
    ):
        train(2, options(tmp_path, *flags, "--compress-smallest", "1", "--steps", "12", run=name))
    plain, warm, cold = (final(tmp_path, name)["params"] for name in ("plain", "warm", "cold"))
    np.testing.assert_allclose(warm, plain, atol=1e-6)
    assert not np.allclose(cold, plain, atol=1e-4)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("compress", COMPRESSIONS)
def test_a_gradient_that_is_not_finite_is_named_through_any_codec(tmp_path, compress, monkeypatch):
    def spoilt(name, grads):
        if name == "linear2":
            grads["weight"][0, 0] = np.nan

    after_gradients(monkeypatch, spoilt)
    with pytest.raises(NonFiniteError, match="gradient of linear2"):
        flags = [
            "--compress",
            compress,
            "--compress-smallest",
            "1",
            "--hidden",
            "16",
            "--steps",
            "3",
            "--bucket-bytes",
            "100",
        ]
        train(2, options(tmp_path, *flags))


def test_a_run_that_outlives_no_failure_does_not_inherit_that_from_an_earlier_one(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(timeouts.policy, "is_rank_failure", True)
    train(1, options(tmp_path, "--steps", "1", "--hidden", "8"))
    assert not timeouts.policy.is_rank_failure


@pytest.mark.parametrize("overlap", ["always", "never"])
@pytest.mark.parametrize(
    "error",
    [KeyboardInterrupt, NonFiniteError("in a layer of mine"), KeyError("in a layer of mine")],
)
def test_an_error_within_backward_is_what_is_seen_and_the_step_can_be_made_again(
    tmp_path, monkeypatch, overlap, error
):
    chosen = options(tmp_path, "--hidden", "16", "--bucket-bytes", "100", "--overlap", overlap)

    begun = set()  # of ranks, which are threads

    def broken(name, grads):
        if name == "linear1" and threading.current_thread() not in begun:
            begun.add(threading.current_thread())
            raise error

    after_gradients(monkeypatch, broken)

    def program(comm):
        dataset = broadcast_dataset(comm, lambda: sources.load("digits", None, None, ()))
        again = new_replica(chosen, dataset, comm)
        failing = new_replica(chosen, dataset, comm)
        x = dataset.x_train[:10].astype("f4")
        y = dataset.y_train[:10]
        with pytest.raises(type(error) if isinstance(error, Exception) else error):
            train_step(failing, x, y, 20, 0, 0.1)
        comm.barrier()
        for replica in (failing, again):
            train_step(replica, x, y, 20, 0, 0.1)
        return failing.params.tobytes() == again.params.tobytes()

    assert threads.run(2, program) == [True, True]


@pytest.mark.slow
def test_metrics_and_summary_have_their_keys(tmp_path):
    pytest.importorskip("matplotlib")
    summary = train(
        2, options(tmp_path, "--epochs", "1", "--metrics-file", str(tmp_path / "m.jsonl"), "--plot")
    )
    keys = {
        "ranks",
        "seed",
        "versions",
        "mpi",
        "epoch_losses",
        "test_loss",
        "test_accuracy",
        "samples_per_s",
        "step_ms",
        "wall_s",
    }
    assert keys <= summary.keys()
    assert json.loads((tmp_path / "run" / "summary.json").read_text()) == summary
    lines = [json.loads(line) for line in (tmp_path / "m.jsonl").read_text().splitlines()]
    assert len(lines) == 23
    assert {"step", "epoch", "loss", "lr", "samples_per_s", "step_ms", "comm_ms"} <= lines[0].keys()
    mean = (
        sum(line["loss"] * (64 if i < 22 else 1438 - 22 * 64) for i, line in enumerate(lines))
        / 1438
    )
    assert mean == pytest.approx(summary["epoch_losses"][0])
    assert (tmp_path / "run" / "loss.png").read_bytes().startswith(b"\x89PNG")


def test_a_finished_run_is_left_as_it_is(tmp_path):
    first = train(1, options(tmp_path, "--steps", "5"))
    assert train(1, options(tmp_path, "--steps", "5", "--resume", "auto")) == first


def test_starting_afresh_moves_the_earlier_run_aside(tmp_path):
    for _ in range(3):
        train(1, options(tmp_path, "--steps", "3"))
    assert sorted(p.name for p in (tmp_path / "run").iterdir()) == [
        ".job.json",
        ".lock",
        "checkpoints",
        "events.jsonl",
        "metrics.jsonl",
        "previous-1",
        "previous-2",
        "summary.json",
    ]


def test_checkpoints_behind_a_link_are_moved_aside_there(tmp_path):
    (tmp_path / "scratch").mkdir()
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "checkpoints").symlink_to(tmp_path / "scratch")
    for _ in range(3):
        train(1, options(tmp_path, "--steps", "3"))
    assert (tmp_path / "run" / "checkpoints").is_symlink()
    assert sorted(p.name for p in (tmp_path / "scratch").iterdir()) == [
        ".lock",
        "previous-1",
        "previous-2",
        "step-000000003",
    ]
    assert sorted(p.name for p in (tmp_path / "run" / "previous-2").iterdir()) == [
        ".job.json",
        "events.jsonl",
        "metrics.jsonl",
        "summary.json",
    ]


def test_only_the_newest_checkpoints_are_kept(tmp_path):
    train(
        1, options(tmp_path, "--steps", "50", "--checkpoint-steps", "10", "--keep-checkpoints", "3")
    )
    assert [p.name for p in list_checkpoints(tmp_path / "run" / "checkpoints")] == [
        "step-000000040",
        "step-000000046",
        "step-000000050",
    ]


@pytest.mark.parametrize(
    "flags", ["--lr 1e30 --optimizer sgd", "--lr 1e38 --optimizer sgd --model cnn"]
)
def test_a_loss_that_is_not_finite_stops_all_with_step_layer_and_checkpoint(tmp_path, flags):
    train(2, options(tmp_path, *flags.split()[2:], "--steps", "2"))
    with pytest.raises(
        NonFiniteError,
        match=r"step \d+.*(layer \w+|gradient of \w+).*last good checkpoint is .*step-000000002",
    ):
        train(2, options(tmp_path, *flags.split(), "--steps", "20", "--resume", "auto"))


def test_bad_input_data_is_blamed_on_the_data(tmp_path, monkeypatch):
    from hpcai.data import sources

    data = sources.digits()
    monkeypatch.setattr(sources, "digits", lambda: data._replace(scale=3e38))
    with pytest.raises(NonFiniteError, match=r"step 1;.*the input data on rank 0; no checkpoint"):
        train(2, options(tmp_path))


def one_shard(path):
    (shard,) = path.glob("*.safetensors")
    return shard


SPOILS = {
    "shard changed": (
        lambda p: one_shard(p).write_bytes(one_shard(p).read_bytes()[:-1] + b"?"),
        r"shard-00000-of-00001.safetensors differs from its checksum, in params\[0:",
    ),
    "shard cut": (
        lambda p: one_shard(p).write_bytes(one_shard(p).read_bytes()[:-1]),
        "shard-00000-of-00001.* is cut short",
    ),
    "shard empty": (lambda p: one_shard(p).write_bytes(b""), "is cut short"),
    "shard absent": (
        lambda p: one_shard(p).unlink(),
        "shard-00000-of-00001.safetensors is missing",
    ),
    "manifest cut": (
        lambda p: (p / "manifest.json").write_text('{"format"'),
        "manifest.json is damaged or of another version",
    ),
    "manifest changed": (
        lambda p: (p / "manifest.json").write_text(
            (p / "manifest.json").read_text().replace('"samples": 192', '"samples": 193')
        ),
        "manifest.json differs from its checksum",
    ),
    "manifest foreign": (lambda p: (p / "manifest.json").write_text("[]"), "format"),
    "manifest of format 1": (
        lambda p: (p / "manifest.json").write_text('{"format": 1}'),
        "format",
    ),
    "manifest absent": (lambda p: (p / "manifest.json").unlink(), "manifest.json is missing"),
}


@pytest.mark.slow
@pytest.mark.parametrize("spoil", SPOILS)
def test_a_corrupt_checkpoint_is_named(tmp_path, spoil):
    train(1, options(tmp_path, "--steps", "3"))
    path = newest_checkpoint(tmp_path / "run")
    SPOILS[spoil][0](path)
    for how in ("auto", str(path), str(tmp_path / "run")):
        with pytest.raises(CheckpointError, match=SPOILS[spoil][1]) as caught:
            train(2, options(tmp_path, "--steps", "6", "--resume", how))
        assert str(path) in str(caught.value)


@pytest.mark.parametrize(
    "flags, words",
    [
        ("--batch 32", "--batch 64, but this run has --batch 32"),
        ("--hidden 8", "hidden"),
        ("--optimizer lamb", "optimizer"),
        ("--seed 3", "seed 0"),
    ],
)
def test_a_checkpoint_of_another_run_is_refused(tmp_path, flags, words):
    train(1, options(tmp_path, "--steps", "3"))
    with pytest.raises(CheckpointError, match=words):
        train(1, options(tmp_path, "--steps", "6", "--resume", "auto", *flags.split()))


def test_a_half_written_checkpoint_does_not_count(tmp_path):
    train(1, options(tmp_path, "--steps", "3"))
    (tmp_path / "run" / "checkpoints" / ".writing-000000009").mkdir()
    assert newest_checkpoint(tmp_path / "run").name == "step-000000003"
    train(1, options(tmp_path, "--steps", "9", "--resume", "auto"))
    assert newest_checkpoint(tmp_path / "run").name == "step-000000009"


def test_refusals(tmp_path):
    (tmp_path / "file").touch()
    for ranks, flags, error in [
        (4, ["--batch", "3"], UsageError),
        (2, ["--data", "nothing"], UsageError),
        (2, ["--data", "csv:nothing"], DataError),
        (2, ["--resume", str(tmp_path / "nothing")], CheckpointError),
    ]:
        with pytest.raises(error):
            train(ranks, options(tmp_path, *flags))
    with pytest.raises(UsageError, match="cannot be written to: Not a directory"):
        train(2, parser.parse(["--run-dir", str(tmp_path / "file" / "run")]))
    assert not (tmp_path / "run" / "summary.json").exists()


def test_regression_reports_its_error_in_the_labels_unit(tmp_path):
    x = np.random.default_rng(0).normal(size=(400, 3))
    np.savez(tmp_path / "d.npz", x=x, y=1000 * x[:, 0] - 300 * x[:, 1] + 5)
    summary = train(
        2,
        options(
            tmp_path,
            "--data",
            f"npz:{tmp_path / 'd.npz'}",
            "--model",
            "softmax",
            "--optimizer",
            "sgd",
            "--lr",
            "0.05",
            "--epochs",
            "20",
        ),
    )
    assert summary["test_accuracy"] is None
    assert summary["test_r2"] > 0.999
    assert 0 < summary["test_rmse"] < 20


def test_every_rank_gets_the_same_summary_and_model(tmp_path):
    results = threads.run(3, lambda comm: fit(options(tmp_path, "--steps", "4"), comm))
    assert all(a == b for a, b in itertools.pairwise(results))


def test_the_first_ctrl_c_votes_and_the_second_leaves_at_once():
    votes = np.zeros(8)
    with signals.voting(votes, (), speaks=False):
        signal.raise_signal(signal.SIGINT)
        assert votes[signals.INTERRUPT] == 1
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)


def test_a_loss_that_is_not_finite_names_no_layer_if_ranks_have_parts(tmp_path):
    flags = "--hidden 8 --zero 3 --optimizer sgd --lr 1e30 --steps 5"
    with pytest.raises(NonFiniteError, match=r"^the loss became (nan|inf) in step 2") as raised:
        train(2, options(tmp_path, *flags.split()))
    assert "layer" not in str(raised.value)


def test_the_summary_lists_eight_buckets_and_counts_the_others(tmp_path, capsys):
    flags = (
        "--hidden 8,8,8,8,8,8,8,8,8 --bucket-bytes 64 --compress int8 --compress-smallest 1 "
        "--steps 2"
    )
    train(2, options(tmp_path, *flags.split()))
    buckets = json.loads((tmp_path / "run/summary.json").read_text())["compression"]["buckets"]
    assert f"and {len(buckets) - 8} more (in summary.json)" in capsys.readouterr().out


def test_a_tied_embedding_trains_in_bf16_on_stages_of_replicas_that_differ(tmp_path):
    (tmp_path / "text").write_text("to be or not " * 50)
    flags = (
        f"--data text:{tmp_path / 'text'} --model gpt --layers 2 --width 8 --heads 1 --context 4 "
        "--batch 4 --steps 2"
    )
    flags += " --strategy local:2 --optimizer sgd --lr 0.1"
    train(2, options(tmp_path, *flags.split(), run="whole"))
    train(4, options(tmp_path, *flags.split(), "--mesh", "dp=2,pp=2", run="stages"))
    train(
        4, options(tmp_path, *flags.split(), "--mesh", "dp=2,pp=2", "--dtype", "bf16", run="bf16")
    )
    expected = final(tmp_path, "whole")["params"]
    np.testing.assert_allclose(final(tmp_path, "stages")["params"], expected, atol=1e-6)
    np.testing.assert_allclose(final(tmp_path, "bf16")["params"], expected, atol=5e-3)


def test_a_language_model_that_has_no_step_left_resumes_to_the_same_parameters(tmp_path):
    (tmp_path / "text").write_text("to be or not " * 50)
    flags = f"--data text:{tmp_path / 'text'} --model gpt --layers 1 --width 8 --heads 1 --context 4 --batch 4 --steps 2".split()
    train(1, options(tmp_path, *flags))
    before = final(tmp_path)["params"]
    train(1, options(tmp_path, *flags, "--resume", "auto"))
    np.testing.assert_array_equal(final(tmp_path)["params"], before)

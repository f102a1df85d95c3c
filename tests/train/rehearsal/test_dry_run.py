"""The output of --dry-run and --find-lr: the same on any number of ranks, and no file of a run is
written.
"""

import json
import re
import tracemalloc

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.errors import CheckpointError, UsageError
from hpcai.train.__main__ import main
from hpcai.train.planning.files import read_options
from hpcai.train.rehearsal import dry_run, lr_finder
from hpcai.train.rehearsal.lr_finder import RangeTest, RateTrial, suggested
from hpcai.train.reporting import curve
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import memory_check
from tests.support.train import planned
from tests.support.train.loop import options, train
from tests.train import mine

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

HERE = "tests.train.mine"


def rehearse(ranks, chosen):
    threads.run(ranks, lambda comm: dry_run.run(chosen, comm))


@pytest.mark.parametrize(
    "ranks, flags",
    [
        (1, ""),
        (2, "--zero 1 --validation 0.1"),
        (3, "--zero 3 --dtype bf16"),
        (4, "--mesh dp=2,pp=2 --micro-batches 2"),
        (2, "--compress int8"),
        (2, "--compress reproducible"),
        (2, f"--model {HERE}:model --data {HERE}:points"),
        (2, f"--model {HERE}:Program --data {HERE}:rows"),
    ],
)
def test_a_dry_run_says_what_would_be_trained_and_writes_nothing(tmp_path, capsys, ranks, flags):
    rehearse(
        ranks, options(tmp_path, *flags.split(), "--dry-run", "--epochs", "2", "--batch", "64")
    )
    out = capsys.readouterr().out
    assert not (tmp_path / "run").exists()
    assert "nothing was written" in out
    assert f"ranks             {ranks} (" in out
    parameters = int(re.search(r"model .*, ([\d,]+) parameters", out)[1].replace(",", ""))
    summary = train(ranks, options(tmp_path, *flags.split(), "--epochs", "2", "--batch", "64"))
    assert parameters == summary["parameters"]
    assert f"  steps             {summary['steps']:,} (" in out
    # rank 0's; what is said is the most that a rank has
    for name, nbytes in summary["memory"].items():
        match = re.search(rf"{name} ([0-9.]+)", out)
        assert not nbytes or float(match[1]) >= round(nbytes / 2**20, 1)


def test_layers_are_listed_with_output_shapes_and_parameters(tmp_path, capsys):
    rehearse(1, options(tmp_path, "--model", "cnn", "--dry-run"))
    out = capsys.readouterr().out
    assert re.search(r"conv1 +8 x 8 x 32 +320\n", out)
    assert re.search(r"linear2 +10 +1,290\n", out)


def test_a_dry_run_shows_the_resumed_step(tmp_path, capsys):
    train(2, options(tmp_path, "--epochs", "1", "--batch", "64"))
    before = sorted(path for path in (tmp_path / "run").rglob("*"))
    capsys.readouterr()
    rehearse(
        2, options(tmp_path, "--epochs", "3", "--batch", "64", "--resume", "auto", "--dry-run")
    )
    assert re.search(r"steps +69 \(23 an epoch, 23 of them done", capsys.readouterr().out)
    assert sorted(path for path in (tmp_path / "run").rglob("*")) == before
    with pytest.raises(CheckpointError):
        rehearse(1, options(tmp_path, "--resume", str(tmp_path / "none"), "--dry-run"))


def lr_record(folder):
    return json.loads((folder / "run" / "find-lr.json").read_text())


def test_the_rate_is_the_same_on_any_number_of_ranks_and_nothing_else_is_written(tmp_path):
    suggestions = []
    for ranks, more in ((1, []), (2, ["--zero", "1"]), (4, ["--mesh", "dp=2,pp=2"])):
        rehearse(
            ranks,
            options(
                tmp_path / str(ranks), "--hidden", "32,16", "--dtype", "f64", "--find-lr", *more
            ),
        )
        assert [path.name for path in (tmp_path / str(ranks) / "run").iterdir()] == ["find-lr.json"]
        suggestions.append(lr_record(tmp_path / str(ranks))["suggestion"])
    assert suggestions[1:] == pytest.approx([suggestions[0]] * 2, rel=1e-9)
    assert 1e-5 < suggestions[0] < 1


def test_the_suggested_rate_trains(tmp_path):
    rehearse(2, options(tmp_path, "--hidden", "32", "--optimizer", "sgd", "--find-lr"))
    rate = lr_record(tmp_path)["suggestion"]
    assert (
        train(
            2,
            options(
                tmp_path, "--hidden", "32", "--optimizer", "sgd", "--lr", str(rate), "--epochs", "3"
            ),
        )["test_accuracy"]
        > 0.8
    )


def test_find_lr_writes_a_plot(tmp_path):
    pytest.importorskip("matplotlib")
    rehearse(1, options(tmp_path, "--hidden", "8", "--find-lr", "--plot"))
    assert (tmp_path / "run" / "find-lr.png").read_bytes()[:4] == b"\x89PNG"


def test_rates_grow_by_the_same_factor_until_the_loss_does():
    finder = RangeTest()
    rates = []
    while True:
        rates.append(finder.lr)
        if not finder.record(1.0):
            break
    np.testing.assert_allclose(
        rates, np.geomspace(lr_finder.MIN_LR, lr_finder.MAX_LR, lr_finder.STEPS)
    )
    finder = RangeTest()
    losses = [1.0] * 30 + [1e9]
    assert [finder.record(loss) for loss in losses] == [True] * 30 + [False]
    for bad in (float("nan"), float("inf")):
        finder = RangeTest()
        assert not finder.record(bad)
        assert finder.tried == []


def test_the_steepest_descent_is_suggested_if_the_loss_falls():
    rates = np.geomspace(1e-7, 10, 120)
    finder = RangeTest()
    for rate in rates:  # the loss falls around 1e-3, and rises beyond 1
        finder.record(float(2.3 - 2 / (1 + np.exp(-5 * (np.log10(rate) + 3))) + (rate > 1) * rate))
    assert 10**-3.4 < suggested(finder.tried) < 10**-2.6
    assert suggested([RateTrial(float(i), 1.0, 1.0) for i in range(30)]) is None
    assert suggested([RateTrial(float(i), i, i) for i in range(30)]) is None
    assert suggested([RateTrial(float(i), -i, -i) for i in range(5)]) is None


@pytest.mark.parametrize(
    "flags, words",
    [
        ("--dry-run --find-lr", "--dry-run does not work with --find-lr"),
        ("--dry-run --elastic shrink", "--dry-run needs --elastic never, got --elastic shrink"),
        ("--find-lr --resume runs/a", "--find-lr needs --resume never or auto"),
    ],
)
def test_invalid_options_are_refused(flags, words):
    with pytest.raises(UsageError, match=words):
        read_options(flags.split())


def test_fit_refuses_rehearsals(tmp_path):
    with pytest.raises(UsageError, match="dry_run is for the command"):
        hpcai.fit(mine.model, mine.points, dry_run=True, run_dir=tmp_path / "run")


def test_a_dry_run_refuses_what_the_run_would(tmp_path):
    taken = ["--checkpoint-dir", str(tmp_path / "c")]
    train(1, options(tmp_path, "--hidden", "8", "--steps", "2", *taken))
    for flags, words in (
        (["--hidden", "9", "--resume", "auto"], "was made with --hidden 8"),
        (["--hidden", "8"], "has checkpoints of an earlier run"),
    ):
        with pytest.raises(CheckpointError, match=words):
            rehearse(2, options(tmp_path, "--dry-run", *taken, *flags))


@pytest.mark.parametrize(
    "ranks, flags, words",
    [
        (1, "", "not sent: there is one data-parallel rank"),
        (2, "", "all-reduce through shared memory, 0.6 MiB in 1 bucket"),
        (
            2,
            "--zero 1 --allreduce-algorithm ring",
            "reduce-scatter by messages, 0.6 MiB in 1 bucket, --zero 1",
        ),
        (2, "--zero 2", "reduce-scatter while backward computes them, --zero 2"),
        (
            2,
            "--compress int8 --overlap always",
            "--compress int8 through shared memory, 0.6 MiB in 1 bucket, during backward",
        ),
    ],
)
def test_a_dry_run_shows_the_gradient_exchange_and_the_residuals(
    tmp_path, capsys, ranks, flags, words
):
    rehearse(ranks, options(tmp_path, "--dry-run", *flags.split()))
    out = capsys.readouterr().out
    assert words in out
    assert ("compression 0.6" in out) == ("int8" in flags)


def test_a_dry_run_prints_the_remarks_on_options(tmp_path, capsys):
    rehearse(1, options(tmp_path, "--dry-run", "--steps", "3", "--lr-warmup-steps", "5"))
    assert "hpcai: --lr-warmup-steps 5 is as long as the run" in capsys.readouterr().err


def test_an_error_while_listing_layers_is_raised_on_all_ranks(tmp_path, monkeypatch):
    def broken(model, dataset):
        raise UsageError("broken")

    monkeypatch.setattr(dry_run, "layer_summaries", broken)
    errors = []

    def program(comm):
        try:
            dry_run.run(options(tmp_path, "--dry-run"), comm)
        except UsageError as error:
            errors.append(str(error))

    threads.run(3, program)
    assert errors == ["broken"] * 3


@pytest.mark.parametrize("flags", [["--dry-run"], ["--find-lr"]])
def test_a_memory_error_gets_the_advice_of_training(tmp_path, monkeypatch, flags):
    monkeypatch.setattr(dry_run, "train_step", lambda *arguments: np.empty(1 << 60, np.uint8))
    with pytest.raises(
        UsageError,
        match=r"out of memory after 0 steps \(Unable to allocate .*What helps: a smaller --batch",
    ):
        rehearse(1, options(tmp_path, *flags))


def test_the_memory_table_is_printed_before_the_first_step(tmp_path, monkeypatch, capsys):
    before_steps = []
    monkeypatch.setattr(
        dry_run, "train_step", lambda *arguments: before_steps.append(capsys.readouterr().out)
    )
    rehearse(1, options(tmp_path, "--dry-run"))
    assert re.search(
        r"memory of a rank .*parameters 0.6, gradients 0.6, optimizer 1.3, activations, about",
        before_steps[0],
    )


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize(
    "free, flags, uses, error",
    [
        (
            10**6,
            "",
            r"parameters 0\.6, gradients 0\.6, optimizer 1\.3, ",
            "parameters do not fit",
        ),
        (
            10**7,
            "--hidden 4000 --batch 1438",
            r"activations, about \d\d",
            r"activations do not fit.*MB are free.*would fit with --zero 1 .*on \d+ ranks",
        ),
    ],
)
def test_a_prediction_above_the_free_memory_is_printed_and_nothing_is_allocated(
    tmp_path, monkeypatch, capsys, ranks, free, flags, uses, error
):
    monkeypatch.setattr(
        memory_check, "pools", lambda: [memory_check.MemoryPool("node n", "n", ranks * free)]
    )
    for name in ("resume", "train_step", *["layer_summaries"] * (not flags)):
        monkeypatch.setattr(dry_run, name, None)
    with pytest.raises(UsageError, match=error):
        rehearse(ranks, options(tmp_path, "--dry-run", *flags.split()))
    out = capsys.readouterr().out
    assert len(re.findall(f"memory of a rank .*{uses}", out)) == 1
    assert "no step was made" in out


@pytest.mark.parametrize(
    "ranks, flags", [(1, ""), (2, "--mesh tp=2 --recompute"), (2, "--mesh pp=2 --tied")]
)
def test_a_dry_run_lists_the_layers_of_a_gpt(tmp_path, capsys, ranks, flags):
    (tmp_path / "a.txt").write_text("to be, or not to be " * 200)
    gpt = (
        f"--data text:{tmp_path / 'a.txt'} --layers 2 --width 16 --heads 2 --context 8 --batch 4 "
        f"--dry-run {flags}"
    )
    rehearse(ranks, read_options([*gpt.split(), "--run-dir", str(tmp_path / "run")]))
    assert re.search(r"model +gpt.*ms a step", capsys.readouterr().out, re.DOTALL)


def test_fixed_micro_batches_limit_the_predicted_activations(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(
        memory_check, "pools", lambda: [memory_check.MemoryPool("node n", "n", 2 * 10**7)]
    )
    flags = ["--dry-run", "--hidden", "2000", "--batch", "1438"]
    with pytest.raises(UsageError, match="activations do not fit"):
        rehearse(1, options(tmp_path, *flags))
    rehearse(
        1, options(tmp_path, *flags, "--compress", "reproducible", "--fixed-micro-batch", "128")
    )
    assert "ms a step" in capsys.readouterr().out


def test_a_dry_run_takes_rounded_pulls(tmp_path, capsys):
    rehearse(
        2,
        options(
            tmp_path, "--dry-run", "--hidden", "8", "--strategy", "ps:async", "--pulls", "bf16"
        ),
    )
    assert "pushed to 1 server" in capsys.readouterr().out


def test_describing_a_model_takes_the_memory_of_one_layer(tmp_path):
    chosen = options(tmp_path, "--hidden", "1000,1000,1000,1000")
    dataset = planned.load_local(chosen)
    model = planned.build_model(chosen, dataset)
    dry_run.layer_summaries(model, dataset)
    tracemalloc.start()
    dry_run.layer_summaries(model, dataset)
    most = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert most < 4 * model.layout.size * 0.8


def test_a_file_that_cannot_be_written_is_refused_before_the_first_step(tmp_path, monkeypatch):
    (tmp_path / "run" / "find-lr.json").mkdir(parents=True)
    monkeypatch.setattr(dry_run, "train_step", None)
    with pytest.raises(UsageError, match=r"find-lr\.json is a folder"):
        rehearse(2, options(tmp_path, "--hidden", "8", "--find-lr"))


def test_the_command_says_what_replicas_exchange_and_lists_60_layers(tmp_path, capsys):
    rehearse(2, options(tmp_path, "--dry-run", "--strategy", "local:2", "--hidden", "4"))
    assert (
        "not sent: with --strategy local:2 replicas exchange 0.0 MiB of parameters"
        in capsys.readouterr().out
    )
    assert (
        main(["--run-dir", str(tmp_path / "run"), "--dry-run", "--hidden", ",".join(["2"] * 30)])
        == 0
    )
    # the last activation, and 2 x 10 weights with 10 biases
    assert re.search(r"and 2 more +30\n", capsys.readouterr().out)


def test_the_range_test_begins_with_the_given_weights(tmp_path, monkeypatch):
    (tmp_path / "text").write_text("ab" * 400)
    flags = f"--data text:{tmp_path / 'text'} --model gpt --layers 1 --width 8 --heads 1 --context 4 --batch 4".split()
    train(
        1,
        options(
            tmp_path, *flags, "--steps", "20", "--optimizer", "adam", "--lr", "0.1", run="base"
        ),
    )
    trials = []
    monkeypatch.setattr(lr_finder, "report", lambda tried, *more: trials.extend(tried))
    rehearse(1, options(tmp_path, *flags, "--find-lr", "--weights", str(tmp_path / "base")))
    assert trials[0].loss < 2  # log(256) = 5.5 without training


def test_a_range_test_without_a_finite_loss_is_refused(tmp_path):
    with pytest.raises(UsageError, match="the loss is not finite even at --lr"):
        lr_finder.report([], TrainingSettings.of(options(tmp_path, "--find-lr")))


def test_a_range_test_is_plotted_without_a_suggestion(tmp_path):
    pytest.importorskip("matplotlib")
    curve.range_test([0.1, 1.0], [1.0, 2.0], [1.0, 1.5], None, tmp_path / "rising.png", "title")
    assert (tmp_path / "rising.png").read_bytes().startswith(b"\x89PNG")

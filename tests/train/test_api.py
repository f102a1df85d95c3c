"""Training from Python: its result, its events, and loading a checkpoint without MPI."""

import contextlib
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai import nn, optim
from hpcai.checkpoint import naming
from hpcai.comm import threads
from hpcai.errors import CheckpointError, DataError, Preempted, RankMismatch, UsageError
from tests.support.train.api import trained
from tests.train import mine

pytestmark = pytest.mark.usefixtures("clean_environment")


def test_all_ranks_get_the_same_result(tmp_path):
    first, *others = trained(tmp_path, 3, zero=1, after_epoch=None)
    x, y = mine.points()
    for other in others:
        assert other.summary == first.summary
        assert other.history == first.history
        assert other.checkpoint == first.checkpoint
        np.testing.assert_array_equal(other.scores(x), first.scores(x))
    test = hpcai.data.from_arrays(x, y)
    labels = np.asarray(test.encoding["label"]["values"])[test.y_test]
    assert (first.predict(test.x_test) == labels).mean() == pytest.approx(
        first.history[-1]["test_accuracy"]
    )
    assert first.data.x_train.shape == (0, 5)
    assert Path(first.checkpoint).name == naming.name_of(30)
    # notebooks show it below the call
    assert repr(first) == f"Trained(checkpoint={first.checkpoint!r})"


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"zero": 1},
        {"zero": 3},
        {"compress": "int8", "compress_smallest": 1},
        {"overlap": "always"},
    ],
)
@pytest.mark.parametrize("model", [mine.model, mine.Program, mine.Program(), "mlp"])
def test_any_number_of_ranks_comes_to_the_same_loss(tmp_path, model, options):
    losses = [
        trained(tmp_path, n, model, run=str(n), hidden=[8], **options)[0].history[-1]["test_loss"]
        for n in (1, 2, 4)
    ]
    assert losses[1:] == pytest.approx(
        [losses[0]] * 2, rel=2e-2 if options.get("compress") else 1e-4
    )


def test_a_chosen_signal_stops_the_training(tmp_path):
    def send(_):
        signal.raise_signal(signal.SIGWINCH)  # without a handler it does not end pytest

    options = {"run_dir": tmp_path / "run", "steps": 9, "signals": ["WINCH"], "after_step": send}
    with pytest.raises(Preempted, match=r"^SIGWINCH stopped the run.* at step [12]\."):
        hpcai.fit("softmax", mine.points, threads.alone(), **options)


def test_stall_timeout_applies_only_to_the_run(tmp_path):
    def program(comm):
        before = comm.transport.timeout_s
        during = []
        for lr in (0.1, -1):
            with pytest.raises(UsageError) if lr < 0 else contextlib.nullcontext():
                hpcai.fit(
                    "softmax",
                    mine.points,
                    comm,
                    run_dir=tmp_path / "run",
                    steps=1,
                    lr=lr,
                    stall_timeout=33,
                    after_step=lambda _: during.append(comm.transport.timeout_s),
                )
        assert during == [33] or comm.rank  # only rank 0 calls after_step
        return comm.transport.timeout_s == before == comm.split(0).transport.timeout_s

    assert threads.run(2, program) == [True, True]


def test_underflow_is_ignored_even_if_the_program_makes_numpy_raise(tmp_path):
    x = np.random.default_rng(0).normal(size=(200, 6)) * np.array([1e-20, 1, 1, 1, 1e3, 1])

    def program(comm):
        with np.errstate(all="raise"):
            options = {"run_dir": tmp_path / "run", "epochs": 1, "batch": 64, "compress": "int8"}
            hpcai.fit("mlp", (x, (x[:, 1] > 0).astype(int)), comm, **options)
            return np.geterr()["under"]

    assert threads.run(2, program) == ["raise"] * 2


def test_models_may_be_values_functions_and_names(tmp_path):
    def local(data):
        return mine.model(data)

    built = nn.softmax((5,), 3, nn.softmax_cross_entropy())
    ways = [built, local, mine.model, "tests.train.mine:model", lambda: built]
    histories = [trained(tmp_path, 2, way, run=str(i))[0].history for i, way in enumerate(ways)]
    assert all(history == histories[0] for history in histories)


@pytest.mark.slow
def test_optimizers_may_be_values_functions_and_names(tmp_path):
    ways = [optim.adam(), lambda: optim.adam(), lambda model: optim.adam(), "adam"]
    histories = [
        trained(tmp_path, 2, optimizer=way, run=str(i))[0].history for i, way in enumerate(ways)
    ]
    assert all(history == histories[0] for history in histories)
    other = trained(tmp_path, 2, optimizer=mine.optimizer, run="other")[0]
    assert other.history != histories[0]


@pytest.mark.slow
def test_data_may_be_values_functions_and_names(tmp_path):
    x, y = mine.points()
    ways = [(x, y), lambda: (x, y), hpcai.data.from_arrays(x, y), "tests.train.mine:points"]
    histories = [
        trained(tmp_path, 2, data=way, run=str(i))[0].history for i, way in enumerate(ways)
    ]
    assert all(history == histories[0] for history in histories)
    handed = [
        trained(tmp_path, 2, data=way, run=f"rows{i}")[0].history
        for i, way in enumerate([mine.rows, mine.rows()])
    ]
    assert handed[0] == handed[1]
    assert [record["test_loss"] for record in handed[0]] == pytest.approx(
        [record["test_loss"] for record in histories[0]], rel=1e-5
    )


def test_arrays_of_other_ranks_are_those_of_rank_0_or_none(tmp_path):
    x, y = mine.points()
    chosen = {"run_dir": tmp_path / "run", "steps": 3}
    threads.run(
        2,
        lambda comm: hpcai.fit(
            "softmax", (x, y) if comm.rank == 0 else (None, None), comm, **chosen
        ),
    )
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(
        DataError,
        match=r"rank 1 has other arrays than rank 0; fit shares the rows out itself: .*allgather_object",
    ):
        threads.run(
            3,
            lambda comm: hpcai.fit(
                "softmax", (x[comm.rank :: 3], y[comm.rank :: 3]), comm, **chosen
            ),
        )
    assert sorted(tmp_path.rglob("*")) == before
    with pytest.raises(
        DataError, match=r"rank 1 has other arrays than rank 0; .*comm.split\(comm.rank\) lets"
    ):
        threads.run(2, lambda comm: hpcai.predictions(tmp_path / "run", x[comm.rank :: 2], comm))


def of_each_rank(tmp_path, make, data=mine.points, **options):
    """Three ranks of which each has what `make(rank)` gives: a model, data, an optimizer."""
    chosen = {"run_dir": tmp_path / "run", "steps": 30, "batch": 32, "lr": 0.05} | options

    def program(comm):
        arguments = {"model": mine.Program(), "data": data} | make(comm.rank)
        return hpcai.fit(comm=comm, **arguments, **chosen)

    return threads.run(3, program)


def test_parameters_begin_as_rank_0_has_them(tmp_path):
    def make(rank):
        model = mine.Program()
        model.parameters["bias"] = model.parameters["bias"] + rank
        return {"model": model}

    ours = of_each_rank(tmp_path, make)
    alone = trained(tmp_path, 3, mine.Program, run="alike")
    for program in ours:
        for name, array in program.parameters.items():
            np.testing.assert_array_equal(array, alone[0].parameters[name])


class Odd(mine.Rows):
    """Points of one rank that are not as the others'."""

    def __init__(self, how, x, y):
        super().__init__(x, y)
        self.how = how

    def take(self, index):
        x, y = super().take(index)
        if len(index) > 1 and self.how == "shape":
            x = x[:, :4]
        return x, y + 3 if len(index) > 1 and self.how == "label" else y


@pytest.mark.parametrize(
    "odd, error, words",
    [
        (
            {"parameters": {"a.weight": np.zeros((4, 3)), "bias": np.zeros(3)}},
            UsageError,
            r"rank 1 has external.a.weight of shape",
        ),
        (
            {"parameters": {"a.weight": np.zeros((5, 3))}},
            UsageError,
            r"rank 0 has external.bias of shape \(3,\) where rank 1 has nothing",
        ),
        ("length", DataError, r"of rank 0 have lengths \[240, 60\], but on rank 1 \[239, 60\]"),
        (
            "shape",
            DataError,
            r"take\(\) returned samples of shape \(4,\), but before of shape \(5,\)",
        ),
        (
            "label",
            DataError,
            r"take\(\) returned the label [345]; expected integers from 0 to below the 3 classes",
        ),
        (
            "optimizer",
            RankMismatch,
            "after step 8 the parameters of rank 1 differ from those of rank 0",
        ),
    ],
)
def test_arguments_that_differ_between_ranks_are_refused(tmp_path, odd, error, words):
    def make(rank):
        if rank != 1:
            return {}
        if isinstance(odd, dict):
            model = mine.Program()
            model.parameters = odd["parameters"]
            return {"model": model}
        if odd == "optimizer":
            return {"optimizer": optim.adam(beta1=0.5)}
        train, test = mine.rows()
        return {"data": (Odd(odd, train.x[odd == "length" :], train.y[odd == "length" :]), test)}

    alike = {"optimizer": optim.adam()} if odd == "optimizer" else {}
    data = mine.rows() if odd in ("length", "shape", "label") else mine.points
    with pytest.raises(error, match=words):
        of_each_rank(tmp_path, lambda rank: alike | make(rank), data)


def test_sinks_get_copies_and_all_are_closed(tmp_path):
    closed = []

    class Sink:
        def __init__(self, name):
            self.name = name

        def open(self, about):
            about.clear()

        def event(self, event):
            event.values.clear()

        def close(self):
            closed.append(self.name)
            if self.name == "b":
                raise OSError("full")

    steps = []
    with pytest.raises(OSError, match="full"):
        trained(
            tmp_path, 1, steps=3, sinks=[Sink("a"), Sink("b"), Sink("c")], after_step=steps.append
        )
    assert sorted(closed) == ["a", "b", "c"]
    assert len(steps) == 3
    assert all("loss" in step for step in steps)


def test_a_result_keeps_its_checkpoint_when_another_run_takes_the_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    first = trained(Path(), 1, lr=1e-4)[0]
    second = trained(Path(), 1, lr=0.1)[0]
    monkeypatch.chdir("/")
    x, y = mine.points()
    test = hpcai.data.from_arrays(x, y)
    for finished in (first, second):
        right = (finished.predict(test.x_test) == test.y_test).mean()
        assert right == pytest.approx(finished.history[-1]["test_accuracy"])
    assert first.history[-1]["test_accuracy"] < second.history[-1]["test_accuracy"]
    lost = trained(tmp_path, 1, run="lost")[0]
    shutil.rmtree(tmp_path / "lost")
    with pytest.raises(CheckpointError, match="does not exist any more"):
        lost.predict(x)
    other = trained(tmp_path, 1, run="lost", lr=0.01)[0]
    assert other.parameters
    with pytest.raises(CheckpointError, match="give each fit its own run_dir"):
        lost.predict(x)


def test_run_dir_may_begin_with_a_tilde(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    finished = threads.run(
        1, lambda comm: hpcai.fit("softmax", mine.points, comm, steps=3, run_dir="~/there")
    )[0]
    assert Path(finished.checkpoint).parents[1] == tmp_path / "there"


def test_a_model_that_gives_no_predictions_has_none(tmp_path):
    finished = trained(tmp_path, 1, mine.Silent())[0]
    with pytest.raises(UsageError, match=r"model external has no predict\(parameters, x\)"):
        finished.predict(mine.points()[0])


def wrong_layers(data):
    return nn.sequential(
        "m", nn.linear("a", 5, 8), nn.relu(), nn.linear("b", 7, 3), loss=nn.softmax_cross_entropy()
    )


def wrong_loss(data):
    return nn.sequential("m", nn.linear("a", 5, 3), loss=nn.mean_squared_error())


def state(**arrays):
    return optim.Optimizer(
        "own",
        lambda params: {key: make(params) for key, make in arrays.items()},
        lambda *a, **k: None,
    )


@pytest.mark.parametrize(
    "arguments, words",
    [
        ({"model": wrong_layers}, r"layer 'b' does not take float32 of shape \(8,\) a sample"),
        (
            {"model": wrong_loss},
            r"its loss does not take outputs of shape \(3,\) and targets of int64",
        ),
        (
            {"model": lambda data: nn.sequential("m", print, loss=nn.mean_squared_error())},
            "a part of the model is builtin_function",
        ),
        (
            {"optimizer": state(expAvg=np.zeros_like)},
            "has state of the name 'expAvg'; expected lower-case letters",
        ),
        (
            {"optimizer": state(count=lambda params: np.zeros(1))},
            r"keeps count as float64 of shape \(1,\) for 3 parameters",
        ),
        ({"optimizer": state(count=lambda params: 0)}, "keeps count as int for 3 parameters"),
        (
            {"optimizer": optim.Optimizer("own", lambda params: [], lambda *a, **k: None)},
            "is list; expected a dict",
        ),
        (
            {"comm": "world"},
            "comm is str; expected an hpcai.Communicator .*; data are one argument, as in fit",
        ),
    ],
)
def test_invalid_arguments_are_refused_before_anything_is_written(tmp_path, arguments, words):
    arguments = {
        "model": "softmax",
        "data": mine.points,
        "run_dir": tmp_path / "run",
        "steps": 3,
    } | arguments
    with pytest.raises(UsageError, match=words):
        threads.run(1, lambda comm: hpcai.fit(**({"comm": comm} | arguments)))
    assert not (tmp_path / "run").exists()


def test_ranks_that_give_other_kinds_of_things_are_refused(tmp_path):
    def program(comm):
        return hpcai.fit(
            mine.Program() if comm.rank else "softmax",
            mine.points,
            comm,
            steps=3,
            run_dir=tmp_path / "run",
        )

    with pytest.raises(
        UsageError, match="on rank 1; give model, data and optimizer in the same way"
    ):
        threads.run(2, program)


@pytest.mark.slow
def test_a_resumed_run_goes_on_also_on_other_ranks(tmp_path):
    whole = trained(tmp_path, 2, mine.Program, run="whole", dtype="f64")[0]
    trained(tmp_path, 2, mine.Program(), steps=13, dtype="f64")
    then = trained(tmp_path, 3, mine.Program, resume="auto", dtype="f64", zero=1)[0]
    for name, array in whole.parameters.items():
        np.testing.assert_allclose(then.parameters[name], array, rtol=1e-9)
    with pytest.raises(CheckpointError, match="other parameters|--model"):
        trained(tmp_path, 2, "mlp", resume="auto", dtype="f64")
    with pytest.raises(CheckpointError, match="other data"):
        trained(
            tmp_path,
            2,
            mine.Program,
            data=(mine.points()[0] + 1, mine.points()[1]),
            resume="auto",
            dtype="f64",
        )


def test_handed_out_samples_are_known_again(tmp_path):
    train, test = mine.rows()
    trained(tmp_path, 2, data=(train, test), steps=5)
    trained(tmp_path, 2, data=(train, test), steps=9, resume="auto")
    with pytest.raises(CheckpointError, match="240 training samples .now 239."):
        trained(tmp_path, 2, data=(mine.Rows(train.x[:-1], train.y[:-1]), test), resume="auto")
    with pytest.raises(CheckpointError, match="first or last training input"):
        trained(tmp_path, 2, data=(mine.Rows(train.x[::-1], train.y), test), resume="auto")


def test_regression_targets_are_predicted_in_their_unit_and_labels_as_texts(tmp_path):
    x, y = mine.points()
    metres = 1000 + 250 * x[:, 0]
    finished = trained(tmp_path, 2, data=(x, metres), optimizer="sgd", epochs=20, steps=None)[0]
    assert np.abs(finished.predict(x) - metres).mean() < 25
    names = np.array(["red", "green", "blue"])
    named = trained(tmp_path, 2, data=(x, names[y]), run="named")[0]
    assert set(named.predict(x)) <= set(names)
    assert (named.predict(x) == names[y]).mean() > 0.7


def test_images_of_bytes_are_predicted_as_they_are_trained(tmp_path):
    finished = trained(tmp_path, 2, "cnn", "digits", channels=[4])[0]
    digits = hpcai.data.sources.digits()
    images = digits.x_test.reshape(-1, 8, 8)
    assert (finished.predict(images) == digits.y_test).mean() == pytest.approx(
        finished.history[-1]["test_accuracy"], abs=0.003
    )
    assert finished.predict(images[:0]).shape == (0,)
    with pytest.raises(UsageError, match=r"x has shape \(3, 7, 8\).*expected numbers, \(n, 8, 8\)"):
        finished.predict(np.zeros((3, 7, 8)))
    with pytest.raises(UsageError, match="x has nan or infinity"):
        finished.predict(np.full((1, 8, 8), np.nan))


@pytest.mark.parametrize("ending", ["npz", "safetensors"])
def test_parameters_are_saved_by_name(tmp_path, ending):
    finished = trained(tmp_path, 1, mine.Program)[0]
    finished.save(tmp_path / f"weights.{ending}")
    load = np.load if ending == "npz" else pytest.importorskip("safetensors.numpy").load_file
    saved = load(tmp_path / f"weights.{ending}")
    (tmp_path / "run" / "new").touch()
    assert (tmp_path / f"weights.{ending}").stat().st_mode == (
        tmp_path / "run" / "new"
    ).stat().st_mode, "others may read it"
    assert {name: saved[name].tolist() for name in saved} == {
        name: array.tolist() for name, array in finished.parameters.items()
    }
    with pytest.raises(UsageError, match=r"ends in .npz or .safetensors, got .*weights.txt"):
        finished.save(tmp_path / "weights.txt")
    with pytest.raises(UsageError, match=r"ends in .npz or .safetensors, got None"):
        finished.save(None)
    with pytest.raises(OSError, match="No such file"):
        finished.save(tmp_path / "nowhere" / f"weights.{ending}")
    assert {path.name for path in tmp_path.iterdir()} == {"run", f"weights.{ending}"}, (
        "nothing is left beside it"
    )


def test_events_arrive_in_order_on_rank_0(tmp_path):
    events = []

    class Sink:
        def open(self, about):
            events.append(("open", about["step"], about["options"]["steps"]))

        def event(self, event):
            events.append((event.kind, event.step, event.values))

        def close(self):
            events.append(("close", None, None))

    steps = []
    epochs = []
    trained(
        tmp_path, 3, steps=10, sinks=[Sink()], after_step=steps.append, after_epoch=epochs.append
    )
    kinds = [kind for kind, _, _ in events]
    assert {"checkpoint", "ranks"} <= set(kinds), "these come when they are due"
    timed = [kind for kind in kinds if kind not in ("checkpoint", "ranks")]
    assert timed == ["open", *["step"] * 8, "epoch", *["step"] * 2, "epoch", "end", "close"]
    assert [step["step"] for step in steps] == list(range(1, 11))
    assert [epoch["epoch"] for epoch in epochs] == [1, 2]
    assert {"loss", "lr", "grad_norm", "epoch"} <= steps[0].keys()
    assert events[-2][2]["steps"] == 10
    events.clear()
    with pytest.raises(RuntimeError, match="enough"):
        trained(
            tmp_path,
            1,
            run="other",
            sinks=[Sink()],
            after_step=lambda step: (_ for _ in ()).throw(RuntimeError("enough")),
        )
    assert [kind for kind, _, _ in events] == ["open", "step", "failure", "close"]


@pytest.mark.parametrize(
    "options, words",
    [
        ({"lr_rate": 0.1}, "there is no option 'lr_rate'"),
        ({"step": 3}, "there is no option 'step' (is steps meant?)"),
        ({"lr": "high"}, "lr: expected a number above 0 to 3e+38, got 'high'"),
        ({"lr": -1}, "lr: expected a number above 0"),
        ({"batch": 1.5}, "batch: expected an integer from 1, got 1.5"),
        ({"compress": 8}, "compress: expected a text"),
        ({"model": 7}, "gave int; expected an hpcai.nn.Model"),
        ({"data": 7}, "gave int; expected (x, y)"),
        ({"zero": 2, "compress": "sign"}, "--zero 1 takes every codec"),
        ({"sinks": [3]}, "a sink is int; expected an object with open(about)"),
        ({"sinks": print}, "sinks is builtin_function_or_method; expected a list"),
        ({"after_step": "print"}, "after_step is str; expected a function of a dict"),
        (
            {"elastic": "shrink"},
            "elastic='shrink' is for all ranks that the launcher started; leave comm out",
        ),
    ],
)
def test_invalid_options_are_refused_in_one_line(tmp_path, options, words):
    with pytest.raises(UsageError) as refused:
        trained(tmp_path, 2, **options)
    assert words in str(refused.value)
    assert not (tmp_path / "run").exists()


def test_options_may_be_numpys_and_paths(tmp_path):
    finished = trained(
        tmp_path,
        1,
        batch=np.int64(16),
        lr=np.float32(0.5),
        hidden=(8,),
        signals=["USR1"],
        metrics_file=tmp_path / "m",
    )[0]
    assert (finished.options.batch, finished.options.lr) == (16, 0.5)
    with pytest.raises(DataError, match="there is no file"):
        trained(tmp_path, 1, data=f"csv:{tmp_path}/absent.csv")


@pytest.mark.slow
@pytest.mark.parametrize("path_kind", ["run", "checkpoints", "checkpoint"])
def test_a_checkpoint_is_read_on_one_rank_whatever_mesh_wrote_it(tmp_path, path_kind):
    text = tmp_path / "t.txt"
    text.write_text("the quick brown fox " * 300)
    gpt = {
        "layers": 2,
        "width": 16,
        "heads": 2,
        "context": 16,
        "dtype": "f64",
        "steps": 4,
        "batch": 8,
    }
    one_rank = trained(tmp_path, 1, None, f"text:{text}", run="one", **gpt)[0]
    split = trained(tmp_path, 4, None, f"text:{text}", run="run", mesh="tp=2,pp=2", **gpt)[0]
    path = {
        "run": tmp_path / "run",
        "checkpoints": tmp_path / "run/checkpoints",
        "checkpoint": split.checkpoint,
    }[path_kind]
    saved = hpcai.load(path)
    assert saved.step == 4
    assert list(saved.optimizer) == ["mean", "square"]
    assert saved.history == []  # no epoch has ended
    assert saved.parameters.keys() == one_rank.parameters.keys()
    for name, array in one_rank.parameters.items():
        np.testing.assert_allclose(saved.parameters[name], array, rtol=1e-9, atol=1e-9)
    window = np.arange(16)[None]
    np.testing.assert_allclose(split.scores(window), one_rank.scores(window), rtol=1e-6, atol=1e-9)


@pytest.mark.slow
def test_load_starts_no_mpi(tmp_path):
    finished = trained(tmp_path, 2)[0]
    check = (
        f"import hpcai, sys; print(sorted(hpcai.load({str(tmp_path / 'run')!r}).parameters)); "
        "assert 'mpi4py' not in sys.modules"
    )
    done = subprocess.run([sys.executable, "-c", check], capture_output=True, text=True)
    assert done.stdout.strip() == str(sorted(finished.parameters)), done.stderr


def test_load_takes_an_older_checkpoint_only_by_its_name(tmp_path):
    finished = trained(tmp_path, 1, steps=20, checkpoint_steps=10)[0]
    next(Path(finished.checkpoint).glob("*.safetensors")).unlink()
    with pytest.raises(CheckpointError, match=r"step-000000020.*name it: ") as refusal:
        hpcai.load(tmp_path / "run")
    assert hpcai.load(str(refusal.value).rpartition("name it: ")[2]).step == 16
    with pytest.raises(CheckpointError, match="step-000000020"):
        hpcai.load(finished.checkpoint)


@pytest.mark.parametrize("name", ["absent", "empty", "file"])
def test_load_refuses_a_path_without_a_checkpoint(tmp_path, name):
    (tmp_path / "empty").mkdir()
    (tmp_path / "file").write_text("x")
    with pytest.raises(
        CheckpointError,
        match=f"{name} (does not exist|holds no checkpoint|is not a folder).*; give a run's folder",
    ):
        hpcai.load(tmp_path / name)


def test_options_that_the_model_or_the_run_cannot_meet_are_refused(tmp_path):
    refusals = [
        (
            {"optimizer": "muon"},
            "--optimizer muon is for matrices between the first and the last layer",
        ),
        (
            {"prune": 0.5, "prune_end": 4},
            "is reached after 4 steps, but the run ends after 4 steps; give --prune-end",
        ),
        ({"prune": 0.5, "prune_begin": 4}, "give --prune-begin an earlier step"),
    ]
    for settings, words in refusals:
        with pytest.raises(UsageError, match=words):
            hpcai.fit("softmax", "digits", steps=4, run_dir=tmp_path, **settings)


def test_a_model_of_ones_own_is_no_teacher(tmp_path):
    model = nn.softmax((8, 8), 10, nn.softmax_cross_entropy())
    teacher = hpcai.fit(model, "digits", steps=1, run_dir=tmp_path / "teacher").checkpoint
    with pytest.raises(
        CheckpointError, match="has a model of your own; a teacher is one that --model names"
    ):
        hpcai.fit("softmax", "digits", steps=1, teacher=teacher, run_dir=tmp_path / "student")


def test_a_dict_of_arrays_may_bring_its_validation_data(tmp_path):
    x = np.random.default_rng(0).normal(size=(30, 3)).astype(np.float32)
    y = np.arange(30) % 2
    data = {
        "x": x[:20],
        "y": y[:20],
        "x_test": x[20:24],
        "y_test": y[20:24],
        "x_validation": x[24:],
        "y_validation": y[24:],
    }
    run = hpcai.fit("softmax", data, epochs=1, batch=10, run_dir=tmp_path)
    logits = run.scores(x[24:])
    expected = np.mean(np.log(np.exp(logits).sum(1)) - logits[np.arange(6), y[24:]])
    assert run.history[-1]["validation_loss"] == pytest.approx(expected, rel=1e-5)
    with pytest.raises(UsageError, match="validation"):
        hpcai.fit("softmax", data, epochs=1, batch=10, validation=0.1, run_dir=tmp_path)


def test_a_data_set_with_a_fixed_task_takes_no_other(tmp_path):
    dataset = hpcai.data.from_arrays(np.eye(20, dtype=np.float32), np.arange(20) % 2)
    with pytest.raises(UsageError, match="has a fixed task; leave it out"):
        hpcai.fit("softmax", dataset, task="regression", run_dir=tmp_path)
    assert (
        hpcai.fit("softmax", dataset, task="classification", steps=1, run_dir=tmp_path).data.classes
        == 2
    )


def test_predicting_a_category_that_training_has_not_seen_warns(tmp_path):
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"color": ["red", "blue"] * 20, "label": ["a", "b"] * 20})
    run = hpcai.fit("softmax", (frame, "label"), steps=1, run_dir=tmp_path)
    with pytest.warns(UserWarning, match="color"):
        assert len(run.predict(pandas.DataFrame({"color": ["green"]}))) == 1


def test_a_missing_package_is_named_with_what_needs_it(tmp_path, monkeypatch):
    run = hpcai.fit("softmax", "digits", steps=1, run_dir=tmp_path / "run")
    for package in (
        "safetensors",
        "matplotlib",
        "tensorboardX",
        "prometheus_client",
        "dp_accounting",
    ):
        monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(UsageError, match="pip install safetensors, or save to FILE"):
        run.save(tmp_path / "model.safetensors")
    refusals = [
        ({"plot": True}, "needs matplotlib.*leave out --plot"),
        ({"tensorboard": True}, "--tensorboard needs tensorboardX"),
        (
            {"metrics_textfile": tmp_path / "run.prom"},
            "--metrics-textfile and --metrics-port need prometheus_client",
        ),
        ({"private": "epsilon=3,delta=1e-5"}, "--private needs the package dp-accounting"),
    ]
    for settings, words in refusals:
        with pytest.raises(UsageError, match=words):
            hpcai.fit("softmax", "digits", steps=1, run_dir=tmp_path / "refused", **settings)


def test_a_resumed_run_keeps_the_zeros_of_the_arrays_that_were_pruned(tmp_path, capsys):
    first = hpcai.fit("softmax", "digits", steps=2, run_dir=tmp_path / "dense")
    matrix = next(name for name in first.parameters if name.endswith("weight"))
    pruned = hpcai.fit(
        "softmax", "digits", steps=4, prune=0.5, prune_arrays=[matrix], run_dir=tmp_path / "run"
    )
    before = pruned.parameters[matrix].copy()
    resumed = hpcai.fit("softmax", "digits", steps=8, resume="auto", run_dir=tmp_path / "run")
    assert "the resumed run was pruned with --prune 0.5" in capsys.readouterr().err
    assert (before == 0).sum() == 320
    np.testing.assert_array_equal(resumed.parameters[matrix] == 0, before == 0)
    assert not np.array_equal(resumed.parameters[matrix], before)
    assert resumed.options.prune_arrays == (matrix,)


def test_loaders_that_do_not_fit_the_run_are_refused(tmp_path):
    pyarrow = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")
    path = tmp_path / "rows.parquet"
    parquet.write_table(pyarrow.table({"x": np.arange(16.0), "label": np.arange(16) % 2}), path)

    def loaders(**settings):
        return [hpcai.data.loader(path, 4, **settings) for _ in ("train", "test")]

    with pytest.raises(UsageError, match="expected a training loader without drop_last"):
        hpcai.fit("softmax", loaders(drop_last=True), run_dir=tmp_path / "run")
    with pytest.raises(UsageError, match="ignore_columns: expected none with loaders"):
        hpcai.fit("softmax", loaders(), ignore_columns=["x"], run_dir=tmp_path / "run")
    of_one_rank = loaders()
    with pytest.raises(UsageError, match="give fit and the loaders the same comm"):
        hpcai.run_threads(
            2, lambda comm: hpcai.fit("softmax", of_one_rank, comm, run_dir=tmp_path / "run")
        )


def test_sample_weights_need_a_loss_that_takes_them(tmp_path):
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"x": np.arange(20.0), "w": np.arange(20.0), "label": ["a", "b"] * 10})
    model = nn.softmax((1,), 2, nn.softmax_cross_entropy([1.0, 2.0]))
    with pytest.raises(UsageError, match=r"--weight-column is for .* has a loss of its own"):
        hpcai.fit(model, (frame, "label"), weight_column="w", run_dir=tmp_path)


def test_a_rank_that_cannot_make_its_samples_has_its_own_error_and_the_others_name_it(tmp_path):
    class Points:
        classes = 2

        def __len__(self):
            return 8

        def take(self, index):
            return np.eye(8, dtype=np.float32)[index], index % 2

    def program(comm):
        def points():
            if comm.rank:
                raise DataError("the disk is not mounted")
            return Points(), Points()

        with pytest.raises(DataError) as raised:
            hpcai.fit("softmax", points, comm, batch=4, run_dir=tmp_path)
        return str(raised.value)

    first, second = hpcai.run_threads(2, program)
    assert first == "another rank could not make the data: DataError: the disk is not mounted"
    assert second == "the disk is not mounted"


def test_a_function_that_takes_only_the_ranks_batches_still_trains(tmp_path):
    def half_square(p, x, target):
        if len(x) != 4:
            raise ValueError("compiled for 4 samples")
        off = x @ p["w"] - target
        return (off**2).mean() / 2, {"w": x.T @ off / len(x)}

    x = np.eye(8, dtype=np.float32)
    y = np.array([[-1], [1]] * 4, np.float32)  # standardizing changes nothing

    def program(comm):
        model = nn.external({"w": np.zeros((8, 1), np.float32)}, half_square)
        return hpcai.fit(
            model,
            (x, y, x, y),
            comm,
            batch=8,
            steps=1,
            task="regression",
            optimizer="sgd",
            lr=8.0,
            run_dir=tmp_path,
        )

    (trained,) = hpcai.run_threads(2, program)[0].parameters.values()
    np.testing.assert_allclose(trained, y, atol=1e-6)


def test_a_rank_that_cannot_count_its_classes_is_named_by_the_others(tmp_path):
    class Points:
        classes = 2

        def __init__(self, broken):
            self.broken = broken

        def __len__(self):
            return 8

        def take(self, index):
            if self.broken and len(index) == 4:  # a rank's shard
                raise DataError("a file is gone")
            return np.eye(8, dtype=np.float32)[index], index % 2

    def program(comm):
        data = Points(broken=comm.rank == 1), Points(broken=False)
        with pytest.raises(DataError, match="a file is gone") as raised:
            hpcai.fit("softmax", data, comm, batch=2, class_weights="balanced", run_dir=tmp_path)
        return str(raised.value).startswith("another rank could not count the classes")

    assert hpcai.run_threads(2, program) == [True, False]


def test_a_loss_that_is_not_finite_is_reported_as_such_and_not_as_a_wrong_reduction(tmp_path):
    def program(comm):
        model = nn.external(
            {"w": np.zeros(1, np.float32)}, lambda p, x, target: (np.nan, {"w": p["w"]})
        )
        hpcai.fit(model, (np.eye(20), np.arange(20) % 2), comm, batch=8, steps=1, run_dir=tmp_path)

    with pytest.raises(hpcai.errors.NonFiniteError, match="the loss became nan in step 1"):
        hpcai.run_threads(2, program)


def test_a_fixed_micro_batch_whose_gradient_is_not_finite_ends_the_run(tmp_path):
    model = nn.external(
        {"w": np.zeros(1, np.float32)}, lambda p, x, target: (1.0, {"w": p["w"] + np.inf})
    )
    with pytest.raises(hpcai.errors.NonFiniteError, match=r"gradient .* step 1"):
        hpcai.fit(
            model,
            (np.eye(20), np.arange(20) % 2),
            batch=8,
            steps=1,
            compress="reproducible",
            run_dir=tmp_path,
        )


def test_a_run_without_a_report_of_free_memory_still_trains(tmp_path, monkeypatch):
    monkeypatch.setattr("hpcai.common.memory.machine", lambda: None)
    assert (
        hpcai.load(hpcai.fit("softmax", "digits", steps=2, run_dir=tmp_path).checkpoint).step == 2
    )


def test_an_optimizer_with_other_state_does_not_resume_the_run(tmp_path):
    def optimizer(key):
        return hpcai.optim.Optimizer(
            "own", lambda params: {key: np.zeros_like(params)}, lambda *arguments: None
        )

    hpcai.fit("softmax", "digits", optimizer=optimizer("first"), steps=1, run_dir=tmp_path)
    with pytest.raises(CheckpointError, match=r"has no array optimizer\.second of float32"):
        hpcai.fit(
            "softmax",
            "digits",
            optimizer=optimizer("second"),
            steps=2,
            resume="auto",
            run_dir=tmp_path,
        )

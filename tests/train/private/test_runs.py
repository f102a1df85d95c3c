"""Whole private runs: what they refuse, what their files reveal, and what their ledger counts."""

import dataclasses
import json
import re
import shutil
import signal
import subprocess
import sys

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import finding
from hpcai.checkpoint.privacy import FILE as LEDGER_FILE
from hpcai.checkpoint.privacy import read as read_ledger
from hpcai.errors import CheckpointError, DataError, Preempted, UsageError
from hpcai.nn import clipping
from hpcai.train.optional.private import accounting, budget, ledger, step
from hpcai.train.options import parser, privacy
from hpcai.train.options.options import Options
from hpcai.train.planning.files import read_options
from tests.support.pages import with_this_python
from tests.support.train.hand_over import train_and_lose
from tests.support.train.runs import BUDGET, NOISE, SMALL, fit

pytest.importorskip("dp_accounting")

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]


def listed(folder):
    return [start["steps"] for start in read_ledger(folder / LEDGER_FILE)]


class Crash(Exception):
    pass


def crash(folder, after, **options):
    """Run until an error in the step after step `after`, which leaves the files as a kill would."""
    original = budget.private_step

    def crashing(replica, dataset, mechanism, number, lr):
        if number == after:
            raise Crash
        return original(replica, dataset, mechanism, number, lr)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(Crash):
        patch.setattr(budget, "private_step", crashing)
        fit(folder, **options)


def points(rows, seed=0, scale=1.0):
    x = np.random.default_rng(seed).normal(size=(rows, 4))
    return scale * x, np.where(x[:, 0] > 0, "yes", "no")


def test_a_private_run_plots_its_curves(tmp_path):
    pytest.importorskip("matplotlib")
    fit(tmp_path, 2, private={"epsilon": 3, "delta": 1e-5}, steps=8, plot=True)
    (picture,) = tmp_path.rglob("*.png")
    assert picture.read_bytes().startswith(b"\x89PNG")


def test_a_private_run_learns_within_its_budget(tmp_path, seeded, capsys):
    run = fit(
        tmp_path, 2, private={"epsilon": 3, "delta": 1e-5}, steps=40, lr=0.05, mesh="dp=2", zero=1
    )
    assert run.summary["test_accuracy"] > 0.8
    assert 2.99 < run.summary["privacy"]["epsilon"] <= 3
    assert run.summary["privacy"] == finding.newest(run.checkpoint).meta["privacy"]
    assert run.summary["privacy"]["sample_rate"] == 360 / 1438
    assert [record["epsilon"] for record in run.history] == sorted(
        {record["epsilon"] for record in run.history}
    )
    assert listed(tmp_path) == [40]
    assert "at delta 1e-05   (40 steps" in capsys.readouterr().out


def test_the_run_makes_the_steps_that_its_ledger_states(tmp_path, monkeypatch):
    seen = []
    mean = step.noisy_mean_into
    monkeypatch.setattr(
        step, "noisy_mean_into", lambda *arguments: seen.append(arguments[2:]) or mean(*arguments)
    )
    first, second = (fit(tmp_path / name, private=f"{NOISE},clip=0.25", seed=1) for name in "ab")
    assert {mechanism for _, mechanism in seen} == {(360 / 1438, 3.0, 0.25, 360)}
    assert len({batch.tobytes() for batch, _ in seen}) == 24  # the seed repeats no batch
    assert first.summary["privacy"]["epsilon"] == accounting.epsilon({(360 / 1438, 3.0): 12}, 1e-5)
    assert not np.array_equal(first.parameters["linear1.bias"], second.parameters["linear1.bias"])


MEASURED = re.compile(r"\w*(_ms|_s|time|seconds)|id|at|checksum|energy")


def contents(path):
    """Return a file's bytes, or its JSON without times and other measurements of the machine."""

    def timeless(fields):
        is_measurement = fields.get("kind") in ("ranks", "checkpoint")
        return (
            None
            if is_measurement
            else {key: value for key, value in fields.items() if not MEASURED.fullmatch(key)}
        )

    if path.suffix not in (".json", ".jsonl"):
        return path.read_bytes()
    texts = path.read_text().splitlines() if path.suffix == ".jsonl" else [path.read_text()]
    return [fields for text in texts if (fields := json.loads(text, object_hook=timeless))]


@pytest.mark.parametrize("kind", ["classes", "bytes", "regression", "text"])
def test_nothing_but_the_clipped_gradients_depends_on_the_training_samples(
    tmp_path, monkeypatch, seeded, capsys, kind
):
    """With the same random bits and gradients that count for nothing, quite different data must
    give the same files.
    """
    monkeypatch.setattr(clipping, "factors", lambda squares, limit: np.zeros(len(squares)))
    outputs = []
    for seed, scale in ((1, 50.0), (2, 7000.0)):
        (x, y), (x_test, y_test), options = points(90, seed, scale), points(20, 0, 100.0), {}
        y[: 80 * (seed - 1)] = "no"
        if kind == "bytes":
            x = (np.abs(x) % (100 * seed)).astype(np.uint8)
            x_test = (np.abs(x_test) % 50).astype(np.uint8)
        if kind == "regression":
            y = x[:, 1] + scale
            y_test = x_test[:, 1]
        np.savez(tmp_path / "data.npz", x=x, y=y, x_test=x_test, y_test=y_test)
        if kind == "text":
            (tmp_path / "data.txt").write_text(
                ("secret one", "SECRET TWO")[seed - 1] * 90 + "public end" * 10
            )
            options = {
                "model": "gpt",
                "layers": 1,
                "width": 8,
                "heads": 1,
                "context": 8,
                "test_fraction": 0.1,
                "sample_bytes": 9,
            }
        seeded()
        fit(
            tmp_path / "run",
            data=str(tmp_path / f"data.{'txt' if options else 'npz'}"),
            private=NOISE,
            batch=30,
            steps=4,
            **options,
        )
        printed = [
            re.sub(r"[.\d]+ s$", "", line) for line in "".join(capsys.readouterr()).splitlines()
        ]
        outputs.append({path: contents(path) for path in (tmp_path / "run").rglob("[!.]*.*")})
        outputs[-1]["printed"] = [
            line for line in printed if not re.search("^  (throughput|step) | left ", line)
        ]
        shutil.rmtree(tmp_path / "run")
    assert len(outputs[0]) >= 6
    assert outputs[0] == outputs[1]


def test_predictions_use_the_scales_of_the_test_samples(tmp_path, seeded):
    x, y = points(600, 1, 1000.0)
    run = fit(tmp_path, data=(x, y, *points(50, 2, 1000.0)), private=NOISE, lr=0.2)
    assert (run.predict(x) == y).mean() > 0.9


def test_a_model_s_function_sees_no_training_sample(tmp_path):
    seen = set()

    def model(data):
        seen.add((len(data.x_train), len(data.y_train)))
        return hpcai.nn.softmax(data.shape, 2, hpcai.nn.softmax_cross_entropy())

    fit(tmp_path, model=model, data=(*points(90), *points(20, 1)), private=NOISE, steps=1)
    assert seen == {(20, 20)}


def test_lost_steps_count_and_shorten_the_run(tmp_path, capsys):
    crash(tmp_path, 6, checkpoint_steps=0)
    assert listed(tmp_path) == [8]
    run = fit(tmp_path, 2, resume="auto")
    assert (run.summary["steps"], run.summary["privacy"]["steps"], listed(tmp_path)) == (
        4,
        12,
        [8, 4],
    )
    assert run.summary["privacy"]["epsilon"] <= 1
    assert "the budget ends the run after step 4" in capsys.readouterr().err
    with pytest.raises(UsageError, match="leaves nothing for the 8 steps after step 4"):
        fit(tmp_path, resume="auto")


def test_steps_before_the_first_checkpoint_count(tmp_path):
    for _ in range(2):
        crash(tmp_path, 2, private=NOISE, resume="auto")
    assert fit(tmp_path, private=NOISE, resume="auto").summary["privacy"]["steps"] == 4 + 4 + 12
    assert fit(tmp_path, private=NOISE).summary["privacy"]["steps"] == 12  # another run
    assert sorted(
        sum(listed(folder)) for folder in tmp_path.glob("previous-*") if listed(folder)
    ) == [20]


def test_a_killed_process_has_listed_every_step_that_it_showed(tmp_path):
    program = (
        "import os, hpcai\n"
        "def shown(values): values['step'] == 9 and os.kill(os.getpid(), 9)\n"
        f"hpcai.run_threads(1, lambda comm: hpcai.fit(comm=comm, private={NOISE!r}, run_dir='.', "
        f"after_step=shown, **{SMALL}))"
    )
    assert (
        subprocess.run(
            [sys.executable, "-c", program], cwd=tmp_path, env=with_this_python(), timeout=200
        ).returncode
        == -9
    )
    saved = finding.newest(str(tmp_path)).step
    assert (
        fit(tmp_path, private=NOISE, resume="auto").summary["privacy"]["steps"] == 12 + 12 - saved
    )


def test_a_run_that_leaves_after_a_signal_loses_no_step(tmp_path):
    values = SMALL | {"private": NOISE, "run_dir": tmp_path}
    with pytest.raises(Preempted):
        hpcai.fit(
            **values,
            after_step=lambda step: step["step"] == 1 and signal.raise_signal(signal.SIGUSR1),
        )
    assert listed(tmp_path) == [finding.newest(str(tmp_path)).step] != [4]
    assert fit(tmp_path, private=NOISE, resume="auto").summary["privacy"]["steps"] == 12


@pytest.mark.parametrize("folder", ["run", "branch"])
def test_a_rollback_counts_the_steps_that_it_abandons(tmp_path, folder):
    fit(tmp_path / "run", private=NOISE)
    run = fit(
        tmp_path / folder,
        private=NOISE,
        resume=str(tmp_path / "run" / "checkpoints" / "step-000000008"),
    )
    assert run.summary["privacy"]["steps"] == 12 + 4


@pytest.mark.parametrize("folder", ["run", "tuned"])
def test_weights_bring_their_steps(tmp_path, folder):
    fit(tmp_path / "run", private=NOISE)
    assert (
        fit(tmp_path / folder, private=NOISE, weights=str(tmp_path / "run")).summary["privacy"][
            "steps"
        ]
        == 24
    )


def test_more_steps_need_more_budget(tmp_path):
    first = fit(tmp_path)
    assert fit(tmp_path, resume="auto").summary["privacy"] == first.summary["privacy"]
    with pytest.raises(
        UsageError, match=r"12 earlier steps have spent epsilon .* of 1, .* give a larger epsilon"
    ):
        fit(tmp_path, resume="auto", steps=20)
    longer = fit(tmp_path, resume="auto", steps=20, private="epsilon=1.5,delta=1e-5").summary[
        "privacy"
    ]
    both = {
        (360 / 1438, first.summary["privacy"]["noise_multiplier"]): 12,
        (360 / 1438, longer["noise_multiplier"]): 8,
    }
    assert 1.49 < longer["epsilon"] == accounting.epsilon(both, 1e-5) <= 1.5


@pytest.mark.parametrize("private, steps, counted", [(NOISE, 12, 13), (BUDGET, 11, 12)])
@pytest.mark.parametrize("victim", [0, 2])
def test_a_repeated_step_counts_and_has_another_batch(
    tmp_path, monkeypatch, victim, private, steps, counted
):
    batches = set()
    mean = step.noisy_mean_into
    monkeypatch.setattr(
        step,
        "noisy_mean_into",
        lambda *arguments: batches.add(arguments[2].tobytes()) or mean(*arguments),
    )
    options = parser.from_values(
        SMALL | {"private": private, "run_dir": tmp_path, "elastic": "shrink"}
    )
    summary = train_and_lose(monkeypatch, 3, victim, options, step, "Totals", 6)
    assert (summary["steps"], summary["privacy"]["steps"], listed(tmp_path), len(batches)) == (
        steps,
        counted,
        [counted],
        counted,
    )


@pytest.mark.parametrize(
    "damage", [None, "", "[]", '{"starts": []}', '{"starts": [{"id": "a", "steps": -5}]}', "stale"]
)
def test_a_run_without_its_ledger_is_not_resumed(tmp_path, damage):
    fit(tmp_path, private=NOISE, steps=4)
    path = tmp_path / LEDGER_FILE
    stale = path.read_text().replace('"steps": 4', '"steps": 3')
    path.unlink() if damage is None else path.write_text(stale if damage == "stale" else damage)
    with pytest.raises(CheckpointError, match=r"privacy\.json"):
        fit(tmp_path, private=NOISE, resume="auto")


def test_no_step_is_made_that_the_ledger_cannot_list(tmp_path, monkeypatch):
    def full(path, book, steps):
        if steps:
            raise OSError("no space")

    monkeypatch.setattr(ledger, "write", full)
    with pytest.raises(OSError, match="no space"):
        fit(tmp_path, 2, private=NOISE)
    assert (tmp_path / "metrics.jsonl").read_text() == ""


@pytest.mark.parametrize("before, after", [(NOISE, None), (None, NOISE)])
def test_private_and_plain_steps_do_not_mix(tmp_path, before, after):
    run = fit(tmp_path, private=before, steps=2)
    assert ("privacy" in json.dumps(finding.newest(run.checkpoint).meta["progress"])) == bool(
        before
    )
    with pytest.raises(CheckpointError, match=f"was made with{'' if before else 'out'} --private"):
        fit(tmp_path, private=after, resume="auto")


@pytest.mark.parametrize(
    "flags",
    [
        *(
            "--validation 0.1",
            "--class-weights balanced",
            "--compress topk:0.1",
            "--strategy local:4",
            "--clip-norm 1",
        ),
        *(
            "--keep-best loss",
            "--find-lr",
            "--dtype bf16",
            "--teacher other",
            "--quantize int8",
            "--prune 0.5",
            "--recompute",
        ),
        *(
            "--data csv:table.csv",
            "--data svmlight:x.svm",
            "--device cuda",
            "--balance auto",
            "--augment flip",
        ),
    ],
)
def test_other_options_are_refused_by_name(flags):
    with pytest.raises(
        UsageError,
        match=f"^--private epsilon=1.0,delta=1e-05 (needs .*, got|does not work with) {flags}",
    ):
        read_options(["--private", BUDGET, *flags.split()])


def test_every_option_is_allowed_or_checked():
    assert sorted([*privacy.FREE, *privacy.REQUIRES]) == sorted(
        field.name for field in dataclasses.fields(Options)
    )


@pytest.mark.parametrize(
    "value",
    [
        *(
            "",
            "8",
            "epsilon=8",
            "delta=1e-5",
            "epsilon=0,delta=1e-5",
            "epsilon=8,delta=1",
            "epsilon=nan,delta=1e-5",
        ),
        *(
            f"{NOISE},epsilon=1",
            f"{BUDGET},epsilon=2",
            f"{BUDGET},clip=0",
            f"{BUDGET},seed=1",
            "noise_multiplier=0,delta=1e-5",
        ),
        *({}, True, False, 8, [1, 2], {"epsilon": None, "delta": 1e-5}),
    ],
    ids=repr,
)
def test_a_wrong_value_never_means_plain_training(value):
    with pytest.raises(UsageError, match="private: expected epsilon=E,delta=D"):
        parser.from_values({"private": value})


class Rows:
    def __len__(self):
        return 50

    def take(self, index):
        return points(len(index))


@pytest.mark.parametrize(
    "options, error, message",
    [
        (
            {"data": points(50)},
            UsageError,
            "expected the arrays x, y, x_test and y_test as data, but .* a tuple of 2",
        ),
        ({"data": (Rows(), Rows())}, UsageError, "expected the arrays"),
        ({"data": (*points(50), Rows(), Rows())}, UsageError, "expected the arrays"),
        (
            {"data": hpcai.data.from_arrays(*points(50))},
            UsageError,
            "expected the arrays .* a Dataset",
        ),
        (
            {"data": (points(50)[0], ["rare", *["no"] * 49], *points(9, 1))},
            DataError,
            "the classes are those of y_test",
        ),
        (
            {"data": (points(50)[0][:, :3], points(50)[1], *points(9))},
            DataError,
            "expected one shape",
        ),
        ({"data": points(50) * 2}, UsageError, "expected public test samples"),
        ({"data": (*points(50), *points(9))}, UsageError, "expected public test samples"),
        (
            {"data": (*points(50), *(part[-9:] for part in points(50)))},
            UsageError,
            "expected public test samples",
        ),
        (
            {"private": "epsilon=1,delta=0.001"},
            UsageError,
            "expected a delta below 1 / 1,438 training samples",
        ),
        (
            {"model": hpcai.nn.external({"w": np.zeros(3)}, lambda p, x, y: (0.0, p))},
            UsageError,
            "got layer 'external'",
        ),
    ],
)
def test_data_and_models_that_cannot_be_private_are_refused_before_any_file(
    tmp_path, options, error, message
):
    with pytest.raises(error, match=message):
        fit(tmp_path / "run", 2, **options)
    assert not (tmp_path / "run").exists()


def test_loaders_are_refused_before_any_file(tmp_path):
    pytest.importorskip("pyarrow")
    for name in ("train", "test"):
        rows = [{"a": row / 50, "label": row % 2} for row in range(50)]
        (tmp_path / f"{name}.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))

    def train(comm):
        loaders = [
            hpcai.data.loader(str(tmp_path / f"{name}.jsonl"), 10, comm)
            for name in ("train", "test")
        ]
        hpcai.fit("softmax", loaders, comm, private=NOISE, steps=2, run_dir=tmp_path / "run")

    with pytest.raises(UsageError, match="data from loaders does not work with --private"):
        hpcai.run_threads(2, train)
    assert not (tmp_path / "run").exists()

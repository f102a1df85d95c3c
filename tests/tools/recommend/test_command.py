"""`python -m hpcai.recommend`: the generator's promise, the AUC that training reaches, ratings, and
resumed runs.
"""

import json
import os
import re
import shutil
import signal

import numpy as np
import pytest

from hpcai.checkpoint import format
from hpcai.checkpoint.local import LocalStore
from hpcai.comm import threads
from hpcai.errors import CheckpointError, DataError, HpcaiError, UsageError
from hpcai.tools.recommend import clicks, model
from hpcai.tools.recommend.cli import _recommend
from hpcai.tools.report import cli as report
from tests.support.checkpoint.listing import list_checkpoints
from tests.support.command import children, end, needs_mpirun, run, start, wait_for

PROGRAM = ("-m", "hpcai.recommend")
SMALL = ("--users=100", "--items=50", "--batch=1001")


@pytest.fixture
def recommend(tmp_path, monkeypatch, capsys):
    """Return a function that runs the command on threads, and returns its output."""
    monkeypatch.chdir(tmp_path)

    def on_threads(ranks, *arguments):
        threads.run(ranks, _recommend, arguments)
        return capsys.readouterr().out

    return on_threads


def newest(folder):
    return format.read(list_checkpoints(folder / "checkpoints")[-1])[1].arrays


def test_generated_clicks_have_the_probabilities_that_the_generator_states():
    source = clicks.generated(1000, 400, 3)
    samples = source.train(np.arange(100_000))
    chance = model.probabilities(samples.logit)
    for tenth in np.array_split(np.argsort(chance), 10):
        assert samples.clicked[tenth].mean() == pytest.approx(chance[tenth].mean(), abs=0.015)
    assert [len(np.unique(samples.ids[table])) for table in ("user", "item")] == [1000, 400]
    assert np.array_equal(source.train(np.arange(70, 90)).logit, samples.logit[70:90])
    for other in (source.test, clicks.generated(1000, 400, 4).train):
        assert (other(np.arange(1000)).ids["user"] == samples.ids["user"][:1000]).mean() < 0.01


def test_auc_counts_pairs():
    rng = np.random.default_rng(0)
    scores = rng.integers(9, size=200)
    clicked = rng.random(200) < 0.3
    assert model.auc(scores, clicked) == pytest.approx(
        (np.sign(scores[clicked, None] - scores[~clicked]).mean() + 1) / 2
    )


def test_training_comes_within_two_thousandths_of_the_best_auc(recommend):
    output = recommend(1, *SMALL, "--steps=2000", "--checkpoint-steps=2000")
    reached, best = map(
        float, re.search(r"AUC (\S+) \(best possible: \S+, (\S+)\)", output).groups()
    )
    assert best > 0.8
    assert best - 0.002 < reached <= best


@needs_mpirun
def test_a_signalled_run_resumes_on_other_ranks_with_the_bits_of_one_process(recommend, tmp_path):
    options = (*SMALL, "--steps=300", "--checkpoint-steps=100", "--resume=auto", "--user=7")
    expected = recommend(1, *options, "--run-dir=one")
    endless = start(
        2, *SMALL, "--steps=1000000000", "--checkpoint-steps=20", "--run-dir=left", program=PROGRAM
    )
    try:
        wait_for(lambda: list_checkpoints(tmp_path / "left/checkpoints"))
        os.kill(children(endless, b"hpcai.recommend")[-1], signal.SIGUSR1)
        errors = endless.communicate(timeout=120)[1]
    finally:
        end(endless)
    step = format.read(list_checkpoints(tmp_path / "left/checkpoints")[-1])[0]
    assert endless.returncode == 85
    assert f"a checkpoint at step {step:,}." in errors
    recommend(3, *options, "--run-dir=many")
    shutil.rmtree(tmp_path / "many/checkpoints/step-000000300")
    code, output, errors = run(2, *options, "--run-dir=many", program=PROGRAM)
    assert code == 0, errors
    assert "continuing after step 200 of 300" in errors
    assert output.splitlines()[-1] == expected.splitlines()[-1]
    one = newest(tmp_path / "one")
    many = newest(tmp_path / "many")
    assert len(one) == 3
    assert all(np.array_equal(one[name], many[name]) for name in one)


def write_ratings(path, separator, header=""):
    """Users like the items whose id has the parity of their own.

    User 11 has not rated the items 100 to 105.
    """
    pairs = [
        (user, item)
        for user in range(10, 50)
        for item in range(100, 130)
        if user != 11 or item > 105
    ]
    path.write_text(
        header
        + "".join(
            separator.join(map(str, (u, i, 2.5 + 2 * (u % 2 == i % 2), 9e8))) + "\n"
            for u, i in pairs
        )
    )


@pytest.mark.smoke
@pytest.mark.parametrize(
    "name, separator, header",
    [
        ("ratings.csv", ",", "userId,movieId,rating,timestamp\n"),
        ("ratings.dat", "::", ""),
        ("u.data", "\t", ""),
    ],
)
def test_movielens_files_give_unrated_items_that_the_user_likes(
    name, separator, header, recommend, tmp_path
):
    write_ratings(tmp_path / name, separator, header)
    output = recommend(2, "--data=.", "--batch=500", "--lr=0.1", "--user=11", "--top=9")
    assert "1,194 ratings of 40 users on 30 items" in output
    assert "AUC 1.0000" in output
    items = re.findall(r"(\d+) \(\d+%\)", output)
    assert (sorted(items[:3]), sorted(items[3:])) == (["101", "103", "105"], ["100", "102", "104"])


def test_an_epoch_has_each_rating_once_and_no_test_rating():
    source = clicks.rated(
        clicks.indexed(
            np.array([(user, 0, 3 + user % 2) for user in range(200)], clicks.RECORD), 0
        ),
        0,
    )
    first, second = source.train(np.arange(360)).ids["user"].reshape(2, 180).tolist()
    assert first != second
    assert sorted(first) == sorted(second)
    assert sorted(first + source.test(np.arange(20)).ids["user"].tolist()) == list(range(200))


@pytest.mark.parametrize(
    "content, text",
    [
        ("", "give more ratings"),
        ("1,2,5\n" * 99, "got 9 of 9"),
        ("1,2\n", "expected lines of user, item and rating"),
        ("movieId,title,genres\n1,Toy Story,Comedy\n", "expected lines of user, item and rating"),
        ("1,2,nan\n", "from 0 to 5"),
        ("1,2,964982703\n", "from 0 to 5"),
    ],
)
def test_wrong_ratings_are_refused(content, text, recommend, tmp_path):
    (tmp_path / "a.csv").write_text(content)
    with pytest.raises(DataError, match=text):
        recommend(2, "--data=a.csv")
    assert not (tmp_path / "runs").exists()


@pytest.mark.smoke
def test_a_resumed_run_refuses_other_settings(recommend, monkeypatch):
    monkeypatch.setattr(clicks, "TEST_SAMPLES", 1000)
    recommend(1, *SMALL, "--steps=2")
    for option, text in (
        ("--seed=1", "--seed: expected 0"),
        ("--batch=5", "--batch"),
        ("--factors=3", "item"),
        ("--user=100", "0 and 99"),
    ):
        with pytest.raises(HpcaiError, match=text):
            recommend(2, *SMALL, "--resume=auto", option)
    assert "step 2: test loss" in recommend(2, *SMALL, "--resume=auto", "--steps=2")


@pytest.mark.parametrize("run_dir", ["", "unknown://bucket", "file/run"])
def test_a_folder_that_takes_no_checkpoints_is_refused_before_the_first_step(
    run_dir, recommend, tmp_path, monkeypatch
):
    (tmp_path / "file").touch()
    monkeypatch.setattr(model, "train_step", None)
    with pytest.raises(HpcaiError):
        recommend(2, f"--run-dir={run_dir}")


def test_a_penalty_shrinks_the_factors_and_generated_clicks_have_none_by_default(
    recommend, tmp_path, monkeypatch
):
    monkeypatch.setattr(clicks, "TEST_SAMPLES", 1000)
    params = {}
    for name, flags in {"default": [], "none": ["--l2=0"], "large": ["--l2=10"]}.items():
        recommend(1, *SMALL, "--steps=4", f"--run-dir={name}", *flags)
        params[name] = newest(tmp_path / name)["params"]
    assert np.array_equal(params["default"], params["none"])
    assert np.linalg.norm(params["large"]) < np.linalg.norm(params["none"])


def test_data_needs_ratings_and_has_its_own_users_and_items(recommend):
    with pytest.raises(DataError, match="got none of them; give the file of ratings"):
        recommend(2, "--data=.")
    for option in ("--users=3", "--items=3"):
        with pytest.raises(UsageError, match="got --data, which has its own users and items"):
            recommend(2, "--data=.", option)


def no_space(*arguments):
    raise OSError(28, "No space left on device")


def test_a_full_disk_is_refused_before_the_first_step(recommend, monkeypatch):
    monkeypatch.setattr(LocalStore, "probe", no_space)
    with pytest.raises(
        CheckpointError, match="cannot be written to runs/recommend: .*No space left on device"
    ):
        recommend(2, *SMALL, "--steps=1")


def test_only_the_last_checkpoint_must_be_written(recommend, monkeypatch, capsys):
    monkeypatch.setattr(clicks, "TEST_SAMPLES", 1000)
    monkeypatch.setattr(LocalStore, "probe", lambda store: None)
    monkeypatch.setattr(LocalStore, "write", no_space)
    with pytest.raises(CheckpointError, match="No space"):
        recommend(2, *SMALL, "--steps=3", "--checkpoint-steps=1")
    assert re.findall(r"step-0*(\d) could not be written", capsys.readouterr().err) == [
        "1",
        "2",
        "3",
    ]


def test_a_resumed_run_has_the_metrics_of_each_step_and_a_report(recommend, tmp_path, monkeypatch):
    monkeypatch.setattr(clicks, "TEST_SAMPLES", 1000)
    losses = []
    train_step = model.train_step

    def checked_step(tables, samples, *settings):
        rows = tables.lookup(samples.ids)
        logit = model.logits(rows["user"], rows["item"]).astype(np.float64)
        losses.append(np.logaddexp(0, np.where(samples.clicked > 0, -logit, logit)).mean())
        return train_step(tables, samples, *settings)

    options = (*SMALL, "--steps=5", "--lr=0.5", "--checkpoint-steps=2", "--resume=auto")
    with monkeypatch.context() as patch:
        patch.setattr(model, "train_step", checked_step)
        recommend(1, *options, "--run-dir=one")
    recommend(2, *options, "--run-dir=many")
    shutil.rmtree(tmp_path / "many/checkpoints/step-000000005")
    output = recommend(3, *options, "--run-dir=many")
    records = [
        json.loads(line) for line in (tmp_path / "many/metrics.jsonl").read_text().splitlines()
    ]
    assert [record["loss"] for record in records] == pytest.approx(losses, rel=1e-5)
    assert [record["step"] for record in records if "test_auc" in record] == [2, 4, 5]
    summary = json.loads((tmp_path / "many/summary.json").read_text())
    assert f"AUC {summary['metrics']['test_auc']:.4f}" in output
    assert summary["options"]["batch"] == 1001
    assert report.main(["many"]) == 0
    assert "test_auc" in (tmp_path / "many/report.html").read_text()


@pytest.mark.parametrize(
    "content",
    [
        "movieId,userId,rating\n20,10,3",
        '"Stars","time","Item ID","user_id"\r\n3,99,20,10',
        ",userId,movieId,rating\n0,10,20,3",
        "# wine\tuser\tgrade\n20\t10\t3",
        "a,b,c\n10,20,3",
    ],
)
def test_a_header_gives_the_order_of_the_columns(content, tmp_path):
    (tmp_path / "ratings.csv").write_text(content)
    assert clicks.read_ratings(tmp_path).tolist() == [(10, 20, 3)]

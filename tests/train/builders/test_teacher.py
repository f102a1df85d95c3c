"""Runs with a teacher: the same on any mesh, resumed bit for bit and only with the same teacher;
others are refused by a line.
"""

import numpy as np
import pytest

from hpcai import load
from hpcai.checkpoint import format, weights
from hpcai.comm import threads
from hpcai.errors import CheckpointError, UsageError
from hpcai.train.loop import fit
from hpcai.train.options import parser
from tests.support.serve.trained import GPT, text, trained

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]


def train(folder, *flags, ranks=1):
    """The parameters after a run in this folder."""
    chosen = parser.parse(
        [
            "--run-dir",
            str(folder),
            "--hidden",
            "6",
            "--batch",
            "24",
            "--lr",
            "0.01",
            *map(str, flags),
        ]
    )
    threads.run(ranks, lambda comm: fit(chosen, comm))
    return load(folder).parameters


@pytest.fixture(scope="module")
def teacher(tmp_path_factory):
    return trained(
        tmp_path_factory.mktemp("teacher"), "cnn", "digits", channels=(4,), steps=30, dtype="f64"
    )[0]


def off(first, other):
    return max(np.abs(first[name] - other[name]).max() for name in first)


@pytest.mark.parametrize(
    "flags",
    [
        ("--mesh", "dp=3"),
        ("--mesh", "pp=2"),
        ("--micro-batches", 3),
        ("--zero", 3, "--mesh", "dp=2"),
        ("--recompute", "true"),
    ],
)
def test_any_mesh_learns_the_same(tmp_path, teacher, flags):
    common = ("--teacher", teacher, "--steps", 5, "--dtype", "f64")
    ranks = int(str(flags[-1])[-1]) if "--mesh" in flags else 1
    alone = train(tmp_path / "alone", *common)
    split = train(tmp_path / "split", *common, *flags, ranks=ranks)
    assert off(alone, split) < 1e-12
    assert off(alone, train(tmp_path / "labels", "--steps", 5, "--dtype", "f64")) > 1e-3


def test_a_run_resumes_bit_for_bit_and_only_with_its_teacher(tmp_path, teacher):
    flags = (
        "--teacher",
        teacher,
        "--temperature",
        3,
        "--teacher-weight",
        0.7,
        "--checkpoint-steps",
        4,
    )
    whole = train(tmp_path / "whole", *flags, "--steps", 8)
    train(tmp_path / "parts", *flags, "--steps", 4)
    for other in (("--teacher", str(tmp_path / "whole")), ()):
        with pytest.raises(CheckpointError, match="made with another --teacher, or with none"):
            train(tmp_path / "parts", *other, "--steps", 8, "--resume", "auto")
    assert off(whole, train(tmp_path / "parts", *flags, "--steps", 8, "--resume", "auto")) == 0
    parents = weights.read(str(tmp_path / "parts")).parents
    assert [parent["relation"] for parent in parents] == ["distil", "resume"]
    assert parents[0]["digest"] == format.digest(weights.read(teacher).path)


def test_a_gpt_learns_from_a_gpt(tmp_path):
    data = text(tmp_path)
    teacher, _ = trained(tmp_path, "gpt", data, **GPT)
    flags = (
        "--data",
        data,
        "--model",
        "gpt",
        "--layers",
        1,
        "--width",
        8,
        "--heads",
        2,
        "--context",
        8,
        "--steps",
        3,
    )
    assert (
        off(train(tmp_path / "a", *flags, "--teacher", teacher), train(tmp_path / "b", *flags))
        > 1e-4
    )


def test_teachers_that_cannot_teach_are_refused_before_anything_is_written(tmp_path, teacher):
    rows = np.random.default_rng(0).normal(50, 9, (2, 40))
    for name, x in zip("ab", rows, strict=True):
        (tmp_path / f"{name}.csv").write_text(
            f"{name},y\n" + "\n".join(f"{v:.2f},{i % 2}" for i, v in enumerate(x)) + "\n"
        )
    table = (f"csv:{tmp_path / 'a.csv'}", "--label-column", "y")
    other, _ = trained(tmp_path, "softmax", f"csv:{tmp_path / 'b.csv'}", label_column="y")
    for error, words, *flags in [
        (CheckpointError, "does not exist", "--teacher", tmp_path / "nothing"),
        (
            CheckpointError,
            r"data with shape \[8, 8\], but this run has shape \[1\]",
            "--teacher",
            teacher,
            "--data",
            *table,
        ),
        (
            CheckpointError,
            "the columns b, but this run has a",
            "--teacher",
            other,
            "--data",
            *table,
        ),
        (
            UsageError,
            "without --class-weights",
            "--teacher",
            teacher,
            "--class-weights",
            "balanced",
        ),
        (
            UsageError,
            "score for each class",
            "--teacher",
            other,
            "--data",
            *table,
            "--task",
            "regression",
        ),
    ]:
        with pytest.raises(error, match=words):
            train(tmp_path / "new", *flags)
        assert not (tmp_path / "new").exists()

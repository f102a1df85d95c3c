"""Ranges found in training are the same bits on all ranks, whatever their number, and after a
resume.
"""

import numpy as np
import pytest

from hpcai.checkpoint import format
from hpcai.comm import threads
from hpcai.data import sources
from hpcai.errors import CheckpointError, NonFiniteError, UsageError
from hpcai.train.api import load
from hpcai.train.setup.data import broadcast_dataset
from hpcai.train.step import train_step
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.strategies.pruned import text  # noqa: F401  a fixture
from tests.support.train.loop import options, train
from tests.support.train.planned import new_replica

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

MLP = ["--hidden", "16", "--quantize", "int8"]


def known(replica):
    return next(entry.counter for entry in replica.persistent() if entry.name == "ranges")


def steps(chosen, batches):
    """A program for ranks that share these batches. It returns the ranges."""

    def program(comm):
        dataset = broadcast_dataset(comm, lambda: sources.load("digits", None, None, ()))
        replica = new_replica(chosen, dataset, comm)
        unit = 8
        for step, x in enumerate(batches):
            cuts = [unit * (len(x) // unit * rank // comm.size) for rank in range(comm.size + 1)]
            share = slice(*cuts[comm.rank : comm.rank + 2])
            train_step(replica, x[share], np.arange(len(x))[share] % 10, len(x), step, 0.01)
        return known(replica)

    return program


@pytest.mark.parametrize(
    "flags",
    [[], ["--compress", "reproducible"], ["--batch", "48", "--micro-batches", "2", "--zero", "2"]],
)
def test_ranges_are_the_same_bits_on_all_ranks(tmp_path, flags):
    """The range of the data is exact on any number of ranks, and with --compress reproducible those
    of other layers are too.
    """
    batches = np.random.default_rng(0).normal(size=(5, 48, 64)).astype(np.float32)
    every = [
        threads.run(ranks, steps(options(tmp_path, *MLP, *flags), batches)) for ranks in (1, 2, 3)
    ]
    for by_rank in every:
        assert all(ranges == by_rank[0] for ranges in by_rank)
        assert by_rank[0]["linear1.weight"] == every[0][0]["linear1.weight"]
    assert "reproducible" not in flags or every[0][0] == every[1][0] == every[2][0]
    below = -batches[0].min()
    above = batches[0].max()
    for x in batches[1:]:
        below, above = (
            old + np.float32(0.1) * (new - old)
            for old, new in ((below, -x.min()), (above, x.max()))
        )
    assert every[0][0]["linear1.weight"] == [below, above]


def state(folder):
    checkpoint = format.read(newest_checkpoint(folder))[1]
    return {name: x.tobytes() for name, x in checkpoint.arrays.items()}, checkpoint.meta[
        "strategy"
    ].get("ranges")


@pytest.mark.parametrize(
    "ranks, flags",
    [
        ((2, 2), []),
        ((2, 2), ["--zero", "3"]),
        ((1, 3), ["--compress", "reproducible"]),
        ((3, 2), ["--quantize", "int4", "--compress", "reproducible"]),
    ],
)
def test_a_resumed_run_has_the_bits_of_an_undisturbed_run(tmp_path, ranks, flags):
    flags = [*MLP, *flags]
    train(ranks[0], options(tmp_path, *flags, "--steps", "9", run="whole"))
    train(ranks[0], options(tmp_path, *flags, "--steps", "4"))
    train(ranks[1], options(tmp_path, *flags, "--steps", "9", "--resume", "auto"))
    assert state(tmp_path / "run") == state(tmp_path / "whole")


@pytest.mark.parametrize(
    "form, ranks, mesh",
    [
        ("int8", 2, ["--zero", "3"]),
        ("int8", 4, ["--mesh", "dp=2,pp=2"]),
        ("int8", 2, ["--mesh", "pp=2", "--tied", "--micro-batches", "2", "--recompute"]),
        ("int4:32", 4, ["--mesh", "tp=2,pp=2"]),
    ],
)
def test_any_mesh_trains_the_same_model(tmp_path, text, form, ranks, mesh):  # noqa: F811
    flags = [*text, "--width", "64", "--steps", "4", "--dtype", "f64", "--quantize", form]
    flags += ["--tied"] * ("--tied" in mesh)
    train(1, options(tmp_path, *flags, run="alone"))
    train(ranks, options(tmp_path, *flags, *mesh))
    actual, expected = (load(tmp_path / run).parameters for run in ("run", "alone"))
    for name, array in expected.items():
        np.testing.assert_allclose(actual[name], array, rtol=0, atol=1e-9, err_msg=name)


@pytest.mark.parametrize(
    "flags, error, words",
    [
        (["--quantize", "int4:50"], UsageError, "one of int8, int4, int4:32, int4:128"),
        (
            ["--quantize", "int8", "--dtype", "bf16"],
            UsageError,
            "needs --dtype f32 or f64, got --dtype bf16",
        ),
        (
            ["--quantize", "int8", "--strategy", "local:4"],
            UsageError,
            "needs --strategy sync.*int4 needs none",
        ),
        (
            ["--quantize", "int8", "--model", "tests.train.mine:model"],
            UsageError,
            "only built-in models",
        ),
        (["--quantize", "int8", "--lr", "1e38", "--optimizer", "sgd"], NonFiniteError, "infin|nan"),
    ],
)
def test_invalid_options_are_refused(tmp_path, flags, error, words):
    with pytest.raises(error, match=words):
        train(2, options(tmp_path, "--steps", "5", *flags))


def test_a_run_resumes_only_with_the_same_rounding(tmp_path):
    train(1, options(tmp_path, *MLP, "--steps", "2"))
    with pytest.raises(
        CheckpointError, match="was made with --quantize int8, but this run has no --quantize"
    ):
        train(1, options(tmp_path, "--hidden", "16", "--steps", "4", "--resume", "auto"))

"""What a run prints, draws and writes at its end are the numbers of its steps, with their units."""

import json
import re
import statistics
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.train.reporting import curve, summary

MIB = 2**20


def run_and_report(**more):
    """The rows of a table of a run whose numbers all differ."""
    defaults = {
        "ranks": 6,
        "mesh": {"dp": 6, "tp": 1, "pp": 1},
        "mpi": "an MPI",
        "parameters": 12345678,
        "steps": 4321,
        "epoch_losses": [9.0, 0.87654],
        "test_loss": 0.76543,
        "test_accuracy": 0.91239,
        "constant_score": 0.11117,
        "samples_per_s": 23456.7,
        "unit": "samples",
        "threads": [16],
        "step_ms": 12.345,
        "comm_ms": 1.2345,
        "wall_s": 98.76,
        "options": {"zero": 0, "compress_smallest": 100, "strategy": "sync"},
        "memory": {"parameters": 3 * MIB, "gradients": 51200, "optimizer": 0},
        "peak_memory": 70 * MIB,
    }
    lines = summary.table(defaults | more, [], "price").splitlines()
    return [tuple(re.split(r"\s{2,}", line.strip(), maxsplit=1)) for line in lines]


COMPRESSED = {"sent_bytes": 1000.0, "plain_bytes": 4000.0, "coding_ms": 0.5}
ROWS = {
    "plain": (
        {},
        [
            ("ranks", "6 (an MPI)"),
            ("cores", "6 ranks x 16 threads"),
            ("parameters", "12,345,678"),
            ("steps", "4,321"),
            ("training loss", "0.8765"),
            ("test loss", "0.7654"),
            ("test accuracy", "0.9124   (a constant predictor: 0.1112)"),
            ("throughput", "23,457 samples/s"),
            ("step", "12.35 ms, of which communication 1.23 ms"),
            ("wall time", "98.8 s"),
        ],
    ),
    "quantity": (
        {"test_accuracy": None, "test_mae": 12.345, "test_rmse": 2345.6, "test_r2": 0.98765},
        [
            ("test R2", "0.9877   (a constant predictor: 0)"),
            ("test error", "mean absolute 12.35, root mean square 2,346   (in the unit of price)"),
        ],
    ),
    "text": (
        {"bits_per_byte": 2.34567, "unit": "tokens"},
        [("test loss", "0.7654   (2.3457 bits per byte)")],
    ),
    "best": (
        {"best": {"metric": "validation_loss", "value": 0.54321, "step": 1234}},
        [("best epoch", "validation loss 0.5432, after step 1,234")],
    ),
    "failures": (
        {"recoveries": [{"lost": [1, 2], "seconds": 0.5}, {"lost": [3], "seconds": 0.25}]},
        [("failures", "3 ranks failed; the others continued after 0.50 s at most")],
    ),
    "shares": (
        {"shares": [5, 9, 6]},
        [("shares", "a rank takes 5 to 9 of 20 parts of a batch, by its speed")],
    ),
    "waiting": (
        {
            "waiting": {
                "late_rank": 3,
                "cost_s": 0.25,
                "share": 0.125,
                "host": "ash",
                "significant": True,
            }
        },
        [("waiting", "ranks waited 250 ms (12% of the steps' time) for rank 3 on ash")],
    ),
    "pipeline": (
        {"mesh": {"dp": 1, "tp": 2, "pp": 3}, "bubble": 0.25, "bubble_in_theory": 0.125},
        [
            ("ranks", "6 (dp=1, tp=2, pp=3) (an MPI)"),
            ("pipeline", "25.0% idle in the last step, 12.5% in theory"),
            ("without Python and data 3.0 MiB: parameters 3.0, gradients 0.0",),
        ],
    ),
    "compression": (
        {
            "compression": {
                "name": "int8",
                "buckets": [COMPRESSED | {"elements": 1000, "error": 0.25}],
            }
            | COMPRESSED
        },
        [
            (
                "compression",
                "int8: a rank sends 1,000 bytes a step instead of 4,000 (4.0x), coding 0.50 ms",
            )
        ],
    ),
}


@pytest.mark.parametrize("case", ROWS)
def test_the_table_has_each_number_in_its_place_and_unit(case):
    more, expected = ROWS[case]
    rows = run_and_report(**more)
    assert [row for row in expected if row not in rows] == []


@pytest.fixture(scope="module")
def ended(tmp_path_factory):
    """A run of two epochs on two ranks, what it said of each epoch, and what it printed."""
    folder = tmp_path_factory.mktemp("run")
    epochs = []
    options = {"batch": 400, "epochs": 2, "run_dir": str(folder), "after_epoch": epochs.append}
    run = hpcai.run_threads(2, lambda comm: hpcai.fit("softmax", "digits", comm, **options))[0]
    steps = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    return run, steps, epochs


def test_the_summary_is_that_of_the_steps(ended):
    run, steps, epochs = ended
    reported = run.summary
    (rows, tests) = (1438, 359)
    sizes = [400, 400, 400, rows - 1200] * 2
    assert [record["step"] for record in steps] == [*range(1, 9)]
    assert [record["epoch"] for record in steps] == [1] * 4 + [2] * 4
    assert [record["samples_per_s"] * record["step_ms"] / 1e3 for record in steps] == pytest.approx(
        sizes
    )
    seconds = [record["step_ms"] / 1e3 for record in steps]
    # the first one loads kernels
    assert reported["samples_per_s"] == pytest.approx(sum(sizes[1:]) / sum(seconds[1:]))
    assert reported["step_ms"] == pytest.approx(
        statistics.median(record["step_ms"] for record in steps)
    )
    assert reported["comm_ms"] == pytest.approx(
        statistics.median(record["comm_ms"] for record in steps)
    )
    for epoch, record in enumerate(epochs):
        part = slice(4 * epoch, 4 * epoch + 4)
        assert record["loss"] == pytest.approx(
            np.average([record["loss"] for record in steps[part]], weights=sizes[part])
        )
        assert reported["epoch_losses"][epoch] == record["loss"]
    assert (reported["test_loss"], reported["test_accuracy"]) == (
        epochs[1]["test_loss"],
        epochs[1]["test_accuracy"],
    )
    assert (reported["parameters"], reported["ranks"], reported["steps"]) == (650, 2, 8)
    assert sum(record["support"] for record in reported["classes"]) == tests
    assert reported["weight_norm"] == pytest.approx(
        np.sqrt(sum((array**2).sum() for array in run.parameters.values())), rel=1e-5
    )


@pytest.mark.slow
def test_the_picture_has_the_losses_of_steps_and_epochs(ended, tmp_path, monkeypatch):
    figures = pytest.importorskip("matplotlib.figure")

    run, steps, epochs = ended
    drawn = []
    with monkeypatch.context() as patched:
        patched.setattr(figures.Figure, "savefig", lambda figure, *_, **__: drawn.append(figure))
        curve.plot(
            Path(run.options.run_dir, "metrics.jsonl"),
            run.history,
            tmp_path / "loss.png",
            "title",
            "nats a sample",
        )
    above, below = drawn[0].axes
    curves = {line.get_label(): (line.get_xdata(), line.get_ydata()) for line in above.lines}
    expected = {
        "step": ([*range(1, 9)], [record["loss"] for record in steps]),
        "mean of epoch": ([2, 6], [record["loss"] for record in epochs]),
        "test": ([4, 8], [record["test_loss"] for record in epochs]),
    }
    assert {name: [*map(list, both)] for name, both in curves.items()} == {
        name: [*both] for name, both in expected.items()
    }
    assert (above.get_ylabel(), below.get_ylabel()) == (
        "loss (nats a sample)",
        "test accuracy (fraction)",
    )
    assert [*below.lines[0].get_ydata()] == [record["test_accuracy"] for record in epochs]

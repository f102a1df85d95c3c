"""An error in the very last step ends the run with that error, on all ranks."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.errors import NonFiniteError
from tests.support.command import environment
from tests.support.train.known_gradient import SAMPLES, STEPS, Nearest, X

pytestmark = pytest.mark.usefixtures("clean_environment")

WAYS = {
    "one rank": (1, {}),
    "several ranks": (3, {}),
    "buckets": (2, {"overlap": "always", "bucket_bytes": 16}),
    "micro-batches": (2, {"micro_batches": 3}),
    "ZeRO": (2, {"zero": 1}),
    "clipped": (2, {"clip_norm": 1.0}),
    "local": (2, {"strategy": "local:3"}),
    "diloco, delayed": (2, {"strategy": "diloco:3", "delay": 2}),
    "gossip": (3, {"strategy": "gossip:ring"}),
    "compressed": (2, {"compress": "int8", "compress_smallest": 1, "dtype": "f32"}),
    "server": (3, {"strategy": "ps:sync"}),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "array"), [*((case, "vector") for case in WAYS), ("buckets", "matrix")]
)
def test_a_gradient_that_is_not_finite_in_the_last_step_is_an_error(tmp_path, case, array):
    """Only the samples of the last rank, the last micro-batch and one element have it."""
    ranks, options = WAYS[case]
    late = ranks - 1 - (case == "server")  # the last of them has no samples
    defaults = {"batch": SAMPLES, "steps": STEPS, "dtype": "f64", "lr": 0.01} | options

    def run_until(folder, last):
        """The number of gradients that this rank computed, and the errors of all.

        last: which one is spoilt.
        """
        computed = []
        raised = []

        class Spoilt(Nearest):
            def loss_and_gradients(self, parameters, x, target):
                loss, grads = super().loss_and_gradients(parameters, x, target)
                computed.append(self.rank)
                if self.rank == late and computed.count(late) == last:
                    grads[array].flat[-1] = np.nan
                return loss, grads

            def loss(self, parameters, x, target):  # for evaluations
                return 0.0

        def run(comm):
            model = Spoilt()
            model.rank = comm.rank
            try:
                hpcai.fit(
                    model,
                    (X, np.zeros(SAMPLES), X[:2], np.zeros(2)),
                    comm,
                    run_dir=str(tmp_path / folder),
                    **defaults,
                )
            except NonFiniteError as error:
                raised.append(str(error))

        hpcai.run_threads(ranks, run)
        return computed.count(late), raised

    count, none = run_until("fine", 0)
    assert not none
    _, raised = run_until("spoilt", count)
    assert len(raised) == ranks
    assert all(f"step {STEPS}" in message for message in raised), raised
    assert not (tmp_path / "spoilt" / "summary.json").exists()


class Failing:
    """A sink that fails at one kind of event."""

    def __init__(self, kind):
        self.kind = kind

    def open(self, about):
        pass

    def event(self, event):
        if event.kind == self.kind and event.step == STEPS:
            raise RuntimeError("full")

    def close(self):
        if self.kind == "close":
            raise RuntimeError("full")


@pytest.mark.parametrize("kind", ["step", "epoch", "end", "close"])
def test_a_sink_that_fails_in_the_last_step_is_reported(tmp_path, kind):
    with pytest.raises(RuntimeError, match="^full$"):
        hpcai.run_threads(
            2,
            lambda comm: hpcai.fit(
                "softmax", "digits", comm, steps=STEPS, run_dir=str(tmp_path), sinks=[Failing(kind)]
            ),
        )


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="a device of Linux")
def test_options_that_could_not_be_written_are_an_error_in_one_line():
    """As where the disk is full, in a container without buffers: python -m hpcai.train
    --print-config > run.yaml
    """
    with open("/dev/full", "w") as full:
        words = [sys.executable, "-m", "hpcai.train", "--print-config"]
        done = subprocess.run(
            words,
            stdout=full,
            stderr=subprocess.PIPE,
            env=environment() | {"PYTHONUNBUFFERED": "1"},
            text=True,
        )
    assert done.returncode == 1
    assert done.stderr.startswith("hpcai.train: error: ")
    assert done.stderr.count("\n") == 1

"""A training step of hpcai.train, against a hand-written step around MPI_Allreduce.

Both use the same layers, kernels and optimizer, so they differ in how they sum the gradient, and
in the checks that hpcai.train makes.
"""

from __future__ import annotations

import numpy as np

from hpcai.bench import sizes
from hpcai.bench.kinds import KINDS
from hpcai.bench.results import StepDuel, side_time
from hpcai.bench.setting import BenchSetting
from hpcai.bench.site_mpi import SiteMpi, with_synchronize
from hpcai.bench.sweep import Contest, LeftOut
from hpcai.bench.timing import Budget
from hpcai.common.xp import Array, to_host, to_library
from hpcai.data.dataset import Dataset
from hpcai.nn import models
from hpcai.nn.models import Model
from hpcai.optim import optimizers
from hpcai.strategies.strategy import Batch
from hpcai.train.history import Progress
from hpcai.train.optional.queued import QueuedSteps, can_queue
from hpcai.train.options.parser import from_values
from hpcai.train.replica import Replica, new_replica
from hpcai.train.settings import TrainingSettings
from hpcai.train.step import train_step

INPUTS = 784
CLASSES = 10
LR = 0.01
MOMENTUM = 0.9

FIRST_WIDTH = 32
"""The model grows from about this width, as long as time and memory allow."""

ARRAYS = 12
"""Parameters, gradients and momentum of both sides, the arrays of the check, and scratch memory."""

ACTIVATIONS = 12
"""The arrays with a row for each sample that both sides keep."""

TOLERANCE = 1e-3
"""The sides' first updates may differ by this fraction of the largest update."""


def measure(setting: BenchSetting, budget: Budget) -> tuple[StepDuel | None, LeftOut | None]:
    """Return the step of the widest model that fits, and the gradient's size that did not.

    Collective.
    """
    options = setting.options
    widths = {
        gradient_bytes(width): width
        for width in sizes.sizes_ending_at(options.width, FIRST_WIDTH, factor=2)
    }
    f32_bytes = 4
    activation_bytes = ACTIVATIONS * f32_bytes * options.batch * max(INPUTS, options.width)
    setting = setting._replace(rank_bytes=setting.rank_bytes - activation_bytes)
    sweep = setting.sweep(
        lambda nbytes: _contest(setting, widths[nbytes]),
        list(widths),
        budget,
        ARRAYS,
    )
    measured = sweep.largest()
    if measured is None:
        return None, sweep.left_out
    width = widths[measured.nbytes]
    model = f"MLP {INPUTS}-{width}-{width}-{CLASSES}"
    duel = StepDuel(
        measured.nbytes,
        side_time(measured, "hpcai"),
        side_time(measured, "mpi"),
        model,
        options.batch,
    )
    return duel, sweep.left_out


def gradient_bytes(width: int) -> int:
    """Return the bytes of the model's weights and biases in f32."""
    return 4 * ((INPUTS + 1) * width + (width + 1) * width + (width + 1) * CLASSES)


def random_samples(rank: int, batch: int) -> tuple[Array, Array, Dataset]:
    """Return a rank's samples and targets, and an empty data set of their kind."""
    rng = np.random.default_rng(rank)
    samples = np.zeros((0, INPUTS), np.float32)
    targets = np.zeros(0, np.int64)
    dataset = Dataset(
        "random", samples, targets, samples, targets, shape=(INPUTS,), classes=CLASSES
    )
    return (
        rng.normal(size=(batch, INPUTS)).astype(np.float32),
        rng.integers(0, CLASSES, batch),
        dataset,
    )


class TrainerStep:
    """The step of hpcai.train, on the same batch at each call."""

    def __init__(self, replica: Replica, x: Array, target: Array):
        self.replica = replica
        self._queued = QueuedSteps(replica, Progress(), None) if can_queue(replica) else None
        self.x = x
        self.target = target
        self.steps = 0

    def __call__(self) -> None:
        """Make a step. Collective."""
        global_batch = self.replica.mesh.dp.size * len(self.x)
        if self._queued is None:
            train_step(self.replica, self.x, self.target, global_batch, self.steps, LR)
        else:
            self._queued.queue(
                Batch(self.steps, self.x, self.target, global_batch), LR, meanwhile=lambda: None
            )
        self.steps += 1


class HandWrittenStep:
    """Forward, backward, one MPI_Allreduce of the whole gradient with the loss, and the update."""

    def __init__(self, mpi: SiteMpi, model: Model, params: Array, x: Array, target: Array):
        self.model = model
        self.params = params
        self.x = x
        self.target = target
        self.steps = 0
        self._scale = 1 / (mpi.world.size * len(x))
        self._sums = mpi.xp.zeros(params.size + 1, params.dtype)  # the gradient, then the loss
        self._allreduce, _ = mpi.prepare(KINDS["allreduce"], self._sums)
        self._wait = with_synchronize(lambda: None, params)
        self._weights = models.per_layer(model, params)
        self._gradients = models.per_layer(model, self._sums[:-1])
        self._caches = models.caches(model)
        self._dy = mpi.xp.empty((len(x), CLASSES), params.dtype)
        self._optimizer = optimizers.momentum(MOMENTUM)
        self._state = self._optimizer.init(params)

    def __call__(self) -> None:
        """Make a step. Collective."""
        y = models.forward(self.model, self._weights, self._caches, self.x)
        loss, _ = self.model.loss.evaluate(self._dy, y, self.target, self._scale)
        models.backward(self.model, self._weights, self._gradients, self._caches, self._dy)
        self._sums[-1] = loss
        self._wait()  # MPI knows nothing of a GPU's streams
        self._allreduce()
        self._optimizer.update(self.params, self._sums[:-1], self._state, self.steps, LR, 1.0)
        self.steps += 1


def _contest(setting: BenchSetting, width: int) -> Contest:
    """Return the contest of hpcai.train's step and the hand-written one. Collective.

    Each makes its first step here, and their parameters are compared. Later steps cannot be
    compared: training amplifies the rounding of different orders of a sum.
    """
    comm = setting.comm
    mpi = setting.mpi
    values = {"hidden": [width, width], "optimizer": "momentum", "lr": LR, "momentum": MOMENTUM}
    options = from_values(values | {"device": setting.options.device})
    x, target, dataset = random_samples(comm.rank, setting.options.batch)
    batch = (to_library(x, mpi.xp), to_library(target, mpi.xp))
    settings = TrainingSettings.of(options, comm.size, dataset.train_samples)
    replica = new_replica(settings, dataset, comm)
    initial = np.array(to_host(replica.params))
    trainer_step = TrainerStep(replica, *batch)
    mpi_step = HandWrittenStep(mpi, replica.model, replica.params.copy(), *batch)

    trainer_step()
    mpi_step()
    local_wrong = count_different(initial, to_host(replica.params), to_host(mpi_step.params))
    wrong = int(mpi.total(local_wrong))
    sides = {
        "hpcai": with_synchronize(trainer_step, replica.params),
        "mpi": with_synchronize(mpi_step, replica.params),
    }
    return Contest(sides, prepare={}, check=lambda: {"hpcai": wrong})


def count_different(initial: Array, params: Array, reference: Array) -> int:
    """Count the parameters whose update differs from the reference's by more than rounding."""
    tolerance = TOLERANCE * np.abs(reference - initial).max() + 2 * np.spacing(np.abs(reference))
    return params.size - int(np.count_nonzero(np.abs(params - reference) <= tolerance))

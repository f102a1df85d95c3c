"""Parameters that tell which gradients they have: the law of parameter servers that outlive ranks
(hpcai/strategies/parameter_server/ledger.py).

Instead of a gradient the servers add to each parameter a number that belongs to the part of the
batch alone. At the end each must be the sum of the numbers of all parts: one that was lost, or
applied twice, to any slice, changes the sum.
"""

import os
import random

import numpy as np

from hpcai.checkpoint import format
from hpcai.optim.optimizers import Optimizer
from hpcai.strategies.parameter_server.ledger import BatchPart, Ledger
from hpcai.strategies.parameter_server.worker import ParameterWorker
from hpcai.train.builders import parts
from tests.support.checkpoint.listing import newest_checkpoint

FLAGS = ("--model", "softmax", "--dtype", "f64")
"""Options under which parameters can hold such sums and the loss stays finite."""


def mark(task):
    """Return a number of 16 bits."""
    return random.Random(f"{task.step} {task.part}").randrange(1, 1 << 16)


def leave(folder):
    """Make this process's ranks push marks, and log in `folder` into how many parts each step's
    batch was cut.
    """
    folder.mkdir(parents=True, exist_ok=True)
    file = os.open(folder / f"parts-{os.getpid()}", os.O_CREAT | os.O_APPEND | os.O_WRONLY)
    push = ParameterWorker.push
    end = Ledger.end

    def add(params, grads, state, step, lr, scale):
        params[...] = np.rint(params + scale)  # the initial values are below 1/2

    def marked(worker, lr, factor):
        push(worker, lr, mark(worker.task))

    def ended(ledger):
        os.write(file, f"{ledger.first} {ledger.count} {ledger.parts}\n".encode())
        end(ledger)

    parts.build_optimizer = lambda *arguments: Optimizer("sgd", lambda params: {}, add)
    ParameterWorker.push = marked
    Ledger.end = ended


def wrong(folder, run, steps):
    """Describe the errors in the parameters of a run's last checkpoint after `steps` steps; "" if
    there are none.
    """
    lines = {
        tuple(map(int, line.split()))
        for path in folder.glob("parts-*")
        for line in path.read_text().splitlines()
    }
    cut = [
        (step, parts)
        for first, count, parts in sorted(lines)
        for step in range(first, first + count)
    ]
    if [step for step, _ in cut] != list(range(steps)):
        return f"the steps were made in {sorted(lines)}"
    params = format.read(newest_checkpoint(run))[1].arrays["params"]
    expected = sum(mark(BatchPart(step, part)) for step, parts in cut for part in range(parts))
    off = np.flatnonzero(params != expected)
    return (
        f"{len(off)} of {params.size} parameters differ from {expected}, by "
        f"{set(params[off] - expected)}"[:500]
        if len(off)
        else ""
    )

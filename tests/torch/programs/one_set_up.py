"""Trains one set-up of Lightning or Trainer once, in the current directory.

    one_set_up.py FRAMEWORK SET_UP STEP

$PHASE is "preempt" or "resume". With $SIGNAL the set-up sends itself the signal in that step.
Rank 0 prints a digest of the weights after each step, which shares no code with the check's sketch.
"""

import hashlib
import os
import sys
import types
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_post_hook

from hpcai.torch.backend import backends
from hpcai.torch.resume_check import starts


def print_weights(optimizer, *_):
    weights = [one.tolist() for group in optimizer.param_groups for one in group["params"]]
    if os.environ["RANK"] == "0":
        print("weights:", hashlib.sha256(repr(weights).encode()).hexdigest(), flush=True)


framework, name, step = sys.argv[1:]
cell = Path(name, step).absolute()
signal_step = int(step) if os.environ.get("SIGNAL") else 0

# The set-ups divert `backends.say` into their notes, but the verdict must reach the test.
starts.backends = types.SimpleNamespace(say=backends.say)
register_optimizer_step_post_hook(print_weights)

if framework == "lightning":
    import lightning_set_ups

    lightning_set_ups.fit(cell, signal_step)
else:
    import trainer_setups

    trainer_setups.phase = os.environ["PHASE"]
    trainer_setups.cell = cell
    cell.parent.mkdir(exist_ok=True)
    trainer_setups.train(name, signal_step)

"""The ways in which ranks make steps without waiting for each other in each one."""

from __future__ import annotations

from hpcai.strategies.hogwild import Hogwild
from hpcai.strategies.strategy import find_state
from hpcai.train.asynchronous import hogwild, parameter_server, push_sum, replicas
from hpcai.train.run import TrainingRun


def made_steps(run: TrainingRun) -> bool:
    """Make steps until ranks meet, if the strategy lets them go on alone; return whether it does. Collective."""
    replica = run.replica
    if replica.apart is not None and run.progress.step >= replica.apart.warmup:
        (replicas if replica.push_sum is None else push_sum).make_steps(run)
    elif replica.stale is not None:
        parameter_server.make_steps(run)
    elif find_state(replica.state, Hogwild) is not None:
        hogwild.make_steps(run)
    else:
        return False
    return True

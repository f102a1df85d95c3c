"""Whole steps of PyTorch programs: each side takes turns with `mpirun hpcai torch`."""

from __future__ import annotations

import math

from bench.bridges.whole_steps import SIDES, WORKLOADS, Step, median_step, start, step_of
from bench.harness.stats import ratio_with_interval

RIVALS = ("gloo", "best-gloo", "alone")
COMPARED = {
    "gpt2": RIVALS,
    "mlp": (*RIVALS, "plain-malloc"),
    "fsdp-2x2": (*RIVALS, "blocking"),
    "ddp-bf16-4x1": RIVALS,
}
"""The sides of each workload. A fourth one is hpcai without one cause of its gain."""

WARM_UP_STEPS = 2
"""DDP rebuilds its buckets in the second step."""
ROUNDS = 5


def compare(name: str, is_trial: bool) -> dict:
    """Return the workload, and each side's median step with hpcai's speed-up over it.

    Only two jobs live at a time, since one of GPT-2 takes about 6 GiB.

    Raises: ValueError if a side learns something else than hpcai.
    """
    workload = WORKLOADS[name]
    if is_trial:
        workload = workload._replace(width=48, rows=4)
    sides: dict[str, dict] = {}
    with start(workload, SIDES["hpcai"]) as ours:
        own = [step_of(ours) for _ in range(WARM_UP_STEPS)]
        for side in COMPARED[name]:
            with start(workload, SIDES[side]) as job:
                theirs = [step_of(job) for _ in range(WARM_UP_STEPS)]
                for _ in range(ROUNDS):
                    own.append(step_of(ours))
                    theirs.append(step_of(job))
            expected, loss = own[len(theirs) - 1]["loss"], theirs[-1]["loss"]
            if side != "alone" and not math.isclose(loss, expected, rel_tol=1e-3):
                raise ValueError(f"{name}, {side}: expected the loss {expected}, got {loss}")
            speedup = ratio_with_interval(last_seconds(theirs), last_seconds(own))
            sides[side] = {**median_step(theirs[-ROUNDS:]), "speedup": speedup}
    own_step = median_step(own[WARM_UP_STEPS:])
    return {"workload": workload._asdict(), "sides": {"hpcai": own_step} | sides}


def last_seconds(steps: list[Step]) -> list[float]:
    return [step["seconds"] for step in steps[-ROUNDS:]]

"""A loop whose state shows every lost or repeated step, for histories of pre-emptions, kills and
failures.

As a program: FOLDER TOTAL [RANK:WHERE:STEP ...]. That rank kills itself in the step, before or
after its collective, while the step's checkpoint is written or committed, in a recovery, or after
the steps.
"""

import os
import signal
import sys
import time
from pathlib import Path

import numpy as np

import hpcai
from hpcai.checkpoint import naming
from hpcai.checkpoint.image import ShardImage
from hpcai.checkpoint.local import LocalStore
from hpcai.run.tracked.state import TrackedState

ROWS = 7
MODULUS = 2**31 - 1


def new_state(total):
    return {
        "made": np.zeros(total, np.int64),
        "chain": np.ones(1, np.int64),
        "rng": np.random.default_rng(0),
        "draws": [],
    }


def make_step(state, step, comm, between=lambda: None):
    """Change the state before and after a collective, in a way that depends on the order of the
    steps and not on the ranks.
    """
    state["made"][step] += 1
    own = np.arange(ROWS)[comm.chunk(ROWS)]
    summed = comm.allreduce(np.array([(own * step).sum()]), out="new")
    between()
    state["chain"][:] = (31 * state["chain"] + summed + 1) % MODULUS
    state["draws"].append(int(state["rng"].integers(1000)))


def outcome(state):
    return [state["made"].tolist(), state["chain"].tolist(), state["draws"]]


def undisturbed(total):
    from hpcai.comm import threads

    state = new_state(total)
    for step in range(total):
        make_step(state, step, threads.alone())
    return outcome(state)


def main(folder, total, *strikes):
    first_rank = hpcai.init().rank
    pause_s = float(os.environ.get("PAUSE_S", 0))

    def strike(where, step):
        if f"{first_rank}:{where}:{step}" in strikes:
            with Path(folder, "strikes").open("a") as file:
                file.write(f"{first_rank}:{where}:{step}\n")
            os.kill(os.getpid(), signal.SIGKILL)

    write = ShardImage.write
    commit = LocalStore.commit
    recover = TrackedState.recover
    ShardImage.write = lambda image, store, name: (
        strike("write", naming.step_of(name)) or write(image, store, name)
    )
    LocalStore.commit = lambda store, name, *more: (
        strike("commit", naming.step_of(name)) or commit(store, name, *more)
    )
    TrackedState.recover = lambda *arguments: strike("recovery", 0) or recover(*arguments)

    with hpcai.Run(folder, checkpoint_steps=4) as run:
        reducer = hpcai.GradientReducer(compress="int8", min_elements=0)
        state, calls, _ = run.track(
            state=new_state(int(total)), calls=hpcai.per_rank(np.zeros(1), "max"), reducer=reducer
        )

        def step_function(step, comm):
            strike("before", step)
            time.sleep(pause_s)
            make_step(state, step, comm, lambda: strike("after", step))
            calls[:] += 1
            mean = reducer.mean(np.linspace(0, 1, 300, dtype=np.float32) * (comm.rank + 1))
            assert abs(mean[-1] - (comm.size + 1) / 2) < 0.1
            run.log(ranks=comm.size, chain=state["chain"])

        run.repeat(step_function, int(total))
        strike("end", 0)
    assert outcome(state) == undisturbed(int(total))
    assert calls[0] == int(total)
    if run.comm.rank == 0:
        print(f"right on {run.comm.size}")


if __name__ == "__main__":
    main(*sys.argv[1:])

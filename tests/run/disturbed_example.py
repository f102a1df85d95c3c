"""Runs an example of an own loop with a disturbance: EXAMPLE COMPRESS DISTURBANCE STEP.

"preempt": rank 1 gets USR1 in that step. "kill": rank 0 is killed between the shard and the
manifest of that step's checkpoint. Rank 0 then leaves the parameters in params.npy, and what the
reducer owed at the run's start and end in owed-WHEN.npy.
"""

import os
import signal
import sys
from pathlib import Path

import numpy as np

import hpcai
from hpcai.checkpoint import naming
from hpcai.checkpoint.local import LocalStore
from hpcai.common import pytrees
from hpcai.errors import Preempted

example, compress, disturbance, at = sys.argv[1:]
names = {"__name__": "__main__"}
steps = hpcai.Run.steps
commit = LocalStore.commit


def parameters():
    return (
        names["params"]
        if "params" in names
        else [parameter.detach() for parameter in names["model"].parameters()]
    )


def leave(file, nest):
    if hpcai.init().rank == 0:
        np.save(
            file,
            np.concatenate(
                [np.asarray(leaf).reshape(-1) for _, leaf in sorted(pytrees.leaves(nest))]
            ),
        )


def disturbed_steps(run, total):
    leave("owed-start.npy", names["reducer"].owed(like=parameters()))
    try:
        for step in steps(run, total):
            if step + 1 == int(at) and disturbance == "preempt" and run.comm.rank == 1:
                os.kill(os.getpid(), signal.SIGUSR1)
            if step + 1 == int(at) and disturbance == "kill":
                run.request_checkpoint()
            yield step
    except Preempted:
        leave("owed-end.npy", names["reducer"].owed(like=parameters()))
        raise


def killed_commit(store, name, *more):
    if disturbance == "kill" and naming.step_of(name) == int(at):
        os.kill(os.getpid(), signal.SIGKILL)
    return commit(store, name, *more)


hpcai.Run.steps = disturbed_steps
LocalStore.commit = killed_commit
exec(Path(example).read_text().replace('"int8"', repr(compress)), names)
leave("params.npy", parameters())

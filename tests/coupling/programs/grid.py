"""grid.c in Python."""

import os
import signal

import numpy as np

from hpcai import coupling

ROWS = 6
COLUMNS = 4
TRUNCATE, TERMINATE, DIVERGE, GIVE_NAN, DIE, FREEZE, LEAVE, EXIT, NAN_REWARD = range(1, 10)

solver = coupling.Solver()
rank = solver.comm.rank
size = solver.comm.size
first = ROWS * rank // size
last = ROWS * (rank + 1) // size
u = np.zeros((last - first + 2, COLUMNS + 2))[1:-1, 1:-1]
f = np.zeros((last - first, COLUMNS), np.float32, order="F")
counts = np.array([0, solver.group])
order = np.zeros(1, np.int32)
status = coupling.RUNNING
solver.array("u", coupling.OBSERVATION, u, (ROWS, COLUMNS), (first, 0))
solver.array("counts", coupling.OBSERVATION, counts)
solver.array("f", coupling.ACTION, f, (ROWS, COLUMNS), (first, 0))
solver.array("order", coupling.ACTION, order)
reward = rank + 1.0
while command := solver.exchange(reward, status):
    reset = command == coupling.RESET
    own = 0 if reset or rank < size - 1 else order[0]
    if own in (DIE, FREEZE):
        os.kill(os.getpid(), signal.SIGKILL if own == DIE else signal.SIGSTOP)
    assert own != EXIT
    if not reset and order[0] == LEAVE:
        break
    solver.comm.Barrier()
    u = (
        solver.seed + 10.0 * np.arange(first, last)[:, None] + np.arange(COLUMNS)
        if reset
        else u + f
    )
    solver.array("u", coupling.OBSERVATION, u, (ROWS, COLUMNS), (first, 0))
    if own == GIVE_NAN:
        u[-1, -1] = np.nan
    if not reset:
        reward = np.nan if own == NAN_REWARD else rank + 1.0
    counts[0] = 0 if reset else counts[0] + 1
    status = own if own <= DIVERGE else coupling.RUNNING

"""A solver that declares views and copies. Each observation that works gives the learner 1 to 4."""

import numpy as np

from hpcai import coupling

solver = coupling.Solver()
cells = np.zeros(4, [("rho", "f8"), ("force", "f8")])
rebound = np.zeros(8)
in_buffer = np.frombuffer(bytearray(32))
solver.array("field", coupling.OBSERVATION, cells["rho"])
solver.array("in_buffer", coupling.OBSERVATION, in_buffer)
solver.array("renewed", coupling.OBSERVATION, cells["rho"].copy())
solver.array("copy_by_index", coupling.OBSERVATION, cells["rho"][[0, 1, 2, 3]])
solver.array("copy_converted", coupling.OBSERVATION, cells["rho"].astype(np.float32)[1:])
solver.array("copy_left", coupling.OBSERVATION, rebound[:4])
solver.array("copy_right", coupling.OBSERVATION, rebound[4:])
solver.array("copy_of_action", coupling.ACTION, cells["force"].flatten())
solver.array("force", coupling.ACTION, cells["force"])
while solver.exchange():
    cells["rho"] = [1, 2, 3, 4]
    in_buffer[...] = cells["rho"]
    rebound = rebound + 1
    solver.array("renewed", coupling.OBSERVATION, cells["rho"].copy())

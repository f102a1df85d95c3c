"""A solver that declares views and copies. Each observation that works gives the learner 1 to 4."""

import sys

import numpy as np

from hpcai import coupling

solver = coupling.Solver()
cells = np.zeros(4, [("rho", "f8"), ("force", "f8")])
rebound = np.zeros(8)
push = np.zeros(4)
in_buffer = np.frombuffer(bytearray(32))
solver.array("field", coupling.OBSERVATION, cells["rho"])
solver.array("in_buffer", coupling.OBSERVATION, in_buffer)
solver.array("renewed", coupling.OBSERVATION, cells["rho"].copy())
match sys.argv[1:]:
    case ["by_index"]:
        solver.array("copy", coupling.OBSERVATION, cells["rho"][[0, 1, 2, 3]])
    case ["converted"]:
        solver.array("copy", coupling.OBSERVATION, cells["rho"].astype(np.float32)[1:])
    case ["rebound"]:
        solver.array("copy", coupling.OBSERVATION, rebound[:4])
        solver.array("copy_right", coupling.OBSERVATION, rebound[4:])
    case ["of_action"]:
        solver.array("copy", coupling.ACTION, cells["force"].flatten())
    case ["masked"]:
        solver.array("copy", coupling.OBSERVATION, np.ma.masked_array(rebound))
solver.array("push", coupling.ACTION, push)
solver.array("force", coupling.ACTION, cells["force"])
while solver.exchange():
    cells["rho"] = [1, 2, 3, 4]
    in_buffer[...] = cells["rho"]
    rebound = rebound + 1
    solver.array("renewed", coupling.OBSERVATION, cells["rho"].copy())

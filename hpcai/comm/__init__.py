"""Communication between ranks. Each entry imports only those below it.

jobs/            `hpcai.init()`, the end of a job, host programs, and ranks that fail
threads.py       ranks as threads of one process, for tests and debugging
work_group.py    slow work that ranks do together, and one copy of its result on each node
communicator.py  the public methods, which try the kernels' fast path first
calls/           arrays of any library, `out`, roots, uneven parts, numbers, objects, messages
gpu/             calls on GPU arrays: doors.py admits, routes.py prepares, executor.py replays
executors/       dispatch.py compares, plans, runs and fails every collective
transport/       MPI, shared memory, a TCP ring, TLS and threads
watchdog/        timeouts, stalls, slow and ended ranks, signals, the heartbeat, threads that call
checking/        the record of a call, and the checks of its arguments
algorithms/      pure functions that build schedules, and their counter
launch/          the launcher, the host, its caches, and a rank's share of its cores
base/            protocols, layouts, votes and pickles

Other packages import what __init__.pyi lists, and from launch/ and threads.py. Only reduce,
doctor and bench look inside: reduce is part of the core, and the others examine it.
"""

from hpcai.common import front

__getattr__, __dir__, __all__ = front.attach(__name__, __file__)

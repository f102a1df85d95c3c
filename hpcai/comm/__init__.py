"""Communication between ranks: a communicator checks each call, an algorithm schedules it, and a
transport moves the bytes.

communicator.py    the public collectives and messages; checks.py validates the arguments, guard.py the calling thread
message.py         point-to-point messages; background.py overlaps collectives with computation
layout.py          which ranks share a node; levels.py makes communicators of nodes and rails
runner.py          collectives between nodes: cost_model.py chooses an algorithm, from tuning_cache.py's constants
algorithms/        functions that make schedules, and their counter; executors/ runs schedules
links.py           chooses between MPI, own TCP connections and the lossless codec for long calls
transport/         MPI, shared memory, a TCP ring, TLS and threads; protocols.py is their interface; gpu/ adds GPU arrays
job.py             `hpcai.init()`, and the abort of all ranks on an uncaught error; command.py: a command's exit code
guest.py           communicators of a host program; arrival.py: the deadlines for ranks to come to `hpcai.init`
rank_failure.py    what a rank does when a peer dies: RankFailed, votes, the surviving ranks, spare ranks
watchdog/          timeouts.py has the timeout of every wait (HPCAI_TIMEOUT_S); the other files report which rank is late
deadlines.py       hard deadlines that end the process, for blocking MPI calls that no timeout can interrupt
launch/            the launcher, the host, its cores and caches, before MPI starts; handlers.py: signal handlers and fork
threads.py         ranks as threads of one process, for tests and debugging
"""

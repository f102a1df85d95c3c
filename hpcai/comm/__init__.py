"""Communication between ranks.

A communicator checks each call, an algorithm schedules it, and a transport moves the bytes.

communicator.py    the public collectives and messages
checks.py          validates the arguments of a call; guard.py validates the calling thread
message.py         point-to-point messages
background.py      overlaps collectives with computation
layout.py          which ranks share a node; levels.py makes communicators of nodes and rails
runner.py          runs collectives between nodes
cost_model.py      chooses an algorithm, from the constants in tuning_cache.py
algorithms/        functions that build schedules; executors/ runs them
links.py           chooses among MPI, direct TCP connections and the lossless codec for long calls
transport/         MPI, shared memory, a TCP ring, TLS and threads; protocols.py is their interface
gpu/               collectives and messages on GPU arrays
job.py             `hpcai.init()`, and the abort of all ranks on an uncaught error
command.py         the exit code of a command
guest.py           communicators of a host program
arrival.py         the deadlines for ranks to reach `hpcai.init`
rank_failure.py    what a rank does when a peer dies: RankFailed, votes, survivors, spare ranks
watchdog/          the timeout of every wait (HPCAI_TIMEOUT_S), and reports of which rank is late
deadlines.py       hard deadlines that end the process, for MPI calls that no timeout can interrupt
launch/            the launcher, the host, its cores and caches, before MPI starts
threads.py         ranks as threads of one process, for tests and debugging
"""

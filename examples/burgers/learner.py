"""Learn to calm a flow while its solver in C runs:

mpicc -O2 -I "$(python -m hpcai.coupling)" solver.c -o solver -lm
mpirun -n 1 python learner.py : -n 8 ./solver
"""

import argparse

import numpy as np

import hpcai
from hpcai import coupling, rl

parser = argparse.ArgumentParser()
parser.add_argument("--group-size", type=int, default=2, help="the ranks of one simulation")
parser.add_argument("--steps", type=int, default=10_000)
options = parser.parse_args()


def mean_return(envs, act):
    """Return the mean return of one episode of each group, always from the same initial flows."""
    observations, _ = envs.reset(seed=0)
    returns = np.zeros(envs.num_envs)
    running = np.ones(envs.num_envs, bool)
    while running.any():
        observations, rewards, _, truncated, _ = envs.step(act(observations))
        returns += rewards * running
        running &= ~truncated
    return returns.mean()


comm = hpcai.init(program="learner")
envs = rl.Environments(coupling.Channel(comm, options.group_size))
agent = rl.ppo(
    envs,
    options.steps,
    rollout=128,
    gamma=0.8,
    lr=1e-3,
    overlap=True,
    run_dir="runs/burgers",
    resume="auto",
)
free = mean_return(envs, lambda observations: np.zeros((len(observations), 4)))
controlled = mean_return(envs, agent.act)
if comm.rank == 0:
    print(f"energy over an episode: {-free:.2f} without control, {-controlled:.2f} with control")

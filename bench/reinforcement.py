"""PPO against stable-baselines3: environment steps until a task is solved, and steps a second.

python -m bench.reinforcement solve [--side hpcai|sb3] [--task CartPole-v1] [--seeds 0 1 2 3 4]
mpirun -n 2 -bind-to core python -m bench.reinforcement speed [--task CartPole-v1] [--wide]
"""

from __future__ import annotations

import os
from collections.abc import Callable
from time import perf_counter, sleep
from typing import Any, NamedTuple

import gymnasium
import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.output import print_header, print_row, table_row


class Task(NamedTuple):
    """An environment and the settings of both sides.

    Attributes:
        solved: the mean return of 100 episodes to reach.
        every: the steps between evaluations.
        zoo: the tuned settings of rl-baselines3-zoo (hyperparams/ppo.yml), under hpcai's names.
        own: hpcai's settings, chosen on the seeds 100 to 104.
    """

    solved: float
    every: int
    zoo: dict[str, Any]
    own: dict[str, Any]


TASKS = {
    "CartPole-v1": Task(
        475,
        2048,
        {"count": 8, "rollout": 32, "batch": 256, "epochs": 20, "gamma": 0.98, "gae_lambda": 0.8},
        {"count": 8},
    ),
    "Pendulum-v1": Task(
        -200,
        4096,
        {"count": 4, "rollout": 1024, "batch": 64, "epochs": 10, "gamma": 0.9, "gae_lambda": 0.95},
        {"count": 8, "gamma": 0.9, "gae_lambda": 0.9, "lr": 1e-3},
    ),
}

WIDE = {"count": 64, "rollout": 64, "batch": 1024, "epochs": 4, "gamma": 0.98, "gae_lambda": 0.8}
"""Settings with many environments, as on a cluster."""

BUDGET = 100_000
EPISODES = 100
SECONDS = 0.4

Check = Callable[[int, Callable[[Any], Any]], bool]
"""(steps so far, observations -> actions) -> whether to stop."""


def train_sb3(task: str, settings: dict[str, Any], seed: int, steps: int, check: Check) -> None:
    from stable_baselines3 import PPO
    from stable_baselines3.common.callbacks import BaseCallback
    from stable_baselines3.common.env_util import make_vec_env

    class Checking(BaseCallback):
        stops = False

        def _on_rollout_start(self) -> None:
            self.stops = check(
                self.num_timesteps, lambda x: self.model.predict(x, deterministic=True)[0]
            )

        def _on_step(self) -> bool:
            return not self.stops

    schedules: dict[str, Any] = {
        "learning_rate": lambda left: 1e-3 * left,
        "clip_range": lambda left: 0.2 * left,
    }
    noise: dict[str, Any] = {"learning_rate": 1e-3, "use_sde": True, "sde_sample_freq": 4}
    model = PPO(
        "MlpPolicy",
        make_vec_env(task, settings["count"], seed),
        n_steps=settings["rollout"],
        batch_size=settings["batch"],
        n_epochs=settings["epochs"],
        gamma=settings["gamma"],
        gae_lambda=settings["gae_lambda"],
        seed=seed,
        device="cpu",
        **(schedules if task == "CartPole-v1" else noise),
    )
    model.learn(steps, Checking())


def train_hpcai(
    task: str, settings: dict[str, Any], seed: int, steps: int, check: Check, comm: Any = None
) -> None:
    from hpcai import rl

    options = {name: value for name, value in settings.items() if name != "count"}
    envs = rl.Environments(task, settings["count"], comm)
    rl.ppo(
        envs,
        steps,
        seed=seed,
        quiet=True,
        after_iteration=lambda agent: check(agent.steps, agent.act),
        **options,
    )


def mean_return(task: str, act: Callable[[Any], Any]) -> float:
    """Return the mean return of 100 fixed episodes, with the most likely actions."""
    envs = gymnasium.make_vec(task, EPISODES)
    observations, _ = envs.reset(seed=10_000)
    returns = np.zeros(EPISODES)
    running = np.ones(EPISODES, bool)
    while running.any():
        observations, rewards, terminated, truncated, _ = envs.step(act(observations))
        returns += rewards * running
        running &= ~(terminated | truncated)
    return float(returns.mean())


def solve(side: str, name: str, seed: int) -> str:
    """Train until an evaluation reaches the task's return; return a row of the table."""
    task = TASKS[name]
    scores = dict[int, float]()

    def check(steps: int, act: Callable[[Any], Any]) -> bool:
        if steps and steps % task.every == 0:
            scores[steps] = mean_return(name, act)
        return scores.get(steps, -np.inf) >= task.solved

    if side == "sb3":
        train_sb3(name, task.zoo, seed, BUDGET, check)
    else:
        train_hpcai(name, task.own, seed, BUDGET, check)
    steps = max(scores)
    remark = "" if scores[steps] >= task.solved else ", not solved"
    return table_row(name, side, seed, f"{steps:,}{remark}", f"{scores[steps]:.0f}")


def rate(train: Callable[..., None], task: str, settings: dict[str, Any], **more: Any) -> float:
    """Return the steps a second of the whole iterations in about SECONDS, after the first."""
    marks = list[tuple[int, float]]()

    def check(steps: int, act: Callable[[Any], Any]) -> bool:
        if steps:
            marks.append((steps, perf_counter()))
        return len(marks) > 1 and marks[-1][1] - marks[0][1] > SECONDS

    train(task, settings, 0, 10**7, check, **more)
    return (marks[-1][0] - marks[0][0]) / (marks[-1][1] - marks[0][1])


def speed(task: str, settings: dict[str, Any], rounds: int) -> None:
    """On 2 ranks, run the sides in turns and print the medians.

    Rank 1 sleeps while a side has one process.
    """
    comm = hpcai.init()
    alone = comm.split(comm.rank)
    cores = comm.allgather_object(os.sched_getaffinity(0))
    os.sched_setaffinity(0, set().union(*cores))  # OpenMP counts the cores when it is loaded
    import torch

    os.sched_setaffinity(0, cores[comm.rank])

    def sb3(threads: int) -> float:
        os.sched_setaffinity(0, set().union(*cores[:threads]))
        torch.set_num_threads(threads)
        measured = rate(train_sb3, task, settings)
        os.sched_setaffinity(0, cores[0])
        return measured

    def first(side: Callable[[], float]) -> Callable[[], float]:
        def run() -> float:
            measured = side() if comm.rank == 0 else 0.0
            message = comm.send(np.zeros(1), 1) if comm.rank == 0 else comm.irecv(np.zeros(1), 0)
            while not message.done():
                sleep(0.05)
            return measured

        return run

    sides = {
        "hpcai, 2 ranks": lambda: rate(train_hpcai, task, settings) / comm.size,
        "hpcai, 1 rank": first(lambda: rate(train_hpcai, task, settings, comm=alone)),
        "hpcai, 1 rank, `micro_batches=1`": first(
            lambda: rate(train_hpcai, task, settings | {"micro_batches": 1}, comm=alone)
        ),
        "the machine's limit: 2 separate runs of 1 rank": lambda: rate(
            train_hpcai, task, settings, comm=alone
        ),
        "stable-baselines3, 1 thread": first(lambda: sb3(1)),
        "stable-baselines3, 2 threads": first(lambda: sb3(2)),
    }
    rates = np.array(
        [[sum(comm.allgather_object(side())) for side in sides.values()] for _ in range(rounds)]
    )
    if comm.rank == 0:
        print_header(task, "steps a second", "2 ranks are faster by")
        for title, column in zip(sides, rates.T, strict=True):
            median, low, high = np.percentile(rates[:, 0] / column, (50, 25, 75))
            print_row(title, f"{np.median(column):,.0f}", f"{median:.2f} ({low:.2f} to {high:.2f})")


def main() -> None:
    parser = new_parser("reinforcement", __doc__)
    parser.add_argument("what", choices=("solve", "speed"))
    parser.add_argument("--side", choices=("hpcai", "sb3"), default="hpcai")
    parser.add_argument("--task", choices=TASKS, default="CartPole-v1")
    parser.add_argument("--seeds", type=int, nargs="+", default=range(5))
    parser.add_argument(
        "--wide", action="store_true", help="64 environments instead of the tuned settings"
    )
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args()
    if options.what == "speed":
        speed(options.task, WIDE if options.wide else TASKS[options.task].zoo, options.rounds)
        return
    for seed in options.seeds:
        print(solve(options.side, options.task, seed), flush=True)


if __name__ == "__main__":
    main()

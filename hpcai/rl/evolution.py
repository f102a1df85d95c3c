"""Evolution strategies: ranks try perturbed policies and exchange only their returns, since seeds
determine the perturbations.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from hpcai.core.arguments import integer, number, with_description
from hpcai.core.xp import Array
from hpcai.errors import NonFiniteError
from hpcai.ops import random
from hpcai.optim.optimizers import adamw
from hpcai.rl import loop, spaces
from hpcai.rl.agent import Agent, BoundPolicy
from hpcai.rl.checkpoints import LearnerState
from hpcai.rl.environments import Environments
from hpcai.rl.settings import RATE, Rate, rate_at, require_memory

MAX_POPULATION = 1 << 20

RETURN, STEPS, DROPPED = range(3)
"""The rows of a generation's results."""


def evolution_strategies(
    envs: Environments,
    steps: int,
    policy: Any = (32,),
    *,
    population: int = 32,
    sigma: float = 0.1,
    lr: Rate = 0.03,
    weight_decay: float = 0.005,
    episode_steps: int = 10_000,
    **options: Any,
) -> Agent:
    """Train a policy without gradients on the ranks of `envs`.

    Collective. The result has the same bits on any number of ranks and environments.

    Args:
        envs, policy, options: as for `ppo`. The policy takes observations as they are, and always
            its most likely action.
        steps: train until all episodes together have this many steps, in whole generations.
        population: the episodes of a generation, an even number. A pair has opposite perturbations
            and the same initial state. A pair with a dropped episode does not count.
        sigma: the deviation of the perturbations.
        lr, weight_decay: of AdamW; lr may be a function of the generation.
        episode_steps: an episode is truncated after this many steps.
    Returns: the Agent, on all ranks.
    Raises: as `ppo`.
    Cost: one all-reduce of 24 bytes an episode for each generation; each rank draws all
        perturbations.
    Source: Salimans et al., arXiv:1703.03864.
    """
    even = with_description(f"an even number from 2 to {MAX_POPULATION:,}", _read_even)
    checks = {"population": (population, even), "sigma": (sigma, number(above=0)), "lr": (lr, RATE)}
    checks |= {
        "weight_decay": (weight_decay, number(0)),
        "episode_steps": (episode_steps, integer(min=1)),
    }

    def new_agent(seed: int) -> Agent:
        agent = Agent(envs.single_observation_space, envs.single_action_space, policy, None, seed)
        require_memory(
            len(envs.local) * agent.flat.nbytes,
            "a policy for each environment",
            "take fewer environments",
        )
        return agent

    def generations(state: LearnerState) -> Iterator[loop.IterationReport]:
        agent = state.agent
        optimizer = adamw(weight_decay=weight_decay)
        policies = [BoundPolicy(agent, agent.flat.copy()) for _ in envs.local]
        used = np.zeros(agent.flat.size, np.float32)  # 0 in the gaps between arrays
        for slot in agent.layout.slots:
            used[slot.start : slot.stop] = 1

        def draw(pair: int) -> tuple[int, Array]:
            rng = np.random.default_rng(random.sequence(state.seed, agent.iterations, pair))
            return int(rng.integers(2**31)), rng.standard_normal(used.size, np.float32) * used

        def perturb(member: int, into: Array) -> int:
            seed, noise = draw(member // 2)
            np.add(agent.flat, noise * np.float32(-sigma if member % 2 else sigma), out=into)
            return seed

        while True:
            results = envs.comm.allreduce(
                _episodes(agent, envs, policies, perturb, population, episode_steps)
            )
            if not np.isfinite(results).all():
                raise NonFiniteError(
                    "expected finite observations and rewards, got NaN or infinity after step "
                    f"{agent.steps:,}"
                )
            pairs = np.flatnonzero(~results[DROPPED].reshape(-1, 2).any(1))
            if len(pairs):
                ranks = centred_ranks(results[RETURN].reshape(-1, 2)[pairs].ravel()).reshape(-1, 2)
                grads = np.zeros_like(agent.flat)
                for pair, (plus, minus) in zip(pairs.tolist(), ranks.tolist(), strict=True):
                    grads += np.float32((minus - plus) / (2 * len(pairs) * sigma)) * draw(pair)[1]
                optimizer.update(
                    agent.flat,
                    grads,
                    state.moments,
                    state.updates,
                    rate_at(lr, agent.iterations),
                    1.0,
                )
                state.updates += 1
            returns = results[RETURN][results[DROPPED] == 0].tolist()
            yield loop.IterationReport(
                int(results[STEPS].sum()), returns, int(results[DROPPED].sum()), {}
            )

    return loop.train("evolution_strategies", envs, steps, checks, new_agent, generations, options)


def _read_even(value: Any) -> None:
    if integer(2, MAX_POPULATION)(value) % 2:
        raise ValueError


def _episodes(
    agent: Agent,
    envs: Environments,
    policies: list[BoundPolicy],
    perturb: Callable[[int, Array], int],
    population: int,
    episode_steps: int,
) -> Array:
    """Run this rank's members, each on the next free environment.

    Return the results, (3, population), 0 for other members.

    perturb: writes a member's parameters, and returns the seed of its episode.
    """
    results = np.zeros((3, population))
    distribution = agent.distribution
    waiting = (member for member in range(population) if member % envs.num_envs in envs.local)
    members = dict[int, int]()
    started = set[int]()

    def start_next(index: int) -> None:
        if (member := next(waiting, None)) is not None:
            members[index] = member
            envs.start_reset(index, perturb(member, policies[index].flat))

    envs.drain()
    for index in range(len(envs.local)):
        start_next(index)
    while finished := envs.finished():
        for index, (observation, reward, terminated, truncated, info) in finished:
            member, row = members[index], spaces.rows(agent.observation_space, observation)
            finite = np.isfinite(row).all()
            results[RETURN, member] += reward if finite else np.nan
            results[STEPS, member] += member in started
            started.add(member)
            if terminated or truncated or not finite or results[STEPS, member] >= episode_steps:
                results[DROPPED, member] = truncated and isinstance(info.get("dropped"), str)
                start_next(index)
            else:
                sample = distribution.sample(
                    policies[index].outputs(row), policies[index].log_std, None
                )
                envs.start_step(index, distribution.action(distribution.actions(sample), 0))
    return results


def centred_ranks(values: Array) -> Array:
    """Return the ranks of values, scaled to -0.5 to 0.5. Equal values share their mean rank.

    >>> centred_ranks(np.array([7.0, 1.0, 7.0])).tolist()
    [0.25, -0.5, 0.25]
    """
    ordered = np.sort(values)
    return (
        np.searchsorted(ordered, values, "left") + np.searchsorted(ordered, values, "right") - 1
    ) / (2 * len(values) - 2) - 0.5

"""Evolution strategies.

Ranks try perturbed policies and exchange only their returns, since seeds determine the
perturbations.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np

from hpcai.common.arguments import integer, number, with_description
from hpcai.common.xp import Array
from hpcai.errors import NonFiniteError
from hpcai.ops import random
from hpcai.optim.optimizers import adamw
from hpcai.tools.rl import loop, spaces
from hpcai.tools.rl.agent import Agent, BoundPolicy
from hpcai.tools.rl.checkpoints import LearnerState
from hpcai.tools.rl.environments import Environments
from hpcai.tools.rl.settings import RATE, Rate, rate_at, require_memory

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
        envs: as for `ppo`.
        steps: train until all episodes together have this many steps, in full generations.
        policy: as for `ppo`, but it gets raw observations and always takes its most likely action.
        population: the episodes of a generation, an even number. A pair has opposite perturbations
            and the same initial state. A pair with a dropped episode does not count.
        sigma: the standard deviation of the perturbations.
        lr: AdamW's learning rate, or a function of the generation.
        weight_decay: AdamW's weight decay.
        episode_steps: an episode is truncated after this many steps.
        options: as for `ppo`.
    Returns: the Agent, on all ranks.
    Raises: as `ppo`.
    Cost: one all-reduce of 24 bytes an episode for each generation; each rank draws all
        perturbations.
    Source: Salimans et al., arXiv:1703.03864.
    """
    even = with_description(f"an even number from 2 to {MAX_POPULATION:,}", _read_even)
    checks = {
        "population": (population, even),
        "sigma": (sigma, number(above=0)),
        "lr": (lr, RATE),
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
        """Run generations without end: episodes, then an AdamW step; yield a report for each."""
        agent = state.agent
        optimizer = adamw(weight_decay=weight_decay)
        policies = [BoundPolicy(agent, agent.flat.copy()) for _ in envs.local]
        perturbations = _Perturbations(state, sigma)
        while True:
            local_results = _run_episodes(
                agent, envs, policies, perturbations, population, episode_steps
            )
            results = envs.comm.allreduce(local_results, out=local_results)
            if not np.isfinite(results).all():
                raise NonFiniteError(
                    "expected finite observations and rewards, got NaN or infinity after step "
                    f"{agent.steps:,}"
                )
            grads = perturbations.estimate_gradient(results[RETURN], results[DROPPED])
            if grads is not None:
                rate = rate_at(lr, agent.iterations)
                optimizer.update(agent.flat, grads, state.moments, state.updates, rate, 1.0)
                state.updates += 1
            yield loop.IterationReport(
                steps=int(results[STEPS].sum()),
                returns=results[RETURN][results[DROPPED] == 0].tolist(),
                dropped=int(results[DROPPED].sum()),
                metrics={},
            )

    return loop.train("evolution_strategies", envs, steps, checks, new_agent, generations, options)


class _Perturbations:
    """The noise of the current generation, which any rank can draw from the run's seed.

    Members 2i and 2i + 1 form pair i: the first adds the pair's noise, the second subtracts it.
    """

    def __init__(self, state: LearnerState, sigma: float):
        self._seed = state.seed
        self._agent = state.agent
        self._sigma = sigma
        self._mask = np.zeros(self._agent.flat.size, np.float32)  # 0 in the gaps between arrays
        for slot in self._agent.layout.slots:
            self._mask[slot.start : slot.stop] = 1

    def _draw(self, pair: int) -> tuple[int, Array]:
        """Return the seed of a pair's episodes, and its noise."""
        rng = np.random.default_rng(random.sequence(self._seed, self._agent.iterations, pair))
        episode_seed = int(rng.integers(2**31))
        noise = rng.standard_normal(self._mask.size, np.float32) * self._mask
        return episode_seed, noise

    def perturb(self, member: int, out: Array) -> int:
        """Write a member's parameters into `out`, and return the seed of its episode."""
        episode_seed, noise = self._draw(member // 2)
        scale = np.float32(-self._sigma if member % 2 else self._sigma)
        np.add(self._agent.flat, noise * scale, out=out)
        return episode_seed

    def estimate_gradient(self, returns: Array, dropped: Array) -> Array | None:
        """Return the gradient of the negative fitness; None if each pair has a dropped episode.

        returns, dropped: (population,), each member's return, and whether its episode was dropped.
        """
        pairs = np.flatnonzero(~dropped.reshape(-1, 2).any(1))
        if not len(pairs):
            return None
        pair_returns = returns.reshape(-1, 2)[pairs]
        fitness = centered_ranks(pair_returns.ravel()).reshape(-1, 2)
        grads = np.zeros_like(self._agent.flat)
        for pair, (plus, minus) in zip(pairs.tolist(), fitness.tolist(), strict=True):
            _, noise = self._draw(pair)
            grads += np.float32((minus - plus) / (2 * len(pairs) * self._sigma)) * noise
        return grads


def _read_even(value: Any) -> None:
    if integer(2, MAX_POPULATION)(value) % 2:
        raise ValueError


def _run_episodes(
    agent: Agent,
    envs: Environments,
    policies: list[BoundPolicy],
    perturbations: _Perturbations,
    population: int,
    episode_steps: int,
) -> Array:
    """Run an episode for each of this rank's members, on the next free environment.

    Returns: the results, (3, population), in the rows RETURN, STEPS and DROPPED, with 0 for the
        members of other ranks.
    """
    results = np.zeros((3, population))
    distribution = agent.distribution
    waiting = (member for member in range(population) if member % envs.num_envs in envs.local)
    member_of_env = dict[int, int]()
    started = set[int]()

    def start_next(index: int) -> None:
        member = next(waiting, None)
        if member is not None:
            member_of_env[index] = member
            episode_seed = perturbations.perturb(member, out=policies[index].flat)
            envs.start_reset(index, episode_seed)

    envs.drain()
    for index in range(len(envs.local)):
        start_next(index)
    while finished := envs.finished():
        for index, (observation, reward, terminated, truncated, info) in finished:
            member = member_of_env[index]
            row = spaces.rows(agent.observation_space, observation)
            finite = np.isfinite(row).all()
            results[RETURN, member] += reward if finite else np.nan
            if member in started:  # a member's first transition is its reset, which is not a step
                results[STEPS, member] += 1
            started.add(member)
            if terminated or truncated or not finite or results[STEPS, member] >= episode_steps:
                results[DROPPED, member] = truncated and isinstance(info.get("dropped"), str)
                start_next(index)
            else:
                policy = policies[index]
                sample = distribution.sample(policy.outputs(row), policy.log_std, noise=None)
                envs.start_step(index, distribution.action(distribution.actions(sample), 0))
    return results


def centered_ranks(values: Array) -> Array:
    """Return the ranks of values, scaled to -0.5 to 0.5. Equal values share their mean rank.

    >>> centered_ranks(np.array([7.0, 1.0, 7.0])).tolist()
    [0.25, -0.5, 0.25]
    """
    ordered = np.sort(values)
    first_rank = np.searchsorted(ordered, values, "left")
    last_rank = np.searchsorted(ordered, values, "right") - 1
    return (first_rank + last_rank) / (2 * len(values) - 2) - 0.5

"""Rollouts: a fixed number of steps of each environment under one policy, and their advantages."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from hpcai.core.xp import Array
from hpcai.errors import NonFiniteError
from hpcai.rl import spaces
from hpcai.rl.agent import Agent, BoundPolicy
from hpcai.rl.environments import Environments

CONTINUED, TRUNCATED, TERMINATED, DROPPED = range(4)
"""How a step ends."""

BLOCK_NUMBERS, MAX_BLOCK = 1 << 12, 64
"""The policy acts on fixed blocks of environments, with about so many observed numbers and at most
so many rows.

A matrix product rounds a row differently in a matrix of another height, so a rank fills the rows of
other ranks with zeros.
"""


class Rollout(NamedTuple):
    """The steps of all environments, as arrays (environments, steps, ...).

    observations has one step more.

    ends: how each step ended. valid: false for the steps that reset an environment, and for the
    steps of dropped episodes.
    returns: of the episodes that ended in this rollout.
    """

    observations: Array
    samples: Array
    log_probabilities: Array
    rewards: Array
    ends: Array
    valid: Array
    returns: list[float]


class Collector:
    """Steps this rank's environments, each at its own pace.

    A rollout does not depend on that pace or on the number of ranks.
    """

    def __init__(self, agent: Agent, envs: Environments, length: int, seeds: list[int]):
        """Reset all environments. seeds: one for each environment of all ranks."""
        self._agent = agent
        self._envs = envs
        self._length = length
        self._policy = BoundPolicy(agent, agent.flat.copy())
        own = len(envs.local)
        distribution = agent.distribution
        self._block = max(1, min(MAX_BLOCK, envs.num_envs, BLOCK_NUMBERS // agent.width))
        self._offset = envs.local.start % self._block
        self._current = np.zeros(
            (-(-(self._offset + own) // self._block) * self._block, agent.width), np.float32
        )
        self._latest = np.zeros((len(self._current), distribution.outputs), np.float32)
        self._observations = np.zeros((own, length + 1, agent.width), np.float32)
        self._outputs = np.zeros((own, length, distribution.outputs), np.float32)
        self._samples = np.zeros((own, length, distribution.columns), np.float32)
        self._rewards = np.zeros((own, length))
        self._ends = np.zeros((own, length), np.int8)
        self._noise = np.zeros(0, np.float32)
        self._done = [length] * own
        self._was_ended = np.zeros(envs.num_envs, bool)
        self._running_returns = np.zeros(envs.num_envs)
        envs.drain()
        for index, number in enumerate(envs.local):
            envs.start_reset(index, seeds[number])
        for index, transition in envs.drain():
            self._current[self._offset + index] = spaces.rows(
                agent.observation_space, transition[0]
            )

    def begin(self, rng: np.random.Generator) -> None:
        """Start a rollout with the agent's present parameters, which may change meanwhile."""
        envs = self._envs
        self._policy.flat[...] = self._agent.flat
        self._noise = self._agent.distribution.noise(rng, (envs.num_envs, self._length))[
            envs.local.start : envs.local.stop
        ]
        self._observations[:, 0] = self._current[self._offset : self._offset + len(envs.local)]
        self._done = [0] * len(envs.local)
        self._act(list(range(len(envs.local))))

    def advance(self, wait: bool) -> bool:
        """Record the steps that have finished, and start the next steps.

        Return whether any step had finished.
        """
        finished = self._envs.finished(wait)
        idle = []
        space = self._agent.observation_space
        for index, (observation, reward, terminated, truncated, info) in finished:
            step = self._done[index]
            self._observations[index, step + 1] = self._current[self._offset + index] = spaces.rows(
                space, observation
            )
            self._rewards[index, step], self._done[index] = reward, step + 1
            self._ends[index, step] = (
                TERMINATED
                if terminated
                else DROPPED
                if truncated and isinstance(info.get("dropped"), str)
                else bool(truncated)
            )
            if step + 1 < self._length:
                idle.append(index)
        if idle:
            self._act(sorted(idle))
        return bool(finished)

    def _act(self, idle: list[int]) -> None:
        distribution = self._agent.distribution
        steps = [self._done[index] for index in idle]
        for start in {(self._offset + index) // self._block * self._block for index in idle}:
            self._latest[start : start + self._block] = self._policy.outputs(
                self._current[start : start + self._block]
            )
        # then slices serve, which are faster
        in_step = len(idle) == len(self._done) and len(set(steps)) == 1
        position: Any = (
            (slice(len(idle)), steps[0]) if in_step else (np.array(idle), np.array(steps))
        )
        self._outputs[position] = outputs = self._latest[self._offset :][position[0]]
        self._samples[position] = samples = distribution.sample(
            outputs, self._policy.log_std, self._noise[position]
        )
        actions = distribution.actions(samples)
        for row, index in enumerate(idle):
            self._envs.start_step(index, distribution.action(actions, row))

    def finish(self) -> Rollout:
        """Complete the rollout, and return that of all ranks. Collective.

        Raises: NonFiniteError, on all ranks.
        """
        while self.advance(wait=True):
            pass
        own: tuple[Array, ...] = (
            self._observations,
            self._outputs,
            self._samples,
            self._rewards,
            self._ends,
        )
        observations, outputs, samples, rewards, ends = map(self._envs.gather, own)
        for name, values in (("an observation", observations), ("a reward", rewards)):
            if not np.isfinite(values).all():
                number = np.argwhere(~np.isfinite(values))[0][0]
                raise NonFiniteError(
                    f"expected finite f32 numbers from environment {number}, got {name} with NaN "
                    "or infinity"
                )
        flat_outputs, flat_samples = (
            array.reshape(rewards.size, -1) for array in (outputs, samples)
        )
        logs = self._agent.distribution.log_probability(
            flat_outputs, self._policy.log_std, flat_samples
        )[0]
        return Rollout(
            observations,
            samples,
            logs.reshape(rewards.shape),
            rewards,
            ends,
            *self._episodes(rewards, ends),
        )

    def _episodes(self, rewards: Array, ends: Array) -> tuple[Array, list[float]]:
        """Return the valid steps, and the returns of the episodes that have ended."""
        valid = np.column_stack([~self._was_ended, ends[:, :-1] == CONTINUED])
        totals = self._running_returns[:, None] + rewards.cumsum(1)
        returns = []
        starts = np.zeros(len(ends), int)
        counted = np.zeros(len(ends))
        for number, step in np.argwhere(ends).tolist():
            if ends[number, step] == DROPPED:
                valid[number, starts[number] : step + 1] = False
            else:
                returns.append(float(totals[number, step] - counted[number]))
            starts[number], counted[number] = step + 1, totals[number, step]
        self._was_ended = ends[:, -1] != CONTINUED
        self._running_returns = totals[:, -1] - counted
        return valid, returns


def advantages(
    rewards: Array, values: Array, ends: Array, gamma: float, gae_lambda: float
) -> Array:
    """Return the generalized advantage estimates (arXiv:1506.02438), (environments, steps).

    values has one step more.

    The observation after an episode's last step is its final one, since the reset comes a step
    later. So a truncated episode continues with the value of that observation, a terminated episode
    with 0, and no estimate reaches into the next episode.
    """
    errors = np.ascontiguousarray(
        (rewards + gamma * values[:, 1:] * (ends != TERMINATED) - values[:, :-1]).T
    )
    decays = np.ascontiguousarray(gamma * gae_lambda * (ends == CONTINUED).T)
    for step in range(len(errors) - 2, -1, -1):
        errors[step] += decays[step] * errors[step + 1]
    return errors.T

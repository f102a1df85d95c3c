"""Rollouts: a fixed number of steps of each environment under one policy, and their advantages."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from hpcai.common.integers import round_up
from hpcai.common.xp import Array
from hpcai.errors import NonFiniteError
from hpcai.tools.rl import spaces
from hpcai.tools.rl.agent import Agent, BoundPolicy
from hpcai.tools.rl.environments import Environments

CONTINUED, TRUNCATED, TERMINATED, DROPPED = range(4)
"""How a step ends."""

# A matrix product rounds a row differently in a matrix of another height. So the policy always runs
# on the same blocks of environments, whatever the number of ranks, and a rank fills the rows of
# other ranks with zeros.
BLOCK_ELEMENTS = 1 << 12
"""The observations of a block have about this many elements."""

MAX_BLOCK_SIZE = 64
"""A block has at most this many environments."""


class Rollout(NamedTuple):
    """The steps of all environments, as arrays (environments, steps, ...).

    Attributes:
        observations: has one more step than the other arrays.
        samples: the actions as they were drawn, before scaling and clipping.
        logprobs: of the samples, under the policy that drew them.
        rewards: of each step.
        ends: how each step ended: CONTINUED, TRUNCATED, TERMINATED or DROPPED.
        valid: false for steps that reset an environment, and for the steps of dropped episodes.
        returns: of the episodes that ended in this rollout.
    """

    observations: Array
    samples: Array
    logprobs: Array
    rewards: Array
    ends: Array
    valid: Array
    returns: list[float]


class Collector:
    """Collects rollouts from this rank's environments, which each step at their own pace.

    A rollout does not depend on that pace or on the number of ranks.
    """

    def __init__(self, agent: Agent, envs: Environments, length: int, seeds: list[int]):
        """Reset all environments. seeds: one for each environment of all ranks."""
        self._agent = agent
        self._envs = envs
        self._length = length
        self._policy = BoundPolicy(agent, agent.flat.copy())
        num_local = len(envs.local)
        distribution = agent.distribution

        # The policy's inputs and outputs, padded to full blocks. Local environment i has the row
        # `_first_row + i`.
        self._block_size = max(1, min(MAX_BLOCK_SIZE, envs.num_envs, BLOCK_ELEMENTS // agent.width))
        self._first_row = envs.local.start % self._block_size
        padded_rows = round_up(self._first_row + num_local, self._block_size)
        self._policy_inputs = np.zeros((padded_rows, agent.width), np.float32)
        self._policy_outputs = np.zeros((padded_rows, distribution.outputs), np.float32)

        # This rank's part of the rollout, indexed by [environment, step].
        self._observations = np.zeros((num_local, length + 1, agent.width), np.float32)
        self._outputs = np.zeros((num_local, length, distribution.outputs), np.float32)
        self._samples = np.zeros((num_local, length, distribution.columns), np.float32)
        self._rewards = np.zeros((num_local, length))
        self._ends = np.zeros((num_local, length), np.int8)
        self._noise = np.zeros(0, np.float32)
        self._steps_done = [length] * num_local

        # Episodes continue from one rollout into the next.
        self._was_ended = np.zeros(envs.num_envs, bool)
        self._running_returns = np.zeros(envs.num_envs)

        envs.drain()
        for index, env_id in enumerate(envs.local):
            envs.start_reset(index, seeds[env_id])
        for index, (observation, *_) in envs.drain():
            row = spaces.rows(agent.observation_space, observation)
            self._policy_inputs[self._first_row + index] = row

    def begin(self, rng: np.random.Generator) -> None:
        """Start a rollout with a copy of the agent's current parameters."""
        local = self._envs.local
        num_local = len(local)
        self._policy.flat[...] = self._agent.flat
        # Every rank draws the noise of all environments, so that it is the same on any ranks.
        noise = self._agent.distribution.noise(rng, (self._envs.num_envs, self._length))
        self._noise = noise[local.start : local.stop]
        local_rows = slice(self._first_row, self._first_row + num_local)
        self._observations[:, 0] = self._policy_inputs[local_rows]
        self._steps_done = [0] * num_local
        self._act(list(range(num_local)))

    def advance(self, wait: bool) -> bool:
        """Record the steps that have finished, and start the next steps.

        wait: whether to block until a step finishes, if any is under way.

        Returns: whether any step had finished.
        """
        finished = self._envs.finished(wait)
        ready = []
        space = self._agent.observation_space
        for index, (observation, reward, terminated, truncated, info) in finished:
            if terminated:
                end = TERMINATED
            elif not truncated:
                end = CONTINUED
            elif isinstance(info.get("dropped"), str):
                end = DROPPED
            else:
                end = TRUNCATED

            step = self._steps_done[index]
            row = spaces.rows(space, observation)
            self._observations[index, step + 1] = row
            self._policy_inputs[self._first_row + index] = row
            self._rewards[index, step] = reward
            self._ends[index, step] = end
            self._steps_done[index] = step + 1
            if step + 1 < self._length:
                ready.append(index)
        if ready:
            self._act(sorted(ready))
        return bool(finished)

    def _act(self, ready: list[int]) -> None:
        """Sample an action for each environment in `ready`, record it, and start its step.

        ready: the local indices of the environments that wait for an action, in ascending order.
        """
        distribution = self._agent.distribution

        # Run the policy on every block that has a ready environment.
        block_size = self._block_size
        blocks = {(self._first_row + index) // block_size for index in ready}
        for block in blocks:
            rows = slice(block * block_size, (block + 1) * block_size)
            self._policy_outputs[rows] = self._policy.outputs(self._policy_inputs[rows])
        local_outputs = self._policy_outputs[self._first_row :]

        # Each environment is at a step of its own. Usually all are ready and at the same step;
        # then a slice selects the same elements as index arrays, and is faster.
        steps = [self._steps_done[index] for index in ready]
        in_lockstep = len(ready) == len(self._steps_done) and len(set(steps)) == 1
        env_index: Any
        step_index: Any
        if in_lockstep:
            env_index = slice(len(ready))
            step_index = steps[0]
        else:
            env_index = np.array(ready)
            step_index = np.array(steps)

        # Sample with the noise that `begin` drew, and record what `finish` needs for the logprobs.
        outputs = local_outputs[env_index]
        noise = self._noise[env_index, step_index]
        samples = distribution.sample(outputs, self._policy.log_std, noise)
        self._outputs[env_index, step_index] = outputs
        self._samples[env_index, step_index] = samples

        # `advance` collects the results of these steps.
        actions = distribution.actions(samples)
        for row, index in enumerate(ready):
            self._envs.start_step(index, distribution.action(actions, row))

    def finish(self) -> Rollout:
        """Complete the rollout, and return that of all ranks. Collective.

        Raises: NonFiniteError, on all ranks.
        """
        while self.advance(wait=True):
            pass
        gather = self._envs.gather
        observations = gather(self._observations)
        outputs = gather(self._outputs)
        samples = gather(self._samples)
        rewards = gather(self._rewards)
        ends = gather(self._ends)
        _require_finite(observations, "an observation")
        _require_finite(rewards, "a reward")

        num_steps = rewards.size
        logprobs, _ = self._agent.distribution.log_probability(
            outputs.reshape(num_steps, -1), self._policy.log_std, samples.reshape(num_steps, -1)
        )
        logprobs = logprobs.reshape(rewards.shape)
        valid, returns = self._track_episodes(rewards, ends)
        return Rollout(observations, samples, logprobs, rewards, ends, valid, returns)

    def _track_episodes(self, rewards: Array, ends: Array) -> tuple[Array, list[float]]:
        """Return the mask of valid steps, and the returns of the episodes that have ended."""
        # The step after an episode's end only resets the environment.
        valid = np.column_stack([~self._was_ended, ends[:, :-1] == CONTINUED])
        cumulative = self._running_returns[:, None] + rewards.cumsum(1)
        returns = []
        episode_start = np.zeros(len(ends), int)
        cumulative_at_start = np.zeros(len(ends))
        for env_id, step in np.argwhere(ends).tolist():  # the steps that are not CONTINUED (0)
            if ends[env_id, step] == DROPPED:
                valid[env_id, episode_start[env_id] : step + 1] = False
            else:
                returns.append(float(cumulative[env_id, step] - cumulative_at_start[env_id]))
            episode_start[env_id] = step + 1
            cumulative_at_start[env_id] = cumulative[env_id, step]
        self._was_ended = ends[:, -1] != CONTINUED
        self._running_returns = cumulative[:, -1] - cumulative_at_start
        return valid, returns


def _require_finite(values: Array, what: str) -> None:
    if not np.isfinite(values).all():
        env_id = np.argwhere(~np.isfinite(values))[0][0]
        raise NonFiniteError(
            f"expected finite f32 numbers from environment {env_id}, got {what} with NaN "
            "or infinity"
        )


def advantages(
    rewards: Array, values: Array, ends: Array, gamma: float, gae_lambda: float
) -> Array:
    """Return the generalized advantage estimates (arXiv:1506.02438), (environments, steps).

    `values` has one more step than `rewards`.

    The observation after an episode's last step is its final one, since the reset comes a step
    later. So a truncated episode continues with the value of that observation, a terminated episode
    with 0, and no estimate reaches into the next episode.
    """
    not_terminated = ends != TERMINATED
    td_errors = rewards + gamma * values[:, 1:] * not_terminated - values[:, :-1]
    decays = gamma * gae_lambda * (ends == CONTINUED)

    # With steps as the first dim, the backward recursion reads contiguous rows.
    estimates = np.ascontiguousarray(td_errors.T)
    decays = np.ascontiguousarray(decays.T)
    for step in reversed(range(len(estimates) - 1)):
        estimates[step] += decays[step] * estimates[step + 1]
    return estimates.T

"""Rollouts and advantages: resets come a step later, and nothing crosses them."""

import gymnasium
import numpy as np
import pytest

from hpcai import rl
from hpcai.comm import threads
from hpcai.errors import NonFiniteError
from hpcai.tools.rl import rollout
from hpcai.tools.rl.rollout import CONTINUED, DROPPED, TERMINATED, TRUNCATED


class Counting(gymnasium.Env):
    """Observes its step, which is also the reward.

    Episodes have 3 steps, and are terminated, truncated and dropped in turn.
    """

    observation_space = gymnasium.spaces.Box(0, 3, (1,))
    action_space = gymnasium.spaces.Discrete(2)
    episode = -1
    scale = 1

    def reset(self, *, seed=None, options=None):
        self.episode = self.episode + 1
        self.time = 0
        return np.float32([0]), {}

    def step(self, action):
        self.time += 1
        kind = self.episode % 3 if self.time == 3 else None
        return (
            np.float32([self.time]),
            self.time * self.scale,
            kind == 0,
            kind in (1, 2),
            {"dropped": "why"} if kind == 2 else {"dropped": 0},
        )


def collect(env, length, count):
    envs = rl.Environments(env, 1, threads.alone())
    collector = rollout.Collector(
        rl.Agent(envs.single_observation_space, envs.single_action_space, (), (), 0),
        envs,
        length,
        [0],
    )
    return [
        (collector.begin(np.random.default_rng(0)), collector.finish())[1] for _ in range(count)
    ]


@pytest.mark.parametrize("length", [1, 2, 7, 14])
def test_reset_steps_and_dropped_episodes_are_no_samples(length):
    rollouts = collect(Counting, length, 14 // length)
    ends, valid = (
        np.concatenate([getattr(each, name)[0] for each in rollouts]).tolist()
        for name in ("ends", "valid")
    )
    assert ends == [0, 0, TERMINATED, 0, 0, 0, TRUNCATED, 0, 0, 0, DROPPED, 0, 0, 0]
    # earlier rollouts have been used
    dropped = [step // length != 10 // length for step in (8, 9, 10)]
    assert valid == [1, 1, 1, 0, 1, 1, 1, 0, *dropped, 0, 1, 1]
    assert [value for each in rollouts for value in each.returns] == [6, 6]
    assert np.concatenate([each.observations[0, :-1, 0] for each in rollouts]).tolist() == [
        0,
        1,
        2,
        3,
    ] * 3 + [0, 1]


def test_a_reward_that_is_not_finite_is_named():
    with pytest.raises(NonFiniteError, match="environment 0, got a reward"):
        collect(type("Broken", (Counting,), {"scale": np.nan}), 2, 1)


def test_advantages_are_sums_within_an_episode():
    rng = np.random.default_rng(0)
    gamma = 0.9
    decay = 0.7
    rewards = rng.normal(size=(3, 40))
    values = rng.normal(size=(3, 41))
    ends = rng.choice([CONTINUED, TRUNCATED, TERMINATED], (3, 40), p=[0.7, 0.15, 0.15])
    expected = np.zeros((3, 40))
    for env, first in np.ndindex(3, 40):
        for step in range(first, 40):
            following = 0 if ends[env, step] == TERMINATED else values[env, step + 1]
            expected[env, first] += (gamma * decay) ** (step - first) * (
                rewards[env, step] + gamma * following - values[env, step]
            )
            if ends[env, step] != CONTINUED:
                break
    np.testing.assert_allclose(
        rollout.advantages(rewards, values, ends, gamma, decay), expected, atol=1e-12
    )

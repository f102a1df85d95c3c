"""What tools/rl/test_state.py shares with other tests."""

import copy

import gymnasium
import numpy as np
from gymnasium.spaces import Box, Dict, Discrete, Tuple

from hpcai import rl
from hpcai.comm import threads

ALGORITHMS = {
    "ppo": lambda envs, iterations, **more: rl.ppo(
        envs, 8 * iterations, rollout=4, epochs=1, quiet=True, **more
    ),
    "evolution": lambda envs, iterations, **more: rl.evolution_strategies(
        envs, 8 * iterations, population=4, quiet=True, **more
    ),
}

PAIR = Box(-1, 1, (2,))


class Anything(gymnasium.Env):
    """Episodes of two steps in any spaces; the reward is the first action's value."""

    def __init__(self, spaces):
        self.observation_space, self.action_space = copy.deepcopy(spaces)

    def observe(self, space):
        if isinstance(space, Dict):
            return {key: self.observe(space[key]) for key in sorted(space)}
        if isinstance(space, Tuple):
            return tuple(map(self.observe, space))
        if isinstance(space, Discrete):
            return space.start + self.np_random.integers(space.n)
        return self.np_random.uniform(-1, 1, space.shape).astype(space.dtype)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps = 0
        return self.observe(self.observation_space), {}

    def step(self, action):
        self.steps += 1
        reward = np.ravel(action["a"] if isinstance(action, dict) else action)[0]
        return self.observe(self.observation_space), float(reward), self.steps == 2, False, {}


def train(algorithm, spaces, iterations=1, comm=None, **more):
    envs = rl.Environments(lambda: Anything(spaces), 2, comm or threads.alone())
    return ALGORITHMS[algorithm](envs, iterations, **more)

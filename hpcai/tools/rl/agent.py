"""The agent: a policy, the statistics of its observations, and the progress of its training."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.common import arena
from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.nn.external_model import is_module
from hpcai.tools.rl import spaces, stored_spaces
from hpcai.tools.rl.fixed import FixedArrays
from hpcai.tools.rl.networks import network

MAX_Z_SCORE = 10.0
"""Standardized observations are clipped to this many standard deviations."""


class Agent:
    """A policy that `ppo` or `evolution_strategies` has trained, the same on all ranks.

    No method communicates.

    Attributes:
        steps: the environment steps so far, of all ranks.
        history: a record for each iteration.
        parameters: the arrays by name.
    """

    def __init__(
        self, observation_space: Any, action_space: Any, policy: Any, value: Any, seed: int
    ):
        """With `value` None, the agent has no value network and standardizes no observations."""
        self.observation_space = observation_space
        self.width = spaces.width(observation_space)
        self.action_space = action_space
        self.distribution = spaces.distribution(action_space)
        self._input_shape: tuple[int, ...] = (self.width,)
        if isinstance(observation_space, spaces.Box) and observation_space.shape:
            self._input_shape = observation_space.shape

        self.networks = {
            "policy": network("policy", policy, self._input_shape, self.distribution.outputs, seed)
        }
        if value is not None:
            value_seed = seed ^ (1 << 63)  # so that the two networks' initial values differ
            self.networks["value"] = network("value", value, self._input_shape, 1, value_seed)
        self.fixed = [
            FixedArrays(role, source)
            for role, source in (("policy", policy), ("value", value))
            if is_module(source)
        ]
        self._allocate_parameters()
        self.steps = 0
        self.history = list[dict[str, Any]]()
        self._policy = BoundPolicy(self, self.flat)

    def _allocate_parameters(self) -> None:
        """Lay out and initialize the flat buffer: the networks, log_std, then the statistics."""
        has_value = "value" in self.networks
        num_stds = self.distribution.num_stds if has_value else 0
        shapes: dict[str, tuple[int, ...]] = {}
        for role, net in self.networks.items():
            shapes |= {f"{role}.{slot.name}": slot.shape for slot in net.layout.slots}
        if num_stds:
            shapes["log_std"] = (num_stds,)
        if has_value:
            shapes["observations.mean"] = (self.width,)
            shapes["observations.deviation"] = (self.width,)
            shapes["returns.mean"] = (1,)
            shapes["returns.deviation"] = (1,)
        self.layout = arena.layout(shapes)
        self.flat = np.zeros(self.layout.size, np.float32)
        self.parameters = arena.views(self.flat, self.layout)

        self.spans = dict[str, slice]()
        start = 0
        for role, net in self.networks.items():
            self.spans[role] = slice(start, start + net.layout.size)
            self.flat[self.spans[role]] = net.initial
            start += net.layout.size
        self.spans["log_std"] = slice(start, start + num_stds)
        self.trained_size = start + num_stds
        if has_value:
            self.parameters["observations.deviation"][...] = 1
            self.parameters["returns.deviation"][...] = 1

    def __repr__(self) -> str:
        # `trained_size` would include the padding between arrays.
        trained = sum(
            slot.stop - slot.start for slot in self.layout.slots if slot.start < self.trained_size
        )
        return f"Agent({counted(trained, 'parameter')}, {counted(self.steps, 'step')})"

    @property
    def iterations(self) -> int:
        """The number of iterations so far: rollouts of PPO, or generations."""
        return self.history[-1]["iteration"] if self.history else 0

    def store_modules(self) -> None:
        """Copy the parameters into the PyTorch modules from which the networks were made."""
        for role, net in self.networks.items():
            net.store(self.flat[self.spans[role]])

    def describe_spaces(self) -> dict[str, stored_spaces.Description]:
        """Return the spaces as JSON."""
        return {
            "observations": stored_spaces.describe(self.observation_space, with_bounds=False),
            "actions": stored_spaces.describe(self.action_space, with_bounds=True),
        }

    def take_spaces(
        self, described: dict[str, stored_spaces.Description], has_default_bounds: bool = False
    ) -> None:
        """Adopt the order of parts and the bounds from another agent's `describe_spaces`.

        has_default_bounds: this agent's action bounds are only a default, so accept any others.

        Raises: ValueError; see `stored_spaces.conform`.
        """
        self.observation_space = stored_spaces.conform(
            self.observation_space, described["observations"], "observations"
        )
        self.action_space = stored_spaces.conform(
            self.action_space, described["actions"], "actions", has_default_bounds
        )
        self.distribution = spaces.distribution(self.action_space)

    def fixed_arrays(self) -> dict[str, Array]:
        """Return the PyTorch modules' buffers and frozen parameters, flat and by name."""
        return {name: array for fixed in self.fixed for name, array in fixed.read().items()}

    def take_fixed_arrays(self, arrays: dict[str, Array]) -> None:
        """Copy another agent's `fixed_arrays`, of the same names and sizes, into the modules."""
        for fixed in self.fixed:
            fixed.write(arrays)
        self._policy = BoundPolicy(self, self.flat)  # it computes with a copy of the module

    def act(self, observations: Any) -> Any:
        """Return the most likely action for one observation, or a batch of actions for a batch.

        Raises: UsageError for observations of another shape.
        """
        batched = spaces.is_batch(self.observation_space, observations)
        outputs = self._policy.outputs(spaces.rows(self.observation_space, observations))
        samples = self.distribution.sample(outputs, self._policy.log_std, noise=None)
        actions = self.distribution.actions(samples)
        return actions if batched else self.distribution.action(actions, 0)

    def inputs(self, rows: Array, parameters: dict[str, Array]) -> Array:
        """Return observations as network inputs, standardized by the statistics in `parameters`."""
        if "observations.mean" in parameters:
            rows = (rows - parameters["observations.mean"]) / parameters["observations.deviation"]
            rows = np.minimum(np.maximum(rows, -MAX_Z_SCORE, out=rows), MAX_Z_SCORE, out=rows)
        return rows.astype(np.float32, copy=False).reshape(len(rows), *self._input_shape)


class BoundPolicy:
    """An agent's policy on any buffer of the agent's layout, such as an old or perturbed copy."""

    def __init__(self, agent: Agent, flat: Array):
        self.flat = flat
        self.log_std = flat[agent.spans["log_std"]]
        self._agent = agent
        self._parameters = arena.views(flat, agent.layout)
        self._forward, _ = agent.networks["policy"].bind(flat[agent.spans["policy"]], None)

    def outputs(self, rows: Array) -> Array:
        """Return the network's outputs for rows of observations."""
        return self._forward(self._agent.inputs(rows, self._parameters))


def update_statistics(mean: Array, std: Array, count: int, rows: Array) -> None:
    """Merge rows into the mean and the standard deviation of `count` earlier rows, in place.

    A constant column keeps a small standard deviation.

    >>> mean, std = np.float32([1]), np.float32([1])  # of 0 and 2
    >>> update_statistics(mean, std, 2, np.float32([[6], [8]]))
    >>> float(mean[0]), round(float(std[0]) ** 2, 3)
    (4.0, 10.0)
    """
    columns = rows.T.astype(np.float64, order="C")
    weight = len(rows) / (count + len(rows))
    mean_difference = columns.mean(1) - mean
    old_variance = np.square(std, dtype=np.float64)
    variance = (1 - weight) * (old_variance + weight * mean_difference**2) + weight * columns.var(1)
    mean[...] = mean + weight * mean_difference
    min_std = np.maximum(1e-6 * np.abs(mean), 1e-20)
    std[...] = np.maximum(np.sqrt(variance), min_std)

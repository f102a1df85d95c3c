"""The agent: a policy, the statistics that standardize its observations, and the progress of its
training.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.core import arena
from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.nn.external import is_module
from hpcai.rl import spaces, stored_spaces
from hpcai.rl.fixed import FixedArrays
from hpcai.rl.networks import network

MAX_STANDARD = 10.0
"""Standardized observations are clipped to this many deviations."""


class Agent:
    """A policy that `ppo` or `evolution_strategies` has trained, the same on all ranks.

    No method communicates.

    steps: the environment steps so far, of all ranks. history: a record for each iteration.
    parameters: the arrays by name.
    """

    def __init__(
        self, observation_space: Any, action_space: Any, policy: Any, value: Any, seed: int
    ):
        """value: None for an agent without a value network, which does not standardize observations
        either.
        """
        self.observation_space = observation_space
        self.width = spaces.width(observation_space)
        self.action_space = action_space
        self.distribution = spaces.distribution(action_space)
        self._inputs = (
            observation_space.shape if isinstance(observation_space, spaces.Box) else ()
        ) or (self.width,)
        self.networks = {
            "policy": network("policy", policy, self._inputs, self.distribution.outputs, seed)
        }
        extras: dict[str, tuple[int, ...]] = {}
        if value is not None:
            self.networks["value"] = network("value", value, self._inputs, 1, seed ^ 1 << 63)
            extras = (
                {"log_std": (self.distribution.deviations,)} if self.distribution.deviations else {}
            )
            extras |= {"observations.mean": (self.width,), "observations.deviation": (self.width,)}
            extras |= {"returns.mean": (1,), "returns.deviation": (1,)}
        self.fixed = [
            FixedArrays(role, source)
            for role, source in (("policy", policy), ("value", value))
            if is_module(source)
        ]
        shapes = {
            f"{role}.{slot.name}": slot.shape
            for role, net in self.networks.items()
            for slot in net.layout.slots
        }
        self.layout = arena.layout(shapes | extras)
        self.flat = np.zeros(self.layout.size, np.float32)
        self.parameters = arena.views(self.flat, self.layout)
        self.spans = dict[str, slice]()
        start = 0
        for role, net in self.networks.items():
            self.spans[role], start = slice(start, start + net.layout.size), start + net.layout.size
            self.flat[self.spans[role]] = net.initial
        self.spans["log_std"] = slice(
            start, start + self.distribution.deviations * (value is not None)
        )
        self.trained_size = self.spans["log_std"].stop
        for name in ("observations.deviation", "returns.deviation") if extras else ():
            self.parameters[name][...] = 1
        self.steps = 0
        self.history = list[dict[str, Any]]()
        self._policy = BoundPolicy(self, self.flat)

    def __repr__(self) -> str:
        # without gaps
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
        self, described: dict[str, stored_spaces.Description], takes_bounds: bool = False
    ) -> None:
        """Observe and act as the agent of these spaces does.

        Raises: ValueError; see `stored_spaces.conformed`.
        """
        self.observation_space = stored_spaces.conformed(
            self.observation_space, described["observations"], "observations"
        )
        self.action_space = stored_spaces.conformed(
            self.action_space, described["actions"], "actions", takes_bounds
        )
        self.distribution = spaces.distribution(self.action_space)

    def fixed_arrays(self) -> dict[str, Array]:
        """Return the buffers and frozen parameters of the networks that are PyTorch modules, flat
        and by name.
        """
        return {name: array for of_module in self.fixed for name, array in of_module.read().items()}

    def take_fixed_arrays(self, arrays: dict[str, Array]) -> None:
        """Copy another agent's `fixed_arrays`, which have the same names and sizes, into the
        modules.
        """
        for of_module in self.fixed:
            of_module.write(arrays)
        self._policy = BoundPolicy(self, self.flat)  # it computes with a copy of the module

    def act(self, observations: Any) -> Any:
        """Return the most likely action for one observation, or a batch of actions for a batch.

        Raises: UsageError for observations of another shape.
        """
        batched = spaces.is_batch(self.observation_space, observations)
        outputs = self._policy.outputs(spaces.rows(self.observation_space, observations))
        actions = self.distribution.actions(
            self.distribution.sample(outputs, self._policy.log_std, None)
        )
        return actions if batched else self.distribution.action(actions, 0)

    def inputs(self, rows: Array, parameters: dict[str, Array]) -> Array:
        """Return rows of observations as the networks take them, standardized by the statistics in
        `parameters`.
        """
        if "observations.mean" in parameters:
            rows = (rows - parameters["observations.mean"]) / parameters["observations.deviation"]
            rows = np.minimum(np.maximum(rows, -MAX_STANDARD, out=rows), MAX_STANDARD, out=rows)
        return rows.astype(np.float32, copy=False).reshape(len(rows), *self._inputs)


class BoundPolicy:
    """An agent's policy on a flat buffer of the agent's layout, such as an older or a perturbed
    copy.
    """

    def __init__(self, agent: Agent, flat: Array):
        self.flat = flat
        self.log_std = flat[agent.spans["log_std"]]
        self._agent = agent
        self._parameters = arena.views(flat, agent.layout)
        self._forward = agent.networks["policy"].bind(flat[agent.spans["policy"]], None)[0]

    def outputs(self, rows: Array) -> Array:
        """Return the network's outputs for rows of observations."""
        return self._forward(self._agent.inputs(rows, self._parameters))


def update_statistics(mean: Array, deviation: Array, count: int, rows: Array) -> None:
    """Merge rows into the mean and the deviation of `count` earlier rows.

    A constant column keeps a small deviation.

    >>> mean, deviation = np.float32([1]), np.float32([1])  # of 0 and 2
    >>> update_statistics(mean, deviation, 2, np.float32([[6], [8]]))
    >>> float(mean[0]), round(float(deviation[0]) ** 2, 3)
    (4.0, 10.0)
    """
    columns = rows.T.astype(np.float64, order="C")
    share = len(rows) / (count + len(rows))
    shift = columns.mean(1) - mean
    variance = (1 - share) * (
        np.square(deviation, dtype=np.float64) + share * shift**2
    ) + share * columns.var(1)
    mean[...] = mean + share * shift
    deviation[...] = np.maximum(np.sqrt(variance), np.maximum(1e-6 * np.abs(mean), 1e-20))

"""One group of a coupled solver as a gymnasium environment."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.common.text import short_repr
from hpcai.coupling.channel import Channel
from hpcai.coupling.layout import SolverArray
from hpcai.errors import NonFiniteError, UsageError
from hpcai.tools.rl.library import gymnasium

Transition = tuple[Any, Any, bool, bool, dict[str, Any]]
"""The result of a step in gymnasium: observation, reward, terminated, truncated, info."""

MAX_RESETS = 10
"""A dropped reset is retried with another seed, up to this many attempts in all."""


class SolverEnv(gymnasium.Env):
    """A solver group as a gymnasium.Env.

    `Environments(channel)` makes one for each group, and steps them all at once.

    A single observation or action is an array; several are a dict by name. If the group fails or
    diverges, the step is truncated, its observation is zero, and `info["dropped"]` has the reason.

    Args:
        channel: the connection with the solver.
        group: one of this rank's groups; by default the first.
        action_space: a Box with the bounds of the solver's action, a Discrete for one integer, or a
            Dict of these by name. By default all actions lie between -1 and 1.
    Raises: UsageError if the space does not fit the solver's arrays.
    """

    def __init__(self, channel: Channel, group: int | None = None, action_space: Any = None):
        self.channel = channel
        self.group = channel.groups[0] if group is None else group
        if not channel.actions:
            raise UsageError(
                "expected a solver with an action, got one that declares only observations"
            )
        self.observation_space = _single_or_dict(
            {name: _observation_space(array) for name, array in channel.observations.items()}
        )
        self.has_default_bounds = action_space is None
        if action_space is None:
            action_space = _single_or_dict(
                {name: _default_action_space(array) for name, array in channel.actions.items()}
            )
        self.action_space = action_space
        self._has_named_actions = isinstance(action_space, gymnasium.spaces.Dict)
        if self._has_named_actions:
            parts = dict(action_space.items())
        else:
            parts = {next(iter(channel.actions)): action_space}
        same_names = parts.keys() == channel.actions.keys()
        if not same_names or not all(_fits(parts[name], channel.actions[name]) for name in parts):
            expected = ", ".join(map(str, channel.actions.values()))
            raise UsageError(
                f"action_space: expected a space for the {expected}, got {short_repr(action_space)}"
            )
        self._resets = 0  # attempts of the reset under way
        self._drops = 0  # dropped steps in a row

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[Any, dict[str, Any]]:
        """Begin an episode, and return its first observation and an info.

        The solver gets a seed drawn from `np_random`.
        """
        self.start_reset(seed, options)
        observation, *_, info = self._wait()
        return observation, info

    def step(self, action: Any) -> Transition:
        """Make a step, and return observation, reward, terminated, truncated and info."""
        self.start_step(action)
        return self._wait()

    def start_reset(self, seed: int | None = None, options: dict[str, Any] | None = None) -> None:
        """Start a reset, and return at once."""
        if options:
            raise UsageError(
                f"expected no options for the reset of a solver, got {short_repr(options)}"
            )
        super().reset(seed=seed)  # seeds `np_random`
        self.channel.reset(self.group, int(self.np_random.integers(2**31)))
        self._resets += 1

    def start_step(self, action: Any) -> None:
        """Start a step, and return at once."""
        arrays = self.channel.actions
        actions = dict(action) if self._has_named_actions else {next(iter(arrays)): action}
        for name in actions.keys() & arrays.keys():
            if np.ndim(actions[name]) == 0:  # from a Discrete space
                actions[name] = np.reshape(actions[name], (1,) * len(arrays[name].shape))
        self.channel.send(self.group, actions)

    def finish(self) -> Transition | None:
        """Wait for the result of the last start; None if a reset was dropped and has started again.

        The observation is valid until the next start.
        Raises: NonFiniteError if too many resets or first steps in a row fail.
        """
        report = self.channel.receive(self.group)
        if report.dropped and self._resets:
            if self._resets >= MAX_RESETS:
                raise NonFiniteError(f"{MAX_RESETS} resets in a row have failed; {report.dropped}")
            self.start_reset()
            return None
        was_reset = self._resets > 0
        self._resets = 0
        if not was_reset:
            self._drops = self._drops + 1 if report.dropped else 0
        if self._drops > MAX_RESETS:
            raise NonFiniteError(
                f"{MAX_RESETS} episodes in a row have failed in their first step; {report.dropped}"
            )
        if was_reset and (report.terminated or report.truncated):
            raise UsageError(
                f"expected the status RUNNING from solver group {self.group} after a reset, got "
                "an episode's end"
            )
        arrays = report.observations
        if not arrays:  # the step was dropped
            declared = self.channel.observations
            arrays = {name: np.zeros(array.shape, array.dtype) for name, array in declared.items()}
        observation = arrays if len(arrays) > 1 else next(iter(arrays.values()))
        reward = 0.0 if was_reset else report.reward
        info = {"dropped": report.dropped} if report.dropped else {}
        return observation, reward, report.terminated, report.truncated, info

    def _wait(self) -> Transition:
        """Return the result of the last start, with an observation that stays valid."""
        transition = None
        while transition is None:
            transition = self.finish()
        observation, reward, terminated, truncated, info = transition
        if isinstance(observation, dict):
            observation = {name: array.copy() for name, array in observation.items()}
        else:
            observation = observation.copy()
        return observation, reward, terminated, truncated, info


def _single_or_dict(spaces: dict[str, Any]) -> Any:
    return gymnasium.spaces.Dict(spaces) if len(spaces) > 1 else next(iter(spaces.values()))


def _observation_space(array: SolverArray) -> Any:
    limits: Any = np.finfo(array.dtype) if array.dtype.kind == "f" else np.iinfo(array.dtype)
    return gymnasium.spaces.Box(limits.min, limits.max, array.shape, array.dtype.type)


def _default_action_space(array: SolverArray) -> Any:
    if array.dtype.kind != "f":
        raise UsageError(
            f"expected an action_space for the {array}, such as gymnasium.spaces.Discrete(3), got "
            "none"
        )
    return gymnasium.spaces.Box(-1, 1, array.shape, array.dtype.type)


def _fits(space: Any, array: SolverArray) -> bool:
    """Return whether a space's shape and dtype suit a solver's action array."""
    if not isinstance(space, gymnasium.Space) or space.shape is None or space.dtype is None:
        return False
    same_shape = space.shape == array.shape or (space.shape == () and set(array.shape) == {1})
    return same_shape and np.can_cast(space.dtype, array.dtype, "same_kind")

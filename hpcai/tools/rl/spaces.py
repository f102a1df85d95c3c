"""gymnasium's spaces: observations as a network's input rows, and its outputs as actions."""

from __future__ import annotations

from math import prod
from typing import Any

import numpy as np

from hpcai.common.text import short_repr
from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.tools.rl.library import gymnasium

Box = gymnasium.spaces.Box
Dict = gymnasium.spaces.Dict
Discrete = gymnasium.spaces.Discrete
Tuple = gymnasium.spaces.Tuple


def width(space: Any) -> int:
    """Return the length of an observation's row. Raises: UsageError for a space that has no row."""
    if isinstance(space, Box):
        return prod(space.shape)
    if isinstance(space, Discrete):
        return int(space.n)
    if isinstance(space, (Dict, Tuple)):
        return sum(width(space[key]) for key in _keys(space))
    raise UsageError(
        "expected observations of Box, Discrete, or a Dict or Tuple of these, got "
        f"{short_repr(space)}; wrap the environment in gymnasium.wrappers.FlattenObservation"
    )


def rows(space: Any, observations: Any) -> Array:
    """Return one observation or a batch as (n, width); a Discrete observation is one-hot."""
    if isinstance(space, Box):
        return np.asarray(observations).reshape(-1, prod(space.shape))
    if isinstance(space, Discrete):
        return np.reshape(observations, (-1, 1)) - space.start == np.arange(space.n)
    return np.concatenate([rows(space[key], observations[key]) for key in _keys(space)], axis=1)


def is_batch(space: Any, observations: Any) -> bool:
    """Return whether these are several observations along a first dim.

    Raises: UsageError for another shape.
    """
    if isinstance(space, (Dict, Tuple)):
        try:
            # A list, so that the shape of every part is checked.
            batched = [is_batch(space[key], observations[key]) for key in _keys(space)]
        except (KeyError, IndexError, TypeError):
            raise UsageError(
                f"expected an observation with the parts {_keys(space)}, got "
                f"{short_repr(observations)}"
            ) from None
        return all(batched)
    shape = np.shape(observations)
    if space.shape not in (shape, shape[1:]):
        raise UsageError(
            f"expected an observation of shape {space.shape} or a batch of them, got shape {shape}"
        )
    return bool(shape != space.shape)


def _keys(space: Any) -> list[Any]:
    return list(space.keys() if isinstance(space, Dict) else range(len(space)))


class Categorical:
    """The action distribution of a Discrete space.

    The network's outputs are logits, and a sample is a row with the action's index. Sampling uses
    the Gumbel-max trick.
    """

    def __init__(self, space: Any):
        self.outputs = int(space.n)
        self.columns = 1
        self.num_stds = 0
        self._start = int(space.start)

    def noise(self, rng: np.random.Generator, shape: tuple[int, ...]) -> Array:
        """Return the random numbers of `shape` samples."""
        return rng.gumbel(size=(*shape, self.outputs)).astype(np.float32)

    def sample(self, outputs: Array, log_std: Array, noise: Array | None) -> Array:
        """Return a sample for each row; without noise, the most likely one."""
        return (outputs if noise is None else outputs + noise).argmax(1)[:, None]

    def actions(self, samples: Array) -> Any:
        """Return samples as a batch of the environment's actions."""
        return samples[:, 0] + self._start

    def action(self, actions: Any, row: int) -> Any:
        """Return one action of a batch."""
        return actions[row]

    def log_probability(self, outputs: Array, log_std: Array, samples: Array) -> tuple[Array, Any]:
        """Return the log-probability of each sample, and the arrays that `gradient` needs."""
        shifted = np.ascontiguousarray(outputs.T)  # numpy reduces along a short last dim slowly
        shifted = shifted - shifted.max(0)
        logprobs = shifted - np.log(np.exp(shifted).sum(0))
        chosen = samples[:, 0].astype(np.intp), np.arange(len(samples))
        return logprobs[chosen], (logprobs, chosen)

    def gradient(
        self, saved: Any, weights: Array, entropy_weight: float, d_log_std: Array
    ) -> Array:
        """Return the gradient of sum(weights * logprobs + entropy_weight * entropy) for outputs.

        saved: the second result of `log_probability`.
        d_log_std: unused, since this distribution has no standard deviations.
        """
        logprobs, chosen = saved
        probabilities = np.exp(logprobs)
        gradient = probabilities * -weights
        gradient[chosen] += weights
        if entropy_weight:
            negative_entropy = (probabilities * logprobs).sum(0)
            gradient -= entropy_weight * probabilities * (logprobs - negative_entropy)
        return np.ascontiguousarray(gradient.T)


class Gaussian:
    """The action distribution of a Box or a Dict of Boxes.

    The network's outputs are means; the logarithms of the standard deviations are parameters.

    Samples from -1 to 1 span the bounds of an action, if both are finite. Actions are clipped to
    their bounds.
    """

    def __init__(self, space: Any):
        self._boxes: dict[Any, Any] = (
            dict(space.items()) if isinstance(space, Dict) else {None: space}
        )
        boxes = self._boxes.values()
        self._low = np.concatenate([box.low.ravel() for box in boxes]).astype(np.float64)
        self._high = np.concatenate([box.high.ravel() for box in boxes]).astype(np.float64)
        bounded = np.isfinite(self._low) & np.isfinite(self._high)
        low = np.where(bounded, self._low, -1)
        high = np.where(bounded, self._high, 1)
        self._center = high / 2 + low / 2
        self._radius = high / 2 - low / 2
        self.outputs = self._low.size
        self.columns = self._low.size
        self.num_stds = self._low.size

    def noise(self, rng: np.random.Generator, shape: tuple[int, ...]) -> Array:
        """Return the random numbers of `shape` samples."""
        return rng.standard_normal((*shape, self.outputs), np.float32)

    def sample(self, outputs: Array, log_std: Array, noise: Array | None) -> Array:
        """Return a sample for each row; without noise, the most likely one."""
        return outputs if noise is None else outputs + np.exp(log_std) * noise

    def actions(self, samples: Array) -> Any:
        """Return samples as a batch of the environment's actions."""
        scaled = samples * self._radius + self._center
        values = np.minimum(np.maximum(scaled, self._low), self._high)
        actions = {}
        start = 0
        for name, box in self._boxes.items():
            columns = values[:, start : start + box.low.size]
            actions[name] = columns.reshape(len(values), *box.shape).astype(box.dtype)
            start += box.low.size
        return actions.get(None, actions)  # a plain Box has the name None

    def action(self, actions: Any, row: int) -> Any:
        """Return one action of a batch."""
        if isinstance(actions, dict):
            return {name: batch[row] for name, batch in actions.items()}
        return actions[row]

    def log_probability(self, outputs: Array, log_std: Array, samples: Array) -> tuple[Array, Any]:
        """Return each sample's log-probability up to a constant, and what `gradient` needs."""
        inverse_std = np.exp(-log_std)
        z = (samples - outputs) * inverse_std
        logprobs = -0.5 * np.square(z).sum(1) - log_std.sum()
        return logprobs, (z, inverse_std)

    def gradient(
        self, saved: Any, weights: Array, entropy_weight: float, d_log_std: Array
    ) -> Array:
        """Return the gradient as `Categorical.gradient` does, and write that for log_std."""
        z, inverse_std = saved
        weighted = z * weights[:, None]
        d_log_std[...] = (weighted * z).sum(0) - weights.sum() + entropy_weight * len(weights)
        return weighted * inverse_std


def distribution(space: Any) -> Categorical | Gaussian:
    """Return the distribution of actions over a space.

    Raises: UsageError for a space that has none.
    """
    if isinstance(space, Discrete):
        return Categorical(space)
    boxes = list(space.values()) if isinstance(space, Dict) else [space]
    is_float = [isinstance(box, Box) and np.issubdtype(box.low.dtype, np.floating) for box in boxes]
    if boxes and all(is_float):
        return Gaussian(space)
    raise UsageError(
        "expected actions of Discrete, a Box of floats, or a Dict of such Boxes, got "
        f"{short_repr(space)}; convert them with gymnasium.wrappers.TransformAction"
    )

"""Proximal policy optimization (PPO).

Ranks step their own environments and gather the rollout. Each minibatch is cut into grains; the
gradient of one network on one grain is computed in one piece, on one rank. The pieces are summed as
integers, so no bit depends on the number of ranks.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import log
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.arguments import integer, number, one_of
from hpcai.core.xp import Array
from hpcai.errors import NonFiniteError
from hpcai.ops import integers, random
from hpcai.optim import clip as clipping
from hpcai.optim.optimizers import adam
from hpcai.reduce.reproducible import largest_magnitude
from hpcai.rl import loop, rollout
from hpcai.rl.agent import Agent, update_statistics
from hpcai.rl.checkpoints import LearnerState
from hpcai.rl.environments import Environments
from hpcai.rl.settings import RATE, Rate, rate_at, require_memory

UNIT, MAX_GRADIENT, MAX_GRAINS = -32, 2.0**20, 1024
"""Gradients are summed in units of 2**UNIT, far below Adam's epsilon; MAX_GRAINS pieces below
MAX_GRADIENT fit into i64.
"""

RESETS, NOISE, ORDER = range(3)
"""The streams of random numbers of an iteration."""


class PpoSettings(NamedTuple):
    """The settings of `ppo` that decide its result."""

    rollout: int
    batch: int
    epochs: int
    lr: Rate
    gamma: float
    gae_lambda: float
    clip: float
    entropy: float
    max_grad_norm: float
    action_std: float
    grains: int
    overlap: bool


def ppo(
    envs: Environments,
    steps: int,
    policy: Any = (64, 64),
    value: Any = (64, 64),
    *,
    rollout: int = 64,
    batch: int = 128,
    epochs: int = 10,
    lr: Rate = 3e-4,
    gamma: float = 0.99,
    gae_lambda: float = 0.95,
    clip: float = 0.2,
    entropy: float = 0.0,
    max_grad_norm: float = 0.5,
    action_std: float = 0.6,
    grains: int = 2,
    overlap: bool = False,
    **options: Any,
) -> Agent:
    """Train a policy by PPO on the ranks of `envs`.

    Collective. The result has the same bits on any number of ranks.

    Args:
        envs: the environments; their actions are Discrete, a Box, or a Dict of Boxes.
        steps: train until all environments together have made this many steps, in whole rollouts.
        policy, value: the networks: hidden widths of an MLP, a list of layers, an nn.Model or a
            torch.nn.Module. They take standardized observations. The policy returns a logit for
            each discrete action, or a mean for each continuous one; the value network returns one
            number. A module gets the trained parameters at the end.
        rollout: the steps of each environment in an iteration.
        batch, epochs: the samples of a minibatch, at most, and the passes over each rollout.
        lr: Adam's learning rate, or a function of the iteration.
        gamma, gae_lambda: the discount, and the decay of advantage estimates.
        clip, entropy, max_grad_norm: the clip range of the probability ratio, the weight of the
            entropy bonus, and the limit of the gradient's norm (0: none).
        action_std: the initial deviation of continuous actions, in units of half their range.
        grains: the pieces of a minibatch. At most 2 * grains ranks compute gradients; all ranks
            step environments.
        overlap: collect the next rollout during the update, with the policy from before the update.
            For solvers.
        options: seed, run_dir, resume, checkpoint_every, elastic, after_iteration and quiet; see
            the options of a run.
    Returns: the Agent, on all ranks.
    Raises: UsageError, NonFiniteError, CheckpointError, FolderTaken, Preempted, on all ranks alike.
    Cost: each rank holds the whole rollout; one all-reduce of 8 bytes a parameter for each
        minibatch.
    Source: Schulman et al., arXiv:1707.06347.
    """
    settings = PpoSettings(
        rollout,
        batch,
        epochs,
        lr,
        gamma,
        gae_lambda,
        clip,
        entropy,
        max_grad_norm,
        action_std,
        grains,
        overlap,
    )
    readers = [
        integer(min=1),
        integer(min=2),
        integer(min=1),
        RATE,
        number(0, 1),
        number(0, 1),
        number(above=0),
        number(0),
        number(0),
    ]
    readers += [number(above=0), integer(1, MAX_GRAINS), one_of(False, True)]
    checks = dict(zip(settings._fields, zip(settings, readers, strict=True), strict=True))

    def new_agent(seed: int) -> Agent:
        agent = Agent(
            envs.single_observation_space,
            envs.single_action_space,
            policy,
            () if value is None else value,
            seed,
        )
        agent.flat[agent.spans["log_std"]] = log(action_std)
        numbers = envs.num_envs * (rollout + 1) * (agent.width + 3 * agent.distribution.outputs + 8)
        require_memory(
            32 * numbers,
            "a rollout",
            "take a shorter rollout, fewer environments or fewer observed numbers",
        )
        return agent

    return loop.train(
        "ppo",
        envs,
        steps,
        checks,
        new_agent,
        lambda state: _iterations(state, envs, settings),
        options,
    )


def _iterations(
    state: LearnerState, envs: Environments, settings: PpoSettings
) -> Iterator[loop.IterationReport]:
    """Begin new episodes, and yield after each rollout and its update."""
    agent = state.agent

    def stream(kind: int, ahead: int = 0) -> np.random.Generator:
        return np.random.default_rng(random.sequence(state.seed, agent.iterations + ahead, kind))

    collector = rollout.Collector(
        agent, envs, settings.rollout, stream(RESETS).integers(2**31, size=envs.num_envs).tolist()
    )
    gradients = _Gradients(agent, envs, settings)
    optimizer = adam(eps=1e-5)
    trained = slice(0, agent.trained_size)
    moments = {name: array[trained] for name, array in state.moments.items()}
    collector.begin(stream(NOISE))
    while True:
        collected = collector.finish()
        if settings.overlap:
            collector.begin(stream(NOISE, 1))
        samples = _samples(state, envs, collected, settings)
        order = stream(ORDER)
        lr = rate_at(settings.lr, agent.iterations)
        count = int(collected.valid.sum())
        for _ in range(settings.epochs if samples else 0):
            shuffled = order.permutation(count)
            minibatches = -(-count // settings.batch)
            for i in range(minibatches):
                grads = gradients.compute(
                    samples, shuffled[count * i // minibatches : count * (i + 1) // minibatches]
                )
                scale = clipping.factor(clipping.norm(grads), settings.max_grad_norm)
                optimizer.update(agent.flat[trained], grads, moments, state.updates, lr, scale)
                state.updates += 1
                if settings.overlap:
                    collector.advance(wait=False)
        dropped = int((collected.ends == rollout.DROPPED).sum())
        yield loop.IterationReport(
            collected.rewards.size,
            collected.returns,
            dropped,
            gradients.metrics(count * settings.epochs),
        )
        if not settings.overlap:
            collector.begin(stream(NOISE))


def _samples(
    state: LearnerState, envs: Environments, collected: rollout.Rollout, settings: PpoSettings
) -> tuple[Array, ...]:
    """Update the agent's statistics.

    Return the valid steps: inputs, samples, log-probabilities, standardized advantages and
    standardized returns; nothing if no step is valid. Collective.
    """
    agent = state.agent
    valid = collected.valid
    parameters = state.agent.parameters
    if not valid.any():
        return ()
    forward = agent.networks["value"].bind(agent.flat[agent.spans["value"]], None)[0]
    own = np.stack(
        [forward(agent.inputs(collected.observations[i], parameters))[:, 0] for i in envs.local]
    )
    mean = parameters["returns.mean"]
    deviation = parameters["returns.deviation"]
    values = (
        envs.gather(own).astype(np.float64) * deviation + mean
        if state.samples
        else np.zeros((envs.num_envs, own.shape[1]))
    )
    estimates = rollout.advantages(
        collected.rewards, values, collected.ends, settings.gamma, settings.gae_lambda
    )[valid]
    returns = estimates + values[:, :-1][valid]
    rows = collected.observations[:, :-1][valid]
    update_statistics(mean, deviation, state.samples, returns[:, None])
    update_statistics(
        parameters["observations.mean"], parameters["observations.deviation"], state.samples, rows
    )
    state.samples += len(rows)
    return (
        agent.inputs(rows, parameters),
        collected.samples[valid],
        collected.log_probabilities[valid],
        ((estimates - estimates.mean()) / (estimates.std() or 1)).astype(np.float32),
        ((returns - mean) / deviation).astype(np.float32),
    )


class _Gradients:
    """The gradient of PPO's loss over a minibatch: this rank's pieces, and their sum over all
    ranks.
    """

    def __init__(self, agent: Agent, envs: Environments, settings: PpoSettings):
        self._agent = agent
        self._comm = envs.comm
        self._settings = settings
        pieces = [(grain, role) for grain in range(settings.grains) for role in ("policy", "value")]
        pieces = pieces[envs.comm.chunk(len(pieces))]
        self._grads = {grain: np.zeros(agent.trained_size, np.float32) for grain, _ in pieces}
        self._passes = {
            (grain, role): agent.networks[role].bind(
                agent.flat[agent.spans[role]], self._grads[grain][agent.spans[role]]
            )
            for grain, role in pieces
        }
        # the last element counts overflows
        self._sums = envs.comm.symmetric_empty(agent.trained_size + 1, np.int64)
        self._total = np.zeros(agent.trained_size, np.float32)
        self._metrics = np.zeros((2, settings.grains))

    def compute(self, samples: tuple[Array, ...], minibatch: Array) -> Array:
        """Return the mean gradient over these samples. Collective.

        Raises: NonFiniteError, on all ranks.
        """
        count = len(minibatch)
        grains = self._settings.grains
        sums = self._sums
        sums[...] = 0
        for grain, grads in self._grads.items():
            indices = minibatch[count * grain // grains : count * (grain + 1) // grains]
            if not len(indices):
                continue
            x = samples[0].take(indices, 0)
            with np.errstate(all="ignore"):
                if (grain, "policy") in self._passes:
                    actions, old_logs, advantages = (
                        array.take(indices, 0) for array in samples[1:4]
                    )
                    self._policy_piece(grain, x, actions, old_logs, advantages, 1 / count)
                if (grain, "value") in self._passes:
                    self._value_piece(grain, x, samples[4].take(indices), 1 / count)
            if largest_magnitude(grads) < MAX_GRADIENT:
                integers.add_fixed_into(sums[:-1], grads, UNIT)
            else:
                sums[-1] = 1
        if self._comm.allreduce(sums)[-1]:
            iteration = self._agent.iterations + 1
            raise NonFiniteError(
                f"the gradient became NaN or larger than {MAX_GRADIENT:g} in iteration "
                f"{iteration}; lower lr"
            )
        return integers.from_fixed_into(self._total, sums[:-1], UNIT)

    def _policy_piece(
        self, grain: int, x: Array, actions: Array, old_logs: Array, advantages: Array, scale: float
    ) -> None:
        """Write the gradient of -scale * sum(min(ratio * advantage, clipped ratio * advantage) +
        entropy bonus).
        """
        (forward, backward), span = self._passes[grain, "policy"], self._agent.spans["log_std"]
        distribution = self._agent.distribution
        clip = self._settings.clip
        logs, saved = distribution.log_probability(forward(x), self._agent.flat[span], actions)
        change = logs - old_logs
        ratio = np.exp(change)
        unclipped = np.where(advantages > 0, ratio <= 1 + clip, ratio >= 1 - clip)
        weights = np.where(unclipped, ratio * advantages, 0) * -scale
        backward(
            distribution.gradient(
                saved, weights, -scale * self._settings.entropy, self._grads[grain][span]
            )
        )
        self._metrics[0, grain] += float(change @ change) / 2

    def _value_piece(self, grain: int, x: Array, returns: Array, scale: float) -> None:
        """Write the gradient of scale * sum((value - return)**2) / 2."""
        forward, backward = self._passes[grain, "value"]
        errors = forward(x)[:, 0] - returns
        backward((errors * scale)[:, None])
        self._metrics[1, grain] += float(errors @ errors)

    def metrics(self, samples: int) -> dict[str, float]:
        """Return the means since the last call, over so many samples. Collective."""
        kl, value_loss = self._comm.allreduce(self._metrics).sum(1) / max(1, samples)
        self._metrics[...] = 0
        return {"kl": float(kl), "value_loss": float(value_loss)}

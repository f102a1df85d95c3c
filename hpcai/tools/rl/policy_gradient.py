"""Proximal policy optimization (PPO).

Ranks step their own environments and gather the rollout. Each minibatch is split into a fixed
number of micro-batches, and one rank computes the gradient of one network on one micro-batch. These
gradients are summed as integers, so no bit depends on the number of ranks.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from math import log
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.arguments import integer, number, one_of
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array
from hpcai.errors import NonFiniteError
from hpcai.ops import integers, random
from hpcai.optim import clip as clipping
from hpcai.optim.optimizers import adam
from hpcai.reduce import largest_magnitude
from hpcai.tools.rl import loop, rollout
from hpcai.tools.rl.agent import Agent, update_statistics
from hpcai.tools.rl.checkpoints import LearnerState
from hpcai.tools.rl.environments import Environments
from hpcai.tools.rl.settings import RATE, Rate, rate_at, require_memory

UNIT_EXPONENT = -32
"""Gradients are summed in fixed point, in units of 2**UNIT_EXPONENT: far below Adam's epsilon."""

MAX_GRADIENT = 2.0**20
"""A larger element in a micro-batch's gradient counts as divergence."""

MAX_MICRO_BATCHES = 1024
"""The sum of this many gradients below MAX_GRADIENT fits into i64."""

RESETS, NOISE, ORDER = range(3)
"""The random streams of an iteration."""

KL, VALUE_ERROR = range(2)
"""The rows of `_Gradients`' metrics."""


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
    micro_batches: int
    overlap: bool


class PpoSamples(NamedTuple):
    """The valid steps of a rollout, one a row. Inputs, advantages and returns are standardized."""

    inputs: Array
    actions: Array
    old_logprobs: Array
    advantages: Array
    returns: Array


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
    micro_batches: int = 2,
    overlap: bool = False,
    **options: Any,
) -> Agent:
    """Train a policy by PPO on the ranks of `envs`.

    Collective. The result has the same bits on any number of ranks.

    Args:
        envs: the environments; their actions are Discrete, a Box, or a Dict of Boxes.
        steps: train until all environments together have made this many steps, in full rollouts.
        policy: hidden widths of an MLP, a list of layers, an nn.Model or a torch.nn.Module. It
            takes standardized observations, and returns a logit for each discrete action or a mean
            for each continuous one. A module gets the trained parameters at the end.
        value: the value network, in the same forms. It returns one number.
        rollout: the steps of each environment in an iteration.
        batch: the maximum number of samples in a minibatch.
        epochs: the passes over each rollout.
        lr: Adam's learning rate, or a function of the iteration.
        gamma: the discount factor.
        gae_lambda: the decay of generalized advantage estimation.
        clip: the clip range of the probability ratio.
        entropy: the weight of the entropy bonus.
        max_grad_norm: the gradient is clipped to this norm; 0 turns clipping off.
        action_std: the initial standard deviation of continuous actions, in units of half their
            range.
        micro_batches: the parts of a minibatch. At most 2 * micro_batches ranks compute gradients;
            all ranks step environments.
        overlap: collect the next rollout during the update, with the policy from before the update.
            For solvers.
        options: seed, run_dir, resume, checkpoint_every, elastic, after_iteration and quiet; see
            the options of a run.
    Returns: the Agent, on all ranks.
    Raises: UsageError, NonFiniteError, CheckpointError, FolderTaken, Preempted, on all ranks alike.
    Cost: each rank holds the full rollout; one all-reduce of 8 bytes a parameter for each
        minibatch.
    Source: Schulman et al., arXiv:1707.06347.
    """
    checks = {
        "rollout": (rollout, integer(min=1)),
        "batch": (batch, integer(min=2)),
        "epochs": (epochs, integer(min=1)),
        "lr": (lr, RATE),
        "gamma": (gamma, number(0, 1)),
        "gae_lambda": (gae_lambda, number(0, 1)),
        "clip": (clip, number(above=0)),
        "entropy": (entropy, number(0)),
        "max_grad_norm": (max_grad_norm, number(0)),
        "action_std": (action_std, number(above=0)),
        "micro_batches": (micro_batches, integer(1, MAX_MICRO_BATCHES)),
        "overlap": (overlap, one_of(False, True)),
    }
    arguments: dict[str, Any] = {name: argument for name, (argument, _) in checks.items()}
    settings = PpoSettings(**arguments)

    # The loop validates, resumes and writes checkpoints. The algorithm is in `_iterations`.
    return loop.train(
        "ppo",
        envs,
        steps,
        checks,
        new_agent=lambda seed: _new_agent(envs, policy, value, settings, seed),
        iterations=lambda state: _iterations(state, envs, settings),
        keywords=options,
    )


def _new_agent(
    envs: Environments, policy: Any, value: Any, settings: PpoSettings, seed: int
) -> Agent:
    """Return an untrained agent. Raises: UsageError, also if a rollout would not fit in memory."""
    if value is None:
        value = ()  # PPO needs a value network; this one is linear
    agent = Agent(envs.single_observation_space, envs.single_action_space, policy, value, seed)
    agent.flat[agent.spans["log_std"]] = log(settings.action_std)

    # A rough estimate of the memory: the numbers that a step stores, counted at 32 bytes each.
    elements_per_step = agent.width + 3 * agent.distribution.outputs + 8
    elements = envs.num_envs * (settings.rollout + 1) * elements_per_step
    require_memory(
        32 * elements,
        "a rollout",
        "take a shorter rollout, fewer environments or fewer observed numbers",
    )
    return agent


def _iterations(
    state: LearnerState, envs: Environments, settings: PpoSettings
) -> Iterator[loop.IterationReport]:
    """Run PPO from new episodes, and yield a report after each rollout and its update."""
    agent = state.agent
    env_seeds = _rng(state, RESETS).integers(2**31, size=envs.num_envs).tolist()
    collector = rollout.Collector(agent, envs, settings.rollout, env_seeds)
    gradients = _Gradients(agent, envs, settings)
    optimizer = adam(eps=1e-5)
    # The statistics at the end of the flat buffer are not trained.
    params = agent.flat[: agent.trained_size]
    moments = {name: array[: agent.trained_size] for name, array in state.moments.items()}

    collector.begin(_rng(state, NOISE))
    while True:
        # Collect a rollout. With overlap, the next one runs during the update.
        trajectories = collector.finish()
        if settings.overlap:
            collector.begin(_rng(state, NOISE, ahead=1))

        # Estimate advantages and returns.
        samples = _prepare_samples(state, envs, trajectories, settings)
        num_samples = int(trajectories.valid.sum())

        # Optimize the policy and the value network.
        shuffle_rng = _rng(state, ORDER)
        lr = rate_at(settings.lr, agent.iterations)
        if samples is not None:
            for minibatch in _minibatches(num_samples, settings, shuffle_rng):
                grads = gradients.compute(samples, minibatch)
                clip_scale = clipping.factor(clipping.norm(grads), settings.max_grad_norm)
                optimizer.update(params, grads, moments, state.updates, lr, clip_scale)
                state.updates += 1
                if settings.overlap:
                    collector.advance(wait=False)

        yield loop.IterationReport(
            steps=trajectories.rewards.size,
            returns=trajectories.returns,
            dropped=int((trajectories.ends == rollout.DROPPED).sum()),
            metrics=gradients.metrics(num_samples * settings.epochs),
        )
        if not settings.overlap:
            collector.begin(_rng(state, NOISE))


def _rng(state: LearnerState, stream: int, ahead: int = 0) -> np.random.Generator:
    """Return a random stream of the current iteration, or of the one `ahead` iterations later."""
    iteration = state.agent.iterations + ahead
    return np.random.default_rng(random.sequence(state.seed, iteration, stream))


def _minibatches(
    num_samples: int, settings: PpoSettings, rng: np.random.Generator
) -> Iterator[Array]:
    """Yield the sample indices of each minibatch of each epoch. Sizes differ by at most 1."""
    num_minibatches = ceil_div(num_samples, settings.batch)
    for _ in range(settings.epochs):
        shuffled = rng.permutation(num_samples)
        for i in range(num_minibatches):
            start = num_samples * i // num_minibatches
            stop = num_samples * (i + 1) // num_minibatches
            yield shuffled[start:stop]


def _prepare_samples(
    state: LearnerState, envs: Environments, trajectories: rollout.Rollout, settings: PpoSettings
) -> PpoSamples | None:
    """Turn a rollout into training samples, and update the agent's statistics. Collective.

    Returns: None if no step is valid.
    """
    agent = state.agent
    valid = trajectories.valid
    parameters = agent.parameters
    if not valid.any():
        return None

    # The value network predicts standardized returns. Each rank runs it on its own environments.
    value_forward, _ = agent.networks["value"].bind(agent.flat[agent.spans["value"]], None)
    local_inputs = (agent.inputs(trajectories.observations[i], parameters) for i in envs.local)
    local_values = np.stack([value_forward(inputs)[:, 0] for inputs in local_inputs])
    return_mean = parameters["returns.mean"]
    return_std = parameters["returns.deviation"]
    if state.samples:
        values = envs.gather(local_values).astype(np.float64) * return_std + return_mean
    else:  # the scale of returns is not known yet
        values = np.zeros((envs.num_envs, local_values.shape[1]))

    advantages = rollout.advantages(
        trajectories.rewards, values, trajectories.ends, settings.gamma, settings.gae_lambda
    )[valid]
    returns = advantages + values[:, :-1][valid]
    observations = trajectories.observations[:, :-1][valid]

    # The statistics change in place, so the samples are standardized with the new ones.
    observation_mean = parameters["observations.mean"]
    observation_std = parameters["observations.deviation"]
    update_statistics(return_mean, return_std, state.samples, returns[:, None])
    update_statistics(observation_mean, observation_std, state.samples, observations)
    state.samples += len(observations)

    advantages = (advantages - advantages.mean()) / (advantages.std() or 1)
    returns = (returns - return_mean) / return_std
    return PpoSamples(
        inputs=agent.inputs(observations, parameters),
        actions=trajectories.samples[valid],
        old_logprobs=trajectories.logprobs[valid],
        advantages=advantages.astype(np.float32),
        returns=returns.astype(np.float32),
    )


class _Gradients:
    """Computes the gradient of PPO's loss over a minibatch, on all ranks together.

    A task is one network ("policy" or "value") on one micro-batch. The ranks divide the tasks.
    """

    def __init__(self, agent: Agent, envs: Environments, settings: PpoSettings):
        self._agent = agent
        self._comm = envs.comm
        self._settings = settings
        tasks = list(itertools.product(range(settings.micro_batches), ("policy", "value")))
        local_tasks = tasks[envs.comm.chunk(len(tasks))]
        self._grads = {
            micro_batch: np.zeros(agent.trained_size, np.float32) for micro_batch, _ in local_tasks
        }
        self._passes = {}
        for micro_batch, role in local_tasks:
            span = agent.spans[role]
            grads = self._grads[micro_batch][span]
            self._passes[micro_batch, role] = agent.networks[role].bind(agent.flat[span], grads)
        # The gradient in fixed point, and a last element that counts the ranks with an overflow.
        self._sums = envs.comm.symmetric_empty(agent.trained_size + 1, np.int64)
        self._total = np.zeros(agent.trained_size, np.float32)
        # For each micro-batch, the sums of its KL estimates and of its squared value errors.
        self._metrics = np.zeros((2, settings.micro_batches))

    def compute(self, samples: PpoSamples, minibatch: Array) -> Array:
        """Return the mean gradient over the samples with the indices `minibatch`. Collective.

        Raises: NonFiniteError, on all ranks.
        """
        size = len(minibatch)
        micro_batches = self._settings.micro_batches
        sums = self._sums
        sums[...] = 0
        for micro_batch, grads in self._grads.items():
            start = size * micro_batch // micro_batches
            stop = size * (micro_batch + 1) // micro_batches
            if start == stop:
                continue
            indices = minibatch[start:stop]
            inputs = samples.inputs.take(indices, 0)
            with np.errstate(all="ignore"):
                if (micro_batch, "policy") in self._passes:
                    self._policy_gradient(micro_batch, inputs, samples, indices, 1 / size)
                if (micro_batch, "value") in self._passes:
                    returns = samples.returns.take(indices)
                    self._value_gradient(micro_batch, inputs, returns, 1 / size)
            if largest_magnitude(grads) < MAX_GRADIENT:
                integers.add_fixed_into(sums[:-1], grads, UNIT_EXPONENT)
            else:
                sums[-1] = 1

        overflows = self._comm.allreduce(sums, out=sums)[-1]
        if overflows:
            iteration = self._agent.iterations + 1
            raise NonFiniteError(
                f"the gradient became NaN or larger than {MAX_GRADIENT:g} in iteration "
                f"{iteration}; lower lr"
            )
        return integers.from_fixed_into(self._total, sums[:-1], UNIT_EXPONENT)

    def _policy_gradient(
        self, micro_batch: int, inputs: Array, samples: PpoSamples, indices: Array, scale: float
    ) -> None:
        """Write the gradient of the clipped surrogate loss over the samples at `indices`.

        The loss is -scale * sum(min(ratio * advantage, clipped ratio * advantage) + entropy bonus).
        """
        actions = samples.actions.take(indices, 0)
        old_logprobs = samples.old_logprobs.take(indices, 0)
        advantages = samples.advantages.take(indices, 0)
        forward, backward = self._passes[micro_batch, "policy"]
        distribution = self._agent.distribution
        log_std_span = self._agent.spans["log_std"]
        log_std = self._agent.flat[log_std_span]

        logprobs, saved = distribution.log_probability(forward(inputs), log_std, actions)
        log_ratio = logprobs - old_logprobs
        ratio = np.exp(log_ratio)

        # A sample has no gradient where the minimum takes the clipped term.
        clip = self._settings.clip
        unclipped = np.where(advantages > 0, ratio <= 1 + clip, ratio >= 1 - clip)
        d_logprobs = np.where(unclipped, ratio * advantages, 0) * -scale
        d_entropy = -scale * self._settings.entropy
        d_log_std = self._grads[micro_batch][log_std_span]
        backward(distribution.gradient(saved, d_logprobs, d_entropy, d_log_std))
        self._metrics[KL, micro_batch] += float(log_ratio @ log_ratio) / 2

    def _value_gradient(
        self, micro_batch: int, inputs: Array, returns: Array, scale: float
    ) -> None:
        """Write the gradient of scale * sum((value - return)**2) / 2."""
        forward, backward = self._passes[micro_batch, "value"]
        errors = forward(inputs)[:, 0] - returns
        backward((errors * scale)[:, None])
        self._metrics[VALUE_ERROR, micro_batch] += float(errors @ errors)

    def metrics(self, num_samples: int) -> dict[str, float]:
        """Return the means over the `num_samples` samples since the last call. Collective."""
        kl, value_loss = self._comm.allreduce(self._metrics, out="new").sum(1) / max(1, num_samples)
        self._metrics[...] = 0
        return {"kl": float(kl), "value_loss": float(value_loss)}

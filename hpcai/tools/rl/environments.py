"""Environments that are spread over ranks, behind gymnasium's vector interface."""

from __future__ import annotations

import contextlib
import copy
import functools
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from hpcai.comm import Communicator, job, votes
from hpcai.common.arguments import integer, require
from hpcai.common.text import counted, one_line, short_repr
from hpcai.common.xp import Array
from hpcai.coupling.channel import Channel
from hpcai.errors import UsageError
from hpcai.tools.rl.library import gymnasium
from hpcai.tools.rl.solver_env import SolverEnv, Transition

MAX_COUNT = 1 << 16


class Environments(gymnasium.vector.VectorEnv):
    """A gymnasium vector environment that is spread over the ranks of a communicator.

    `reset` and `step` are collective: all ranks give the actions of all environments, and get all
    results. A rank may give None for the environments that are not in its `local`.
    Results equal those of gymnasium's SyncVectorEnv on any number of
    ranks. The step after an episode's end ignores its action and resets the environment. If a
    solver group fails, its episode is truncated, and `infos["dropped"]` has the reason.

    Args:
        source: the name of a registered environment, a function that returns a gymnasium.Env, or a
            coupling.Channel.
        count: the number of environments on all ranks together, at least one a rank. A channel has
            one for each group.
        comm: the ranks; by default `hpcai.init()`, or the ranks of the channel.
        options: arguments for gymnasium.make, for the function, or for `SolverEnv`.
    Raises: UsageError, on all ranks.

    >>> envs = Environments("CartPole-v1", 4)
    >>> envs.reset(seed=0)[0].shape
    (4, 4)
    """

    def __init__(
        self,
        source: Any,
        count: int | None = None,
        comm: Communicator | None = None,
        **options: Any,
    ):
        self.channel = source if isinstance(source, Channel) else None
        if self.channel is None:
            comm = job.default(comm)
        else:
            if count not in (None, self.channel.count) or comm not in (None, self.channel.comm):
                raise UsageError(
                    "a channel has its own number of groups and its own ranks; leave count and "
                    "comm out"
                )
            comm = self.channel.comm
            count = self.channel.count
        self.num_envs = count  # type: ignore[assignment]
        self._make = comm.on_all(lambda: _env_factory(source, self.num_envs, comm.size, options))
        self.envs: list[Any] = []
        self._reserved = False
        self.spread_over(comm)

        specs = [(self.num_envs, env.observation_space, env.action_space) for env in self.envs]
        reference = comm.broadcast_object(specs[0])
        local_mismatch = next((spec for spec in specs if spec != reference), None)
        mismatch = votes.first(comm, local_mismatch)
        if mismatch:
            raise UsageError(
                "expected the same count and spaces for all environments and ranks, got "
                f"{reference} and {mismatch}"
            )

        first_env = self.envs[0]
        batch_space = gymnasium.vector.utils.batch_space
        self.single_observation_space = first_env.observation_space
        self.single_action_space = first_env.action_space
        self.observation_space = batch_space(first_env.observation_space, self.num_envs)
        self.action_space = batch_space(first_env.action_space, self.num_envs)
        # So that `action_space.sample()` gives the same actions on all ranks.
        self.action_space = copy.deepcopy(comm.broadcast_object(self.action_space))
        self.metadata = {
            **first_env.metadata,
            "autoreset_mode": gymnasium.vector.AutoresetMode.NEXT_STEP,
        }
        self.render_mode = first_env.render_mode

    def spread_over(self, comm: Communicator) -> None:
        """Divide the environments among these ranks, and create this rank's anew. Collective."""
        self.comm = comm
        self.local = range(self.num_envs)[comm.chunk(self.num_envs)]
        for env in self.envs:
            env.close()
        self.envs = comm.on_all(lambda: [self._make(env_id) for env_id in self.local])
        self._ended = [False] * len(self.envs)
        self._finished = list[tuple[int, Transition]]()
        self._observations: list[Any] | None = None
        self._running = set[int]()

    # gymnasium's interface.

    def reset(
        self, *, seed: Any = None, options: dict[str, Any] | None = None
    ) -> tuple[Any, dict[str, Any]]:
        """Begin new episodes, and return all observations and infos. Collective.

        Args:
            seed: environment i gets seed + i; or a list with a seed for each environment.
            options: for each environment's reset; "reset_mask", an array of bool, chooses the
                environments.
        """
        self.require_free()
        seeds: list[Any]
        if seed is None:
            seeds = [None] * self.num_envs
        elif np.ndim(seed) == 0:
            seeds = [int(seed) + i for i in range(self.num_envs)]
        else:
            seeds = list(seed)
        mask = np.ones(self.num_envs, bool)
        if options is not None:
            options = dict(options)
            mask = np.asarray(options.pop("reset_mask", mask))
        problem = ""
        if len(seeds) != self.num_envs or mask.shape != (self.num_envs,):
            problem = (
                f"expected seeds and a reset_mask of length {self.num_envs}, got {len(seeds)} and "
                f"{mask.shape}"
            )
        elif self._observations is None and not mask.all():
            problem = "expected a reset of all environments before a reset with reset_mask"
        self._check_batch("reset_mask", mask, problem)
        self.drain()
        for index, env_id in enumerate(self.local):
            if mask[env_id]:
                self.start_reset(index, seeds[env_id], options)
        observations, *_, infos = self._gather_results()
        return observations, infos

    def step(self, actions: Any) -> tuple[Any, Array, Array, Array, dict[str, Any]]:
        """Step all environments. Collective.

        Returns: observations, rewards, terminations, truncations and infos.
        Raises: UsageError, on all ranks, if any gives another number of actions.
        """
        self.require_free()
        if self._observations is None:
            raise UsageError("expected a call of reset before step")
        try:
            env_actions = list(gymnasium.vector.utils.iterate(self.action_space, actions))
        except (TypeError, KeyError, IndexError):
            env_actions = []
        problem = ""
        if len(env_actions) != self.num_envs:
            problem = (
                f"expected a batch of {counted(self.num_envs, 'action')}, got {short_repr(actions)}"
            )
        self._check_batch("actions", env_actions, problem)
        for index, env_id in enumerate(self.local):
            self.start_step(index, env_actions[env_id])
        return self._gather_results()

    def render(self) -> tuple[Any, ...]:
        """Return the frames of all environments. Collective."""
        frames_by_rank = self.comm.allgather_object([env.render() for env in self.envs])
        return tuple(frame for frames in frames_by_rank for frame in frames)

    def close_extras(self, **options: Any) -> None:
        """Close this rank's environments, and the channel."""
        for env in self.envs:
            env.close()
        if self.channel is not None:
            self.channel.close()

    def _check_batch(self, name: str, batch: Any, problem: str) -> None:
        """Raise UsageError for any rank's problem, or if the batches differ. Collective.

        An environment takes its own rank's entry. A rank that gave another would get the results
        of an action that it has not chosen.
        """
        own = [] if problem else [_flatten(batch[env_id]) for env_id in self.local]
        taken = [entry for entries in self.comm.allgather_object(own) for entry in entries]
        if len(taken) == self.num_envs and not all(map(_agrees, batch, taken)):
            problem = (
                f"expected the same {name} on all ranks, got others on rank {self.comm.rank}; seed "
                f"all ranks alike, or pass envs.comm.broadcast_object({name})"
            )
        if first_problem := votes.first(self.comm, problem):
            raise UsageError(first_problem)

    def _gather_results(self) -> tuple[Any, Array, Array, Array, dict[str, Any]]:
        """Wait for this rank's steps, and return the results of all ranks, as `step` does."""
        local_results = [(self.local[index], transition) for index, transition in self.drain()]
        results = dict[int, Transition]()
        for rank_results in self.comm.allgather_object(local_results):
            results.update(rank_results)

        # An environment that a reset_mask leaves out keeps its last observation.
        self._observations = self._observations or [None] * self.num_envs
        rewards = np.zeros(self.num_envs)
        terminations = np.zeros(self.num_envs, bool)
        truncations = np.zeros(self.num_envs, bool)
        infos = dict[str, Any]()
        for env_id in sorted(results):
            observation, reward, terminated, truncated, info = results[env_id]
            self._observations[env_id] = observation
            rewards[env_id] = reward
            terminations[env_id] = terminated
            truncations[env_id] = truncated
            infos = self._add_info(infos, info, env_id)

        space = self.single_observation_space
        batch: Any = gymnasium.vector.utils.create_empty_array(space, self.num_envs)
        batch = gymnasium.vector.utils.concatenate(space, self._observations, batch)
        return batch, rewards, terminations, truncations, infos

    # This rank's environments, each at its own pace. An index counts from this rank's first
    # environment.

    @contextlib.contextmanager
    def reserved(self) -> Iterator[None]:
        """Reserve the environments for an algorithm, whose episodes `step` would disturb."""
        self._reserved = True
        self._observations = None
        try:
            yield
        finally:
            self._reserved = False

    def require_free(self) -> None:
        """Raise UsageError if the environments are closed or reserved."""
        if self.closed or self._reserved:
            status = "closed" if self.closed else "in training"
            raise UsageError(f"these environments are {status}; make other ones")

    def start_reset(
        self, index: int, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> None:
        """Start a new episode of one of this rank's environments."""
        if self.channel is not None:
            self.envs[index].start_reset(seed, options)
            self._running.add(index)
        else:
            observation, info = self.envs[index].reset(seed=seed, options=copy.copy(options))
            self._finished.append((index, (observation, 0.0, False, False, info)))

    def start_step(self, index: int, action: Any) -> None:
        """Start a step of one of this rank's environments, or a reset if its episode has ended."""
        if self._ended[index]:
            self.start_reset(index)
        elif self.channel is not None:
            self.envs[index].start_step(action)
            self._running.add(index)
        else:
            self._finished.append((index, self.envs[index].step(action)))

    def finished(self, wait: bool = True) -> list[tuple[int, Transition]]:
        """Return the index and the result of each step that has finished.

        With `wait`, block until there is one, if any step is under way. A solver's observation is
        valid until its environment starts again.
        """
        while self.channel is not None and self._running:
            for group in self.channel.ready(wait):
                index = group - self.local.start
                transition = self.envs[index].finish()
                if transition is not None:
                    self._running.remove(index)
                    self._finished.append((index, transition))
            if self._finished or not wait:
                break
        finished = self._finished
        self._finished = []
        for index, (_, _, terminated, truncated, _) in finished:
            self._ended[index] = terminated or truncated
        return finished

    def drain(self) -> list[tuple[int, Transition]]:
        """Wait for all steps under way on this rank; return their results as `finished` does."""
        results = []
        while finished := self.finished():
            results += finished
        return results

    def gather(self, local_rows: Array) -> Array:
        """All-gather an array that has a row for each of this rank's environments. Collective."""
        return self.comm.allgatherv(local_rows)


def _agrees(entry: Any, expected: list[Any]) -> bool:
    """Return whether an environment's entry is None, or has these scalars up to rounding."""
    values = _flatten(entry)
    if values == expected or all(value is None for value in values):
        return True
    is_real = any(isinstance(value, float) for value in values) and len(values) == len(expected)
    return is_real and np.allclose(values, expected, rtol=1e-4, atol=1e-5, equal_nan=True)


def _flatten(batch: Any) -> list[Any]:
    """Return the scalars in nested dicts, sequences and arrays."""
    if isinstance(batch, dict):
        batch = [*batch.values()]
    if isinstance(batch, (list, tuple)):
        return [value for part in batch for value in _flatten(part)]
    return batch.reshape(-1).tolist() if hasattr(batch, "reshape") else [batch]


def _env_factory(
    source: Any, count: Any, ranks: int, options: dict[str, Any]
) -> Callable[[int], Any]:
    """Return the function that makes an environment from its number. Raises: UsageError."""
    require(count=(count, integer(1, MAX_COUNT)))
    if count < ranks:
        raise UsageError(
            f"expected at least one environment for each of {counted(ranks, 'rank')}, got "
            f"count={count}"
        )
    if isinstance(source, Channel):
        return lambda group: SolverEnv(source, group, **options)
    if not isinstance(source, str) and not callable(source):
        raise UsageError(
            "expected an environment's name, a function that returns a new gymnasium.Env, or a "
            f"coupling.Channel, got {short_repr(source)}"
        )
    function = functools.partial(gymnasium.make, source) if isinstance(source, str) else source

    def make(env_id: int) -> Any:
        """Return a new environment, the same for any `env_id`. Raises: UsageError."""
        try:
            env = function(**options)
        except gymnasium.error.Error as error:
            raise UsageError(f"the environment cannot be made: {one_line(error)}") from None
        if not isinstance(env, gymnasium.Env):
            raise UsageError(
                "expected a function that returns a gymnasium.Env, got one that returns "
                f"{type(env).__name__}"
            )
        return env

    return make

"""What all learning algorithms share: their options, and a `Run` whose steps are iterations."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint.contents import Manifest
from hpcai.checkpoint.format import Checkpoint
from hpcai.comm import Communicator
from hpcai.comm import job as processes
from hpcai.common.arguments import Reader, integer, one_of, require
from hpcai.common.output import ignoring_write_errors
from hpcai.common.text import counted, did_you_mean, short_repr
from hpcai.errors import HpcaiError, Preempted, RankFailed, RanksLost, StallError, UsageError
from hpcai.ops import blas
from hpcai.run import exchange
from hpcai.run.job import Job
from hpcai.run.settings import RunSettings
from hpcai.run.sinks import Monitoring
from hpcai.run.state import Capture
from hpcai.run.steps import Steps
from hpcai.tools.rl import checkpoints, fixed
from hpcai.tools.rl.agent import Agent
from hpcai.tools.rl.checkpoints import LearnerState
from hpcai.tools.rl.environments import Environments

LAST_EPISODES = 100
"""The final line of a run covers its last iterations, until they have this many episodes."""

STORED_OPTION_NAMES = {"micro_batches": "grains"}
"""The settings that have another key in a run's events and summary, which programs read."""


class LoopOptions(NamedTuple):
    """The options of a run, for all algorithms.

    Attributes:
        seed: decides initial parameters, episodes and all other random numbers.
        run_dir: the folder for checkpoints and metrics, or a URL for checkpoints; by default
            nothing is written.
        resume: "auto" continues from the newest checkpoint in run_dir, if there is one, with new
            episodes. By default only a requeue of the run's batch job does, and "never" none.
        checkpoint_every: iterations between checkpoints; the end and the signals USR1, TERM and
            INT write one too.
        elastic: "shrink" continues without ranks that fail, under mpirun --with-ft ulfm.
        after_iteration: a function of the Agent, called on all ranks; the run stops if it returns
            True on any rank.
        quiet: print no progress.
    """

    seed: int = 0
    run_dir: str | Path | None = None
    resume: str = "requeue"
    checkpoint_every: int = 20
    elastic: str = "never"
    after_iteration: Callable[[Agent], object] | None = None
    quiet: bool = False


class IterationReport(NamedTuple):
    """What happened in one iteration, on all ranks together.

    Attributes:
        steps: the number of environment steps.
        returns: of the episodes that ended.
        dropped: the number of dropped episodes.
        metrics: the algorithm's own metrics.
    """

    steps: int
    returns: list[float]
    dropped: int
    metrics: dict[str, float]


Iterations = Callable[[LearnerState], Iterator[IterationReport]]
"""Starts an algorithm from a state, which each iteration changes."""


def train(
    algorithm: str,
    envs: Environments,
    steps: int,
    checks: dict[str, tuple[Any, Reader]],
    new_agent: Callable[[int], Agent],
    iterations: Iterations,
    keywords: dict[str, Any],
) -> Agent:
    """Check the settings, and run an algorithm to its end. Collective.

    Args:
        algorithm: its name in checkpoints.
        envs: the environments.
        steps: the number of environment steps at which training ends.
        checks: each setting of the algorithm, as its value and its validator.
        new_agent: returns an untrained agent for a seed.
        iterations: the algorithm.
        keywords: the fields of LoopOptions that the user gave.
    """
    if not isinstance(envs, Environments):
        raise UsageError(
            "expected hpcai.rl.Environments, such as Environments('CartPole-v1', 8), got "
            f"{short_repr(envs)}"
        )
    try:
        options = envs.comm.on_all(lambda: _validate(envs, steps, checks, keywords))
        seed = int(options.seed)
        agent = envs.comm.on_all(lambda: new_agent(seed))
        settings = _shared_settings(algorithm, steps, checks, options)
        envs.comm.require_same(**settings, **_describe_networks(agent))
        _broadcast_agent(envs.comm, agent)
        moments = {name: np.zeros_like(agent.flat) for name in ("mean", "square")}
        learner = _Learner(LearnerState(algorithm, seed, agent, moments), envs, iterations)
        with contextlib.ExitStack() as stack:
            stack.enter_context(blas.one_thread())
            for network in agent.networks.values():
                stack.enter_context(network.one_thread())
            stack.callback(agent.store_modules)
            stack.enter_context(envs.reserved())
            try:
                _run(learner, steps, options, settings)
            except Preempted:
                _finish(agent, envs, options.quiet)
                raise
            _finish(agent, envs, options.quiet)
    except HpcaiError as error:
        is_comm_failure = isinstance(error, (StallError, RankFailed, RanksLost))
        error.everywhere = not is_comm_failure and processes.has_all(envs.comm)
        raise
    return agent


def _run(learner: _Learner, steps: int, options: LoopOptions, settings: dict[str, Any]) -> None:
    """Resume, and iterate until the agent has made `steps` steps. Collective."""
    agent = learner.state.agent
    job_settings = RunSettings(
        options.run_dir,
        resume=options.resume,
        checkpoint_steps=int(options.checkpoint_every),
        monitoring=Monitoring(quiet=bool(options.quiet)),
    )
    job = Job(learner.envs.comm, job_settings)
    iterations = Steps(job)
    job.state = learner
    job.options = {STORED_OPTION_NAMES.get(name, name): value for name, value in settings.items()}

    def iterate(iteration: int, comm: Communicator) -> None:
        metrics = learner.iterate()
        if comm.rank == 0:  # all ranks have these numbers, and their mean would be rounded
            iterations.exchange.log(metrics)
        user_stops = options.after_iteration is not None and options.after_iteration(agent)
        if user_stops or agent.steps >= steps:
            iterations.exchange.request(exchange.STOP)

    with job.opened(), iterations.ending():
        resumed = job.resume(lambda reader: job.comm.on_root(lambda: checkpoints.read(reader)))
        if resumed is not None:
            learner.state.restore(*resumed)
        elif steps == 0:
            job.saved_step = -1  # the untrained agent gets a checkpoint too
        # The number of iterations is not known in advance: `iterate` requests the stop.
        last_iteration = None if agent.steps < steps else job.step
        iterations.repeat(iterate, last_iteration, elastic=options.elastic == "shrink")


class _Learner:
    """An algorithm on its environments, as the RecoverableState of a run."""

    def __init__(self, state: LearnerState, envs: Environments, iterations: Iterations):
        self.state = state
        self.envs = envs
        self._iterations = iterations
        self._reports: Iterator[IterationReport] | None = None
        self._snapshot: Checkpoint | None = None

    def iterate(self) -> dict[str, float]:
        """Run an iteration, add it to the agent's history, and return its metrics. Collective."""
        if self._reports is None:
            self._reports = self._iterations(self.state)
        report = next(self._reports)
        agent = self.state.agent
        agent.steps += report.steps
        mean_return = float(np.mean(report.returns)) if report.returns else None
        record = {
            "iteration": agent.iterations + 1,
            "steps": agent.steps,
            "episodes": len(report.returns),
            "return": mean_return,
            "dropped": report.dropped,
        }
        agent.history.append(record | report.metrics)

        metrics: dict[str, float] = {"env_steps": agent.steps}
        if mean_return is not None:
            metrics |= {"return": mean_return, "episodes": len(report.returns)}
        if report.dropped:
            metrics["dropped"] = report.dropped
        return metrics | report.metrics

    def capture(self, step: int) -> Capture:
        """As RunState.capture. Rank 0 writes everything."""
        if self.envs.comm.rank == 0:
            return self.state.capture(step)
        return Capture(Manifest("agent", step, {}, []), [])

    def remember(self) -> None:
        """As RecoverableState.remember."""
        self._snapshot = self.state.snapshot()

    def recover(self, comm: Communicator, survivors: Sequence[int]) -> None:
        """As RecoverableState.recover. The next iteration begins new episodes."""
        assert self._snapshot is not None
        self._reports = None
        self.state.restore(self._snapshot)
        self.envs.spread_over(comm)


def _finish(agent: Agent, envs: Environments, quiet: bool) -> None:
    """Wait for the environments' steps that are under way, and print the result."""
    envs.drain()
    if envs.comm.rank == 0 and agent.history and not quiet:
        with ignoring_write_errors("stdout"):
            print(_summary_line(agent), flush=True)


def _summary_line(agent: Agent) -> str:
    """Return a line about the last episodes."""
    episodes = 0
    dropped = 0
    return_sum = 0.0
    for record in reversed(agent.history):
        dropped += record["dropped"]
        if record["episodes"]:
            episodes += record["episodes"]
            return_sum += record["episodes"] * record["return"]
        if episodes >= LAST_EPISODES:
            break
    if episodes:
        text = f"mean return {return_sum / episodes:.4g} of {counted(episodes, 'episode')}"
    else:
        text = "no episode ended"
    if dropped:
        text += f", {dropped} dropped"
    return f"step {agent.steps:,}: {text}"


def _validate(
    envs: Environments, steps: int, checks: dict[str, tuple[Any, Reader]], keywords: dict[str, Any]
) -> LoopOptions:
    """Check all arguments of a run, and return its options. Raises: UsageError."""
    for name in keywords.keys() - set(LoopOptions._fields):
        raise UsageError(
            f"there is no option {name}{did_you_mean(name, [*checks, *LoopOptions._fields])}"
        )
    options = LoopOptions(**keywords)
    require(steps=(steps, integer()), seed=(options.seed, integer(0, 2**64 - 1)), **checks)
    require(
        resume=(options.resume, one_of("requeue", "never", "auto")),
        elastic=(options.elastic, one_of("never", "shrink")),
    )
    require(checkpoint_every=(options.checkpoint_every, integer(min=1)))
    if options.after_iteration is not None and not callable(options.after_iteration):
        raise UsageError(
            "after_iteration: expected a function of the agent, got "
            f"{short_repr(options.after_iteration)}"
        )
    needs_run_dir = options.run_dir is not None or options.resume == "auto"
    if needs_run_dir and not isinstance(options.run_dir, (str, os.PathLike)):
        raise UsageError(
            "run_dir: expected the folder or URL of the run's checkpoints, got "
            f"{short_repr(options.run_dir)}"
        )
    envs.require_free()
    if options.elastic != "never" and envs.channel is not None:
        raise UsageError(
            "elastic: solver groups belong to one learner rank and end with it; use run_dir and "
            "resume='auto'"
        )
    return options


def _shared_settings(
    algorithm: str, steps: int, checks: dict[str, tuple[Any, Reader]], options: LoopOptions
) -> dict[str, Any]:
    """Return the settings that all ranks must share, as JSON values."""
    settings = {"algorithm": algorithm, "steps": steps}
    settings |= {name: value for name, (value, _) in checks.items()}
    settings |= options._asdict()
    del settings["after_iteration"], settings["quiet"]
    return {name: _as_json(value) for name, value in settings.items()}


def _as_json(value: Any) -> Any:
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or isinstance(value, (int, float, str)):
        return value
    return "a function" if callable(value) else str(value)


def _describe_networks(agent: Agent) -> dict[str, Any]:
    """Return what the networks of all ranks must share."""
    return {
        "networks": [(slot.name, slot.shape) for slot in agent.layout.slots],
        "layers": [network.kinds for network in agent.networks.values()],
        "buffers and frozen parameters": fixed.sizes(agent.fixed_arrays()),
    }


def _broadcast_agent(comm: Communicator, agent: Agent) -> None:
    """Make every rank's agent equal to rank 0's. Collective.

    A PyTorch module has other initial values on each rank, and a Dict space may have another order.

    Raises: UsageError if the spaces differ.
    """
    comm.broadcast(agent.flat)
    agent.take_fixed_arrays(comm.on_root(agent.fixed_arrays))
    described = comm.on_root(agent.describe_spaces)

    def take_spaces() -> None:
        try:
            agent.take_spaces(described)
        except ValueError as error:
            raise UsageError(
                f"expected rank 0's {error} on rank {comm.rank}; give all ranks the same spaces"
            ) from None

    comm.on_all(take_spaces)

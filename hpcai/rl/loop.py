"""The loop of all learning algorithms: options, progress lines, checkpoints, signals, and recovery from the failure of ranks."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from time import monotonic
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import storage
from hpcai.checkpoint.format import Checkpoint
from hpcai.checkpoint.retention import Retention
from hpcai.comm import deadlines, job, votes
from hpcai.comm.communicator import Communicator
from hpcai.comm.rank_failure import Membership, all_or_none, run_and_agree
from hpcai.comm.watchdog import timeouts
from hpcai.core.arguments import Reader, one_of, require, whole
from hpcai.core.output import unfailing
from hpcai.core.text import counted, did_you_mean, short_repr
from hpcai.errors import CheckpointError, HpcaiError, Leave, RankFailed, RanksLost, StallError, UsageError
from hpcai.ops import blas
from hpcai.rl import checkpoints
from hpcai.rl.agent import Agent
from hpcai.rl.checkpoints import LearnerState
from hpcai.rl.environments import Environments
from hpcai.run import signals
from hpcai.run.lock import Locks

KEEP, PRINT_EVERY_S, STOP = 2, 2.0, signals.COMPARE
"""The number of checkpoints that stay; the shortest time between progress lines; the vote of `after_iteration`."""


class LoopOptions(NamedTuple):
    """The options of a run, for all algorithms.

    seed: decides initial parameters, episodes and all other random numbers. run_dir: the folder or URL for checkpoints; by
    default none are written. resume: "auto" continues from the newest checkpoint in run_dir, if there is one, with new episodes.
    checkpoint_every: iterations between checkpoints; the end and the signals USR1, TERM and INT write one too. elastic: "shrink"
    continues without ranks that fail, under mpirun --with-ft ulfm. after_iteration: a function of the Agent, called on all ranks;
    the run stops if it returns True on any rank. quiet: print no progress.
    """

    seed: int = 0
    run_dir: str | Path | None = None
    resume: str = "never"
    checkpoint_every: int = 20
    elastic: str = "never"
    after_iteration: Callable[[Agent], object] | None = None
    quiet: bool = False


class IterationReport(NamedTuple):
    """An iteration's environment steps, the returns of its episodes, its number of dropped episodes, and further metrics."""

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
    """Check the settings, and run an algorithm to its end. Collective. checks: each setting with its reader."""
    if not isinstance(envs, Environments):
        raise UsageError(f"expected hpcai.rl.Environments, such as Environments('CartPole-v1', 8), got {short_repr(envs)}")
    try:
        options = envs.comm.on_all(lambda: _checked(envs, steps, checks, keywords))
        agent = envs.comm.on_all(lambda: new_agent(int(options.seed)))
        values = {name: value for name, (value, _) in checks.items()} | options._asdict() | {"steps": steps}
        _require_same(
            envs.comm, {name: value for name, value in values.items() if name not in ("after_iteration", "quiet")}, agent
        )
        _take_from_root(envs.comm, agent)
        moments = {name: np.zeros_like(agent.flat) for name in ("mean", "square")}
        with contextlib.ExitStack() as stack:
            stack.enter_context(blas.one_thread())
            for network in agent.networks.values():
                stack.enter_context(network.one_thread())
            stack.callback(agent.store_modules)
            stack.enter_context(envs.reserved())
            _Loop(LearnerState(algorithm, int(options.seed), agent, moments), envs, options, stack).run(steps, iterations)
    except HpcaiError as error:
        error.everywhere = not isinstance(error, (StallError, RankFailed, RanksLost)) and job.has_all(envs.comm)
        raise
    return agent


def _checked(envs: Environments, steps: int, checks: dict[str, tuple[Any, Reader]], keywords: dict[str, Any]) -> LoopOptions:
    for name in keywords.keys() - set(LoopOptions._fields):
        raise UsageError(f"there is no option {name}{did_you_mean(name, [*checks, *LoopOptions._fields])}")
    options = LoopOptions(**keywords)
    require(steps=(steps, whole()), seed=(options.seed, whole(0, 2**64 - 1)), **checks)
    require(resume=(options.resume, one_of("never", "auto")), elastic=(options.elastic, one_of("never", "shrink")))
    require(checkpoint_every=(options.checkpoint_every, whole(1)))
    if options.after_iteration is not None and not callable(options.after_iteration):
        raise UsageError(f"after_iteration: expected a function of the agent, got {short_repr(options.after_iteration)}")
    if not isinstance(options.run_dir, (str, os.PathLike)) and (options.run_dir is not None or options.resume == "auto"):
        raise UsageError(f"run_dir: expected the folder or URL of the run's checkpoints, got {short_repr(options.run_dir)}")
    envs.require_free()
    if options.elastic != "never":
        if envs.channel is not None:
            raise UsageError("elastic: solver groups belong to one learner rank and end with it; use run_dir and resume='auto'")
        if reason := envs.comm.transport.why_not_elastic(False):
            raise UsageError(f"elastic: {reason.replace('--resume auto', 'resume=auto')}")
        if not job.has_all(envs.comm) or not envs.comm.notices_ends:
            raise UsageError("elastic: expected all ranks of the job, in one PID namespace on each node")
    return options


def _require_same(comm: Communicator, values: dict[str, Any], agent: Agent) -> None:
    """Raise UsageError unless all ranks have the same settings and networks. Collective."""
    own = {name: "a function" if callable(value) else str(value) for name, value in values.items()}
    own["networks"] = str([slot[:2] for slot in agent.layout.slots])
    own["layers"] = str([network.kinds for network in agent.networks.values()])
    own["buffers and frozen parameters"] = str({name: array.size for name, array in agent.fixed_arrays().items()})
    first = comm.broadcast_object(own)
    problem = ""
    if name := next((name for name in first if first[name] != own.get(name)), None):
        shown = f"{short_repr(first[name])} on rank 0 and {short_repr(own.get(name))} on rank {comm.rank}"
        problem = f"{name}: expected the same on all ranks, got {shown}"
    if first_problem := votes.first(comm, problem):
        raise UsageError(first_problem)


def _take_from_root(comm: Communicator, agent: Agent) -> None:
    """Make the agent equal to rank 0's: a module has other initial values on each rank, and a Dict may have another order.

    Collective. Raises: UsageError if the spaces differ.
    """
    comm.broadcast(agent.flat)
    agent.take_fixed_arrays(comm.on_root(agent.fixed_arrays))
    described = comm.on_root(agent.describe_spaces)

    def take_spaces() -> None:
        try:
            agent.take_spaces(described)
        except ValueError as error:
            raise UsageError(f"expected rank 0's {error} on rank {comm.rank}; give all ranks the same spaces") from None

    comm.on_all(take_spaces)


class _Loop:
    """One run on this rank. stack: releases the run's lock and signal handlers."""

    def __init__(self, state: LearnerState, envs: Environments, options: LoopOptions, stack: contextlib.ExitStack):
        self.state, self.envs, self.options = state, envs, options
        self.votes, self.saved = signals.no_votes(), -1
        self.retention: Retention | None = None
        self.locks = Locks([])
        self.unprinted, self.printed_at = list[IterationReport](), monotonic()
        if options.run_dir is not None:
            folder, comm = storage.local(options.run_dir), envs.comm
            self.locks = Locks([] if folder is None else [folder], comm.on_root(lambda: self.locks.token))
            stack.callback(self.locks.close)
            self.retention = Retention(storage.open_store(f"{str(options.run_dir).rstrip('/')}/checkpoints"), KEEP)
            if (newest := comm.on_root(self._open_folder)) is not None:
                state.restore(*newest)
                self.saved = state.agent.iterations
                self._print(f"resumed from {newest[1]}, after {counted(state.agent.steps, 'step')}")
            stack.enter_context(signals.voting(self.votes, ("USR1", "TERM"), comm.rank == 0))

    def _open_folder(self) -> tuple[Checkpoint, str] | None:
        """Lock the run's folder, and return the checkpoint to resume. Without one, set earlier checkpoints aside."""
        assert self.retention is not None
        store = self.retention.store
        try:
            self.locks.take()
            store.probe()
            store.discard()
            if self.options.resume == "auto":
                self.retention.scan()
                return checkpoints.newest(store)
            if names := store.names():
                self._print(f"moved the checkpoints of an earlier run to {store.set_aside(names)}; resume='auto' continues a run")
        except OSError as error:
            raise CheckpointError(f"checkpoints cannot be written to {self.options.run_dir}: {error}") from None
        return None

    def run(self, steps: int, iterations: Iterations) -> None:
        """Train until `steps`; with elastic="shrink", continue on the survivors after each failure."""
        if self.options.elastic == "never":
            self._iterate(steps, iterations, lambda: None)
            return
        membership, snapshots = Membership(self.envs.comm.transport, self.envs.comm.size), [self.state.snapshot()]
        membership.prepare()
        job.adopt(self.envs.comm)
        while True:
            try:
                with all_or_none(membership.world):
                    self._iterate(steps, iterations, lambda: snapshots.__setitem__(0, self.state.snapshot()))
                return
            except RankFailed as error:
                membership.given_up.append(error)
            self._recover(membership, snapshots)

    def _recover(self, membership: Membership, snapshots: list[Checkpoint]) -> None:
        """Continue on the surviving ranks from the last iteration that any of them has completed, with new episodes."""

        def regroup() -> Checkpoint:
            comm = Communicator(membership.world)
            reached = votes.distinct(comm, snapshots[0].meta["reinforcement"]["steps"])
            self.envs.spread_over(comm)
            return comm.broadcast_object(snapshots[0], reached[max(reached)])

        before, outcome = self.envs.comm.size, None
        with deadlines.collective_deadline("the recovery from a failure", RanksLost.exit_code):
            while outcome is None:
                membership.shrink()
                outcome = run_and_agree(membership.world, regroup, membership.given_up)
        comm, snapshots[0], self.saved = self.envs.comm, outcome[0], -1
        job.adopt(comm)
        timeouts.start_watchdog(comm)
        self.state.restore(snapshots[0])
        if comm.rank == 0:
            self.locks.take_over()
        self._print(f"{counted(before - comm.size, 'rank')} failed; {comm.size} go on after step {self.state.agent.steps:,}")

    def _iterate(self, steps: int, iterations: Iterations, completed: Callable[[], None]) -> None:
        agent, options, votes = self.state.agent, self.options, signals.no_votes()
        reports = iterations(self.state)
        while agent.steps < steps and not votes.any():
            self._record(next(reports))
            completed()
            self.votes[STOP] = options.after_iteration is not None and bool(options.after_iteration(agent))
            votes = self.envs.comm.allreduce(self.votes.copy())
            if agent.iterations % options.checkpoint_every == 0:
                with contextlib.suppress(CheckpointError):  # a warning was printed, and the next checkpoint tries again
                    self._save()
        self._print_progress()
        self._save()
        self.envs.drain()
        if votes[signals.INTERRUPT] or votes[signals.LEAVE]:
            raise Leave(
                f"left after {counted(agent.steps, 'step')} with a checkpoint; resume='auto' continues from it",
                signals.INTERRUPTED if votes[signals.INTERRUPT] else signals.REQUEUE,
            )

    def _save(self) -> None:
        """Write a checkpoint, unless this iteration has one. Collective. Raises: CheckpointError, on all ranks."""
        if (retention := self.retention) is not None and self.saved != self.state.agent.iterations:
            self.envs.comm.on_root(lambda: checkpoints.write(retention, self.state))
            self.saved = self.state.agent.iterations

    def _record(self, report: IterationReport) -> None:
        agent = self.state.agent
        agent.steps += report.steps
        record = {"iteration": agent.iterations + 1, "steps": agent.steps, "episodes": len(report.returns)}
        mean = float(np.mean(report.returns)) if report.returns else None
        agent.history.append(record | {"return": mean, "dropped": report.dropped} | report.metrics)
        self.unprinted.append(report)
        if monotonic() - self.printed_at > PRINT_EVERY_S:
            self._print_progress()

    def _print_progress(self) -> None:
        """Print one line about the iterations since the last line."""
        if not self.unprinted:
            return
        reports, seconds = self.unprinted, monotonic() - self.printed_at
        self.unprinted, self.printed_at = [], monotonic()
        returns, dropped = [value for report in reports for value in report.returns], sum(report.dropped for report in reports)
        episodes = f"mean return {np.mean(returns):.4g} of {counted(len(returns), 'episode')}" if returns else "no episode ended"
        rate = sum(report.steps for report in reports) / seconds
        self._print(f"step {self.state.agent.steps:,}: {episodes}{f', {dropped} dropped' * bool(dropped)}, steps/s: {rate:,.0f}")

    def _print(self, line: str) -> None:
        if self.envs.comm.rank == 0 and not self.options.quiet:
            with unfailing("stdout"):
                print(line, flush=True)

"""Runs torch.multiprocessing.spawn on the ranks, since a rank's children could not use MPI.

All ranks run the program up to its first spawn. From there on the first rank is the only parent. It
sends each spawned function with its arguments to the other ranks, which never return to the
program, and all ranks call the function as new processes would. A program that spawns the ranks of
one node has a parent on each node.

A rank cannot stand for a forked process, or for one that runs beside its parent (join=False). For
these the parent starts real processes, whose groups use Gloo.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import os
import pickle
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

import numpy as np
import torch.distributed as dist
from torch.multiprocessing.spawn import ProcessExitedException, ProcessRaisedException

from hpcai.comm import ENDLESS_S, Communicator, ended_peers, timeouts
from hpcai.comm.launch import identity
from hpcai.common import patches
from hpcai.common.text import counted
from hpcai.errors import HpcaiError, RankMismatch, StallError, UsageError
from hpcai.torch.backend import backends, start
from hpcai.torch.backend.group import ready_for_call, waits_limited
from hpcai.torch.launcher import ending, spawn_arguments
from hpcai.torch.launcher.fresh_process import Inheritance, InitialState

WORKERS_GRACE_S = 20.0
"""How long the other workers may go on after one has crashed.

A rank cannot be killed alone, so then the job ends.
"""


class ParentOrder(NamedTuple):
    """A parent's message to its other ranks.

    kind is one of:
        "call": call a spawned function.
        "note": the parent has started real processes.
        "resume": go on with the program.
        "end": exit.
    """

    kind: Literal["call", "note", "resume", "end"]
    inheritance: Inheritance | None = None


class WorkerFailure(NamedTuple):
    """How a worker failed.

    Failures sort by blame: those that another worker's end has caused come last.

    when: the time.time() of the failure.
    trace: the traceback; empty if the worker has exited with `code`.
    """

    is_consequence: bool
    when: float
    worker: int
    pid: int
    code: int
    trace: str = ""

    def exception(self) -> Exception:
        """Return the exception that PyTorch raises in the parent."""
        if self.trace:
            text = (
                f"\n\n-- Process {self.worker} terminated with the following error:\n{self.trace}"
            )
            return ProcessRaisedException(text, self.worker, self.pid)
        text = f"process {self.worker} terminated with exit code {self.code}"
        return ProcessExitedException(text, self.worker, self.pid, self.code)


def install(world: Communicator) -> None:
    """Replace start_processes, which spawn calls. Call it just before the program runs."""
    patches.apply("spawn", start_processes=functools.partial(_on_ranks, world))


def _on_ranks(world: Communicator, original: Callable[..., Any]) -> Callable[..., Any]:
    spawner = _Spawner(world, original)
    start.before_rendezvous.append(spawner.resume)

    @functools.wraps(original)
    def start_processes(
        fn: Callable[..., Any],
        args: Sequence[Any] = (),
        nprocs: int = 1,
        join: bool = True,
        daemon: bool = False,
        start_method: str = "spawn",
    ) -> Any:
        return spawner.start(fn, args, nprocs, join, daemon, start_method)

    return start_processes


class _Spawner:
    """Spawns on one rank.

    Attributes:
        team: the parent and the ranks that wait for its orders; None while all ranks run the
            program.
        in_worker: whether a spawned function runs.
        missed: for each spawn that the parent has made while this rank waited, whether the ranks
            have run it.
    """

    def __init__(self, world: Communicator, start_processes: Callable[..., Any]):
        self.world = world
        self.start_processes = start_processes
        self.pid = os.getpid()
        self.initial = InitialState()
        self.team: Communicator | None = None
        self.in_worker = False
        self.missed = collections.deque[bool]()

    def start(
        self,
        fn: Callable[..., Any],
        args: Sequence[Any],
        nprocs: int,
        join: bool,
        daemon: bool,
        method: str,
    ) -> Any:
        """Do what start_processes does, on the ranks where they can replace the processes.

        Returns: None if the ranks have run `fn`; else the result of PyTorch's start_processes.
        """
        start_real = functools.partial(self.start_processes, fn, args, nprocs, join, daemon, method)
        if self.in_worker and _is_importing_main():
            raise RuntimeError('it spawns outside of `if __name__ == "__main__":`')
        is_main_thread = threading.current_thread() is threading.main_thread()
        if self.in_worker or dist.is_initialized() or os.getpid() != self.pid or not is_main_thread:
            return start_real()  # helpers, not ranks
        if self.missed:  # this rank catches up with a spawn that the parent has already made
            return None if self.missed.popleft() else start_real()

        suits_ranks = join and method != "fork"
        if self.team is None:
            self.team = self._team_for(nprocs, suits_ranks)
            if self.team is None:
                backends.say(
                    "warning: each rank that calls torch.multiprocessing here starts "
                    f"{counted(nprocs, 'process', 'processes')} of its own. If they are helpers, "
                    "such as data loaders, no action is needed. If they train, the training is "
                    'duplicated: pass join=True and start_method="spawn", and use mpirun -n '
                    f"{nprocs}. hpcai then runs the function once on each rank, and starts no "
                    "extra processes"
                )
                return start_real()
            start.override_url_rendezvous()
            if self.team.rank > 0:
                self._follow(self.team)
                return None if self.missed.popleft() else start_real()
            ending.set_release(self.end)

        if suits_ranks and nprocs == self.team.size:
            return self._call_on_ranks(self.team, fn, args)
        self._permit_real_processes(self.team, nprocs)
        _broadcast_order(self.team, ParentOrder("note"))
        if nprocs == self.team.size:
            fn = functools.partial(_call_as_rank, fn, self.world.rank)
        return self.start_processes(fn, args, nprocs, join, daemon, method)

    def resume(self) -> None:
        """Let the waiting ranks resume the program: the parent makes a process group with them."""
        if not self.in_worker:
            self._release("resume")

    def end(self) -> None:
        """End the waiting ranks."""
        self._release("end")

    def _release(self, kind: Literal["resume", "end"]) -> None:
        if self.team is not None and self.team.rank == 0:
            ending.set_release(None)
            _broadcast_order(self.team, ParentOrder(kind))
            self.team = None

    def _team_for(self, nprocs: int, suits_ranks: bool) -> Communicator | None:
        """Return the ranks that stand for this many processes; None if these seem to be helpers.

        suits_ranks: whether the spawn is joined and not forked, so that ranks could replace it.

        Raises: UsageError.
        """
        for team in (self.world, self.world.split_by_node()):
            if nprocs == team.size:
                return team
        if not suits_ranks:
            return None
        if nprocs == 0:
            command = backends.command(self.world.size, "--cuda-as-cpu ")
            advice = f"If it counts GPUs, start with {command}"
        else:
            advice = f"The ranks replace these processes: start with {backends.command(nprocs)}"
        error = UsageError(
            f"the program spawns {counted(nprocs, 'process', 'processes')}, but MPI started "
            f"{counted(self.world.size, 'rank')}. {advice}"
        )
        error.everywhere = True
        raise error

    def _is_on_one_node(self, team: Communicator) -> bool:
        return team.size == self.world.split_by_node().size

    def _permit_real_processes(self, team: Communicator, nprocs: int) -> None:
        """Warn that real processes replace the ranks. Raises: UsageError if they cannot."""
        advice = 'spawn with join=True and start_method="spawn"'
        if nprocs > 1 and identity.encrypts():
            raise identity.refusal("Gloo in the processes that the program starts", advice)
        if nprocs == team.size and not self._is_on_one_node(team):
            raise UsageError(
                "expected processes that ranks on several nodes can replace, got forked or "
                f"unjoined ones: {advice}"
            )
        cause = "they are forked or not joined"
        if nprocs != team.size:
            cause = f"it asks for nprocs={nprocs} on {counted(team.size, 'rank')}"
        backends.say(
            f"warning: rank {self.world.rank} starts the program's processes, and they use Gloo, "
            f"because {cause}. They run correctly, but hpcai does not speed them up. To run them "
            f"on the MPI ranks, pass nprocs={team.size} and {advice}"
        )

    def _call_on_ranks(
        self, team: Communicator, fn: Callable[..., Any], args: Sequence[Any]
    ) -> None:
        """On the parent: let all ranks of the team call the function.

        Raises: as torch.multiprocessing.spawn.
        """
        if self.world.rank == 0:
            backends.say(
                "the ranks replace the spawned processes of torch.multiprocessing, so the code "
                "before the first spawn has run on every rank. Usually no action is needed. If "
                "some of it must run only once, such as a download, move that into the spawned "
                "function, under `if rank == 0:`"
            )
        dumps = spawn_arguments.shared if self._is_on_one_node(team) else spawn_arguments.copied
        pickled = dumps((fn, args))
        order = _broadcast_order(team, ParentOrder("call", self.initial.inheritance()))
        if self._is_on_one_node(team):
            for rank in range(1, team.size):  # a file descriptor in a pickle can be fetched once
                _send(team, dumps((fn, args)), rank)
        else:
            team.broadcast_object(pickled)
        failure = self._run_worker(team, order, pickled, args)
        if failure:
            raise failure.exception()

    def _follow(self, team: Communicator) -> None:
        """Execute the parent's orders.

        Return only to resume the program, and never raise into it.
        """
        try:
            self._execute_orders(team)
        except BaseException as error:
            ending.end_after(error)
            ending.abort(
                1,
                f"{str(error).strip()}\n"
                f"The ranks cannot go on after this {type(error).__name__}, so all ranks end",
            )

    def _execute_orders(self, team: Communicator) -> None:
        """Receive and execute the parent's orders until "resume"; "end" exits the process."""
        while True:
            order = _broadcast_order(team, None)
            if order.kind == "resume":
                break
            if order.kind == "end":
                ending.skip_rest_of_program()
            if order.kind == "call":
                is_shared = self._is_on_one_node(team)
                pickled = _receive(team) if is_shared else team.broadcast_object(b"")
                self._run_worker(team, order, pickled)
                del pickled  # it may hold large tensors
            self.missed.append(order.kind == "call")
        self.team = None

    def _run_worker(
        self, team: Communicator, order: ParentOrder, pickled: bytes, originals: Sequence[Any] = ()
    ) -> WorkerFailure | None:
        """Call the spawned function, wait for all workers, and return the first failure.

        Collective.
        """
        assert order.inheritance is not None
        failure = None
        self.in_worker = True
        try:
            with self.initial.spawned(order.inheritance, team.rank), ending.in_worker():
                self._call(team, pickled, originals)
        except (SystemExit, ending.ImmediateExit, Exception) as error:
            failure = _failure_from(error, team.rank)
        finally:
            self.in_worker = False
        return _join_workers(self.world, failure)

    def _call(self, team: Communicator, pickled: bytes, originals: Sequence[Any]) -> None:
        """Call the pickled function. `originals` are its arguments on the parent; else empty."""
        fn, args = pickle.loads(pickled)
        with contextlib.ExitStack() as stack:
            if not self._is_on_one_node(team):
                stack.enter_context(spawn_arguments.standing_for(originals, args))
            fn(team.rank, *args)


def _call_as_rank(fn: Callable[..., Any], first_rank: int, index: int, *args: Any) -> None:
    """In a real process: call the function with the variables of the rank that it replaces."""
    rank = str(first_rank + index)
    os.environ.update(RANK=rank, ROLE_RANK=rank, LOCAL_RANK=str(index))
    fn(index, *args)


def _is_importing_main() -> bool:
    return any(
        frame.f_code.co_name.startswith("_fixup_main_from")
        for frame, _ in traceback.walk_stack(sys._getframe())
    )


def _broadcast_order(team: Communicator, order: ParentOrder | None) -> ParentOrder:
    """Return the parent's order, however long the parent takes. Collective."""
    with waits_limited(ready_for_call(team), ENDLESS_S):
        sent = team.broadcast_object(order)
    assert sent is not None
    return sent


def _send(team: Communicator, pickled: bytes, rank: int) -> None:
    team.send(np.array([len(pickled)], np.int64), rank).wait()
    team.send(np.frombuffer(pickled, np.uint8), rank).wait()


def _receive(team: Communicator) -> bytes:
    with waits_limited(team, ENDLESS_S):
        (size,) = team.recv(np.empty(1, np.int64), 0)
        return team.recv(np.empty(size, np.uint8), 0).tobytes()


def _failure_from(error: BaseException, worker: int) -> WorkerFailure | None:
    """Describe the exception that has ended a worker; None for an exit with code 0."""
    failure = WorkerFailure(
        is_consequence=isinstance(error, (RankMismatch, StallError)),
        when=time.time(),
        worker=worker,
        pid=os.getpid(),
        code=1,
    )
    if isinstance(error, ending.ImmediateExit):
        code = error.code
    elif isinstance(error, SystemExit):
        code = ending.exit_code(error)
        if code and not isinstance(error.code, int):
            print(error.code, file=sys.stderr)
    else:
        return failure._replace(trace="".join(traceback.format_exception(error)))
    return failure._replace(code=code) if code else None


def _join_workers(world: Communicator, failure: WorkerFailure | None) -> WorkerFailure | None:
    """Wait until all workers have ended, end their process group, and return the first failure.

    Collective.
    """
    with contextlib.ExitStack() as stack:
        if failure is not None:
            reason = (
                f"{str(failure.exception()).strip()}\n"
                "The other workers do not end, so all ranks end"
            )
            # Wait longer after a consequence, so that the original failure is reported.
            grace_s = 2 * WORKERS_GRACE_S if failure.is_consequence else WORKERS_GRACE_S
            if not failure.trace or ended_peers.state.has_seen_end:  # no crash, so others may save
                grace_s = timeouts.timeout_s()
            timer = ending.start_timer(grace_s, ending.abort, failure.code, reason)
            stack.callback(timer.cancel)
        with contextlib.suppress(HpcaiError):  # of the worker's calls in the background
            ready_for_call(world)
        stack.enter_context(waits_limited(world, ENDLESS_S))
        try:
            world.guard.admit("the end of a worker")
            while not _have_all_left(world):
                pass
        except HpcaiError:  # a call that was interrupted or timed out leaves the ranks out of step
            if failure is None or not failure.trace:  # no crash
                ended_peers.state.has_seen_end = True
            if failure is None:
                raise
            raise failure.exception() from None
        if dist.is_initialized():
            dist.destroy_process_group()
        return world.allreduce_object(failure, _earlier)


def _earlier(a: WorkerFailure | None, b: WorkerFailure | None) -> WorkerFailure | None:
    """Return the failure to blame, in the order of WorkerFailure; None if there is none."""
    return min(filter(None, (a, b)), default=None)


def _have_all_left(world: Communicator) -> bool:
    """Return whether all workers have ended.

    A worker that is in a collective instead gets an error, as from Gloo.
    """
    try:
        world.leave()
    except RankMismatch:
        return False
    return True

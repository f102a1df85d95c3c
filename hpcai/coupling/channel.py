"""The learner's side: its solver groups, their steps, and the replacement of groups that fail."""

from __future__ import annotations

import atexit
import contextlib
import os
import shutil
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import Communicator, deadlines, library, timeouts, ulfm, votes
from hpcai.comm.launch import identity
from hpcai.common import log
from hpcai.common.arguments import integer, number, require
from hpcai.common.output import flush, ignoring_write_errors
from hpcai.common.text import counted, name_list, short_repr
from hpcai.common.xp import Array
from hpcai.coupling import layout, protocol
from hpcai.coupling.link import GroupFailed, Link
from hpcai.coupling.protocol import TAG, VERSION
from hpcai.errors import LaunchError, RankFailed, RanksLost, StallError, UsageError

MAX_STARTS = 5
"""A group is given up if this many replacements in a row fail before their first command."""

MAX_RANKS = 1 << 20


class GroupReport(NamedTuple):
    """A group's answer to a reset or a step.

    Attributes:
        observations: the full arrays by name, read-only and valid until the group's next command.
        reward: the sum over the group's ranks.
        terminated, truncated: as in gymnasium.
        dropped: empty, or why the episode is dropped. Then `truncated` is true, and there are no
            observations.
    """

    group: int
    observations: dict[str, Array]
    reward: float
    terminated: bool
    truncated: bool
    dropped: str = ""


class Channel:
    """The learner's connection with groups of solver ranks.

    Construction is collective over the learner's ranks and the solvers.

    Each learner rank has its own groups, `groups` of `count`. Commands return at once, so the
    groups compute while the learner does. `observations` and `actions` describe the solver's arrays
    by name, with shape and dtype.

    Args:
        comm: the learner's ranks, as from `hpcai.init(program="learner")`.
        group_size: the ranks of a group, which computes one simulation.
        solvers: the solver's ranks in MPI_COMM_WORLD; by default all ranks outside `comm`.
        spares: how many groups of each learner rank wait to replace a failed group.
        command: the solver's program and arguments. MPI_Comm_spawn starts it if a group fails and
            no spare group is left.
        count: the number of groups to start by `command`, in a job without solver ranks.
        timeout_s: the longest time of a solver's start or step; by default $HPCAI_TIMEOUT_S, else
            300.
        limit: an episode has diverged if a step's reward or an observed number is larger in
            magnitude, or NaN.
    Raises: UsageError, StallError (solver ranks did not connect), RankFailed, LaunchError. The job
        then ends with the program.
    Cost: on the learner's node one copy of each array, by the solver's ranks; from other nodes one
        message a rank.
    """

    def __init__(
        self,
        comm: Communicator,
        group_size: int = 1,
        *,
        solvers: Iterable[int] | None = None,
        spares: int = 0,
        command: Sequence[str | os.PathLike[str]] | None = None,
        count: int | None = None,
        timeout_s: float | None = None,
        limit: float = 1e30,
    ):
        self.MPI = library.load()
        self.comm = comm
        self.group_size = group_size
        self.limit = limit
        self.timeout_s = timeouts.timeout_s() if timeout_s is None else timeout_s
        self.dropped = 0
        self._links: dict[int, Link | None] = {}
        self._spares: list[Link] = []
        # The groups with a command under way: None while computing, then "" or the failure.
        self._running: dict[int, str | None] = {}
        self._episodes = dict[int, int]()
        self._in_episode = set[int]()
        self._pid = os.getpid()
        self._closed = False
        self._abort_code = 0
        self._connected = list[Link]()
        self._uninvited = list[int]()
        self._excepthook = sys.excepthook
        atexit.register(self._at_exit)
        if ulfm.enabled():
            sys.excepthook = self._at_uncaught_error
        with self._ending_job_on_error():
            if not isinstance(comm, Communicator):
                raise UsageError(
                    "expected the learner's ranks from hpcai.init(program='learner'), got "
                    f"{type(comm).__name__}"
                )
            if identity.encrypts():
                raise identity.refusal(
                    "the channel to solvers", "run a coupled job without encryption"
                )
            learners = comm.allgather_object(self.MPI.COMM_WORLD.rank)
            ranks = comm.on_all(lambda: self._plan(learners, solvers, spares, command, count))
            comm.require_same(group_size=group_size, solvers=ranks, spares=spares, count=self.count)
            local_arrays = comm.on_all(lambda: self._connect(ranks, spares))
            root_arrays = comm.broadcast_object(local_arrays)
            mismatch = None if local_arrays == root_arrays else (comm.rank, local_arrays)
            differing = votes.first(comm, mismatch)
            if differing:
                rank, other_arrays = differing
                layout.require_equal(
                    root_arrays,
                    other_arrays,
                    "the groups of learner rank 0",
                    f"those of rank {rank}",
                )
        self._arrays = root_arrays
        self.observations = {
            array.name: array for array in self._arrays if array.role == protocol.OBSERVATION
        }
        self.actions = {
            array.name: array for array in self._arrays if array.role == protocol.ACTION
        }

    def __enter__(self) -> Channel:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    # Commands and reports.

    def reset(self, group: int, seed: int = 0) -> None:
        """Tell a group to begin an episode from a seed below 2**31.

        If the group has failed, replace it first.

        Raises: UsageError; RanksLost if there is no replacement.
        """
        self._require_idle(group)
        require(seed=(seed, integer(0, 2**31 - 1)))
        self._episodes[group] += 1
        self._in_episode.add(group)
        self._start(group, self._links[group] or self._replace(group), protocol.RESET, int(seed))

    def send(self, group: int, actions: Mapping[str, Any]) -> None:
        """Tell a group to make a step with these actions: full arrays by name.

        Raises: UsageError.
        """
        self._require_idle(group)
        link = self._links[group]
        if link is None or group not in self._in_episode:
            raise UsageError(
                f"expected a reset of solver group {group} before a step, since it is in no episode"
            )
        if not isinstance(actions, Mapping) or actions.keys() != self.actions.keys():
            got = list(actions) if isinstance(actions, Mapping) else type(actions).__name__
            raise UsageError(
                f"expected a dict with the actions {list(self.actions)}, got {short_repr(got)}"
            )
        for name, action in actions.items():
            if np.ma.is_masked(action):
                raise UsageError(f"{name}: expected values, got masked cells; pass x.filled(0)")
            values = np.asarray(action)
            view = link.views[name]
            if values.shape != view.shape or not np.can_cast(values.dtype, view.dtype, "same_kind"):
                raise UsageError(
                    f"expected the {self.actions[name]}, got {values.dtype} {values.shape}"
                )
            view[...] = values
        self._start(group, link, protocol.STEP)

    def ready(self, wait: bool = False) -> list[int]:
        """Return the groups whose reports have arrived.

        With `wait`, wait for at least one, if any group is computing.
        """
        if wait and self._running:
            protocol.wait_until(lambda: any(map(self._has_answered, self._running)))
        return [group for group in self._running if self._has_answered(group)]

    def receive(self, group: int | None = None) -> GroupReport:
        """Wait for the report of a group; by default for the first report of any group.

        A group that diverges or fails gives a report with `dropped`, and a warning on stderr.

        Raises: UsageError if no command is under way; RankFailed if a group fails without mpirun
            --with-ft ulfm.
        """
        if not self._running or (group is not None and group not in self._running):
            which = "any group" if group is None else group
            raise UsageError(f"expected reset or send before receive, got no command for {which}")
        if group is None:
            group = self.ready(wait=True)[0]
        protocol.wait_until(lambda: self._has_answered(group))
        failure = self._running.pop(group)
        link = self._links[group]
        assert link is not None
        if failure:
            self._links[group] = None
            self._give_up(link, failure)
            return self._drop(group, failure)
        status, reward = link.result()
        if status == protocol.DIVERGED:
            for name, view in link.observed.items():
                if not protocol.within(view, self.limit):
                    return self._drop(
                        group, f"its observation {name!r} has NaN or a number beyond {self.limit:g}"
                    )
            return self._drop(group, "the solver reports that it has diverged")
        if not abs(reward) <= self.limit:
            if link.command == protocol.STEP:
                return self._drop(group, f"its reward is {reward:g}")
            # a reset has no reward, and a solver may still send that of the step that diverged
            reward = 0.0
        if status != protocol.RUNNING:
            self._in_episode.remove(group)
        return GroupReport(
            group,
            observations=dict(link.observed),
            reward=reward,
            terminated=status == protocol.TERMINATED,
            truncated=status == protocol.TRUNCATED,
        )

    def close(self) -> None:
        """Wait for the steps under way, and stop this rank's groups.

        The end of the program does the same.
        """
        if not self._closed and not self._abort_code:
            self._closed = True
            for link in filter(None, (*self._links.values(), *self._spares)):
                try:
                    link.stop()
                except GroupFailed as failure:
                    self._give_up(link, str(failure))
            self._running.clear()
            atexit.unregister(self._at_exit)

    def _require_idle(self, group: int) -> None:
        """Raise UsageError unless the channel is open, and the group is this rank's and idle."""
        if self._closed:
            raise UsageError("the channel is closed")
        if group not in self._links:
            raise UsageError(
                f"expected a group of this rank, {self.groups[0]} to {self.groups[-1]}, got "
                f"{short_repr(group)}"
            )
        if group in self._running:
            raise UsageError(
                f"expected a receive from solver group {group} before its next command"
            )

    def _start(self, group: int, link: Link, command: int, seed: int = 0) -> None:
        """Send a command to a group; a failure is recorded for `receive`, not raised."""
        self._running[group] = None
        try:
            link.start(command, seed)
        except GroupFailed as failure:
            self._running[group] = str(failure)

    def _has_answered(self, group: int) -> bool:
        """Poll a group with a command under way; return whether it has answered or failed."""
        if self._running[group] is None:
            link = self._links[group]
            assert link is not None
            try:
                if link.done():
                    self._running[group] = ""
            except GroupFailed as failure:
                self._running[group] = str(failure)
        return self._running[group] is not None

    def _drop(self, group: int, reason: str) -> GroupReport:
        """End a group's episode with a warning, and return the report that says so."""
        message = f"episode {self._episodes[group]} of solver group {group} is dropped: {reason}"
        self._in_episode.remove(group)
        self.dropped += 1
        _warn(message)
        return GroupReport(group, {}, reward=0.0, terminated=False, truncated=True, dropped=message)

    # Groups that start and fail.

    def _plan(
        self, learners: list[int], solvers: Any, spares: int, command: Any, count: int | None
    ) -> list[int]:
        """Check the arguments, and set `count` and `groups`. Return the solver's ranks.

        learners: the learner's ranks in MPI_COMM_WORLD. For the other arguments see the class.

        Raises: UsageError.
        """
        others = set(range(self.MPI.COMM_WORLD.size)) - set(learners)
        ranks: list[Any]
        if solvers is None:
            ranks = sorted(others)
        elif isinstance(solvers, Iterable):
            ranks = list(solvers)
        else:
            ranks = [None]  # refused below
        self._uninvited = sorted(others.intersection(ranks) or others)
        require(
            group_size=(self.group_size, integer(1, MAX_RANKS)),
            spares=(spares, integer(0, MAX_RANKS)),
        )
        require(timeout_s=(self.timeout_s, number(above=0)), limit=(self.limit, number(above=0)))
        self._command = _checked_command(command)
        if not others.issuperset(ranks) or len(set(ranks)) < len(ranks):
            raise UsageError(
                "solvers: expected distinct ranks of MPI_COMM_WORLD outside the learner, got "
                f"{short_repr(solvers)}"
            )
        if not ranks and (count is None or not self._command):
            raise UsageError(
                "expected solver ranks in the job, got none; start it as mpirun -n 1 python "
                "learner.py : -n 4 ./solver, or give command and count"
            )
        if len(ranks) % self.group_size:
            raise UsageError(
                f"expected a multiple of group_size={self.group_size}, got "
                f"{counted(len(ranks), 'solver rank')}"
            )
        require(count=(1 if count is None else count, integer(1, MAX_RANKS)))
        if ranks:
            self.count = len(ranks) // self.group_size - spares * self.comm.size
        else:
            self.count = count or 0
        if count not in (None, self.count):
            raise UsageError(
                f"count: expected the job's {counted(max(0, self.count), 'group')}, got {count}; "
                "leave count out"
            )
        if self.count < self.comm.size:
            raise UsageError(
                f"expected {counted(1 + spares, 'solver group')} for each of "
                f"{counted(self.comm.size, 'learner rank')}, got "
                f"{self.count + spares * self.comm.size} in all; start more solver ranks"
            )
        self.groups = range(self.count)[self.comm.chunk(self.count)]
        self._episodes = dict.fromkeys(self.groups, 0)
        return [int(rank) for rank in ranks]

    def _connect(self, ranks: list[int], spares: int) -> list[layout.SolverArray]:
        """Connect with this rank's groups and spare groups, and return their arrays."""
        first_spare = self.count + spares * self.comm.rank
        size = self.group_size
        group_ids = [*self.groups, *range(first_spare, first_spare + spares)]
        members = {group: ranks[group * size : (group + 1) * size] for group in group_ids}
        self._uninvited = []
        if ranks:
            self._invite(members)
            links = [self._join(group, members[group]) for group in group_ids]
        else:
            links = [self._spawn(group) for group in group_ids]
        for link in links:
            try:
                link.handshake(self.limit)
            except GroupFailed as failure:
                raise RankFailed(
                    f"{link.name} failed before its first exchange: {failure}"
                ) from None
            layout.require_equal(links[0].arrays, link.arrays, links[0].name, link.name)
        # The links of the spare groups follow those of `groups`.
        self._links = dict(zip(self.groups, links, strict=False))
        self._spares = links[len(self.groups) :]
        return links[0].arrays

    def _invite(self, members: dict[int, list[int]]) -> None:
        """Tell each solver rank its group, and wait until all have accepted.

        Raises: StallError, UsageError.
        """
        world = self.MPI.COMM_WORLD
        requests = {}
        versions = {rank: np.zeros(1, np.int64) for ranks in members.values() for rank in ranks}
        for group, ranks in members.items():
            invitation = protocol.message_of(VERSION, group, ulfm.enabled(), *ranks)
            for rank in ranks:
                requests[rank] = [
                    world.Isend(invitation, rank, TAG),
                    world.Irecv(versions[rank].view(np.uint8), rank, TAG),
                ]

        def absent() -> list[str]:
            return [
                str(rank) for rank, pair in requests.items() if not self.MPI.Request.Testall(pair)
            ]

        try:
            accepted = protocol.wait_until(lambda: not absent(), self.timeout_s)
        except self.MPI.Exception:
            raise RankFailed("a solver rank died before it connected") from None
        if not accepted:
            self._uninvited = list(requests)
            self._unanswered = requests  # MPI still owns the requests' buffers
            raise StallError(
                f"the ranks {name_list(absent())} of the job did not call hpcai_connect within "
                f"{self.timeout_s:g} s; if they are not solver ranks, give solvers="
            )
        other_versions = {int(version[0]) for version in versions.values()} - {VERSION}
        if other_versions:
            raise UsageError(
                f"expected a solver with protocol {VERSION}, got {other_versions.pop()}; compile "
                "it with this version's hpcai.h"
            )

    def _join(self, group: int, ranks: list[int]) -> Link:
        """Make the communicator of this rank and a group's solver ranks, and return its link."""
        world = self.MPI.COMM_WORLD
        with deadlines.collective_deadline(
            f"the connection with solver group {group}", 1, self.timeout_s
        ):
            comm = world.Create_group(world.Get_group().Incl([world.rank, *ranks]), TAG + 1)
        return self._new_link(comm, group, spawned=False)

    def _new_link(self, comm: Any, group: int, spawned: bool) -> Link:
        self._connected = [link for link in self._connected if not link.ended]
        self._connected.append(Link(comm, f"solver group {group}", self.timeout_s, spawned))
        return self._connected[-1]

    def _spawn(self, group: int) -> Link:
        """Start a group by `command`. Raises: LaunchError."""
        program, *arguments = self._command
        info = self.MPI.Info.Create({"wdir": os.getcwd()})
        try:
            with deadlines.collective_deadline(
                f"the start of solver group {group}", RanksLost.exit_code, self.timeout_s
            ):
                intercomm = self.MPI.COMM_SELF.Spawn(program, arguments, self.group_size, info)
            link = self._new_link(intercomm, group, spawned=True)
            invitation = protocol.message_of(VERSION, group, ulfm.enabled())
            for rank in range(self.group_size):
                intercomm.Send(invitation, rank, TAG)
        except self.MPI.Exception as error:
            reason = error.Get_error_string().splitlines()[0]
            raise LaunchError(
                f"MPI_Comm_spawn could not start {program} ({reason}); it needs free slots in the "
                "job"
            ) from None
        finally:
            info.Free()
        return link

    def _replace(self, group: int) -> Link:
        """Return a spare or a new group in place of a failed one. Raises: RanksLost."""
        if self._spares:
            link = self._spares.pop(0)
        elif self._command:
            link = self._respawn(group)
        else:
            raise RanksLost(
                f"solver group {group} has failed, and there is no spare group left, and no "
                "command to start one; give spares= or command="
            )
        link.name = f"solver group {group}"
        self._links[group] = link
        return link

    def _respawn(self, group: int) -> Link:
        """Start a new group by `command`, in up to MAX_STARTS attempts. Raises: RanksLost."""
        for _ in range(MAX_STARTS):
            link = None
            time.sleep(ulfm.QUIET_S)  # the failed group's other ranks have only just ended
            try:
                link = self._spawn(group)
                link.handshake(self.limit)
                layout.require_equal(
                    self._arrays, link.arrays, "the first groups", f"the new {link.name}"
                )
                return link
            except (GroupFailed, LaunchError, UsageError) as failure:
                reason = str(failure)
                if link is not None:
                    self._give_up(link, reason)
        raise RanksLost(
            f"solver group {group} has failed, and {MAX_STARTS} new groups failed too, the last "
            f"because {reason}"
        )

    def _give_up(self, link: Link, failure: str) -> None:
        """End a failed group. Raises: RankFailed if the job cannot continue without it."""
        if not ulfm.enabled():
            self._abort_code = RankFailed.exit_code
            raise RankFailed(
                f"{link.name} has failed: {failure}; under Open MPI 5's mpirun --with-ft ulfm it "
                "would be replaced"
            )
        link.abandon()

    # Shutdown.

    @contextlib.contextmanager
    def _ending_job_on_error(self) -> Iterator[None]:
        """If the body raises, end the solver ranks at exit: they would wait forever."""
        try:
            yield
        except BaseException as error:
            has_solvers = self._uninvited or self._connected
            self._abort_code = getattr(error, "exit_code", 1) if has_solvers else 0
            self._closed = True
            raise

    def _at_uncaught_error(self, *error: Any) -> None:
        """End the solver ranks before an uncaught error ends the learner.

        If the job survives failures, an abort ends only the learner. With the solver ranks gone
        first, the learner's exit code becomes the job's.
        """
        if os.getpid() == self._pid and not self.MPI.Is_finalized():
            self._dismiss()
        self._excepthook(*error)

    def _dismiss(self) -> None:
        """Abandon the connected groups; on rank 0, also tell uninvited solver ranks to quit."""
        for link in self._connected:
            if not link.ended:
                link.abandon()
        if getattr(self.comm, "rank", 0) == 0:
            for rank in self._uninvited:
                # An invitation with version 0 tells a solver rank to quit.
                with contextlib.suppress(self.MPI.Exception):
                    self.MPI.COMM_WORLD.Send(protocol.message_of(0, 0, 0), rank, TAG)
        self._closed = True
        self._uninvited = []

    def _at_exit(self) -> None:
        """Close the channel at exit. After a failure, dismiss the solvers or abort the job."""
        if os.getpid() != self._pid or self.MPI.Is_finalized():
            return
        try:
            self.close()
        except RankFailed as error:
            _warn(str(error))
        if self._abort_code and ulfm.enabled():
            self._dismiss()
        elif self._abort_code:
            flush()
            # Launchers drop output that they have not read. Rank 0 aborts first.
            time.sleep(0.3 if getattr(self.comm, "rank", 0) == 0 else 1.0)
            self.MPI.COMM_WORLD.Abort(self._abort_code)


def _checked_command(command: Any) -> list[str]:
    """Return a command with the absolute path of its program; empty for None.

    Raises: UsageError.
    """
    if command is None:
        return []
    is_list = isinstance(command, (list, tuple))
    if not (is_list and command and all(isinstance(word, (str, os.PathLike)) for word in command)):
        raise UsageError(
            f"command: expected a list such as ['./solver', 'case.toml'], got {short_repr(command)}"
        )
    program, *arguments = map(os.fspath, command)
    path = shutil.which(program)
    if path is None:
        raise UsageError(f"command: expected an executable program, got {short_repr(program)}")
    return [os.path.abspath(path), *arguments]


def _warn(message: str) -> None:
    with ignoring_write_errors("stderr"):
        log.warn(message)

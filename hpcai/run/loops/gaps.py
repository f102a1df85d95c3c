"""Lets the code between loops see, in a resume, the state that it saw the first time.

A *gap* is the code between two loops, or before the first loop of an epoch. A resume runs it again,
and it may save or evaluate the model. So the checkpoint from before a gap stays, and a resume
*rewinds* the tracked objects to it. No checkpoint stays for a gap that is empty, or that asks
`Run.is_catching_up`: the program's bytecode shows both.
"""

from __future__ import annotations

import contextlib
import dis
import functools
from collections import defaultdict
from collections.abc import Iterable, Sequence
from types import CodeType, FrameType, FunctionType
from typing import Any, NamedTuple

from hpcai.checkpoint import finding, format, naming
from hpcai.comm import votes
from hpcai.errors import CheckpointError, UsageError
from hpcai.run.job import Job
from hpcai.run.loops import call_site
from hpcai.run.loops.loop_record import LoopRecord
from hpcai.run.tracked.state import TrackedState

Calls = tuple[tuple[CodeType, int], ...]
"""The code and the offset of each call from `with Run` to a loop."""

GUARD = "is_catching_up"

ALWAYS_KEPT = 3
MAX_KEPT = 100
MAX_KEPT_BYTES = 4 << 30
"""The limits of the checkpoints that stay for gaps. A plain outer loop has one for each round."""

_ADVICE = (
    "put the code between the loops under `if not run.is_catching_up` as far as it saves or "
    "evaluates, or write the outer loop as `for item in run.epochs(...)`"
)


class GapCode(NamedTuple):
    """Whether a gap calls, assigns or decides anything, and the names in its statements."""

    has_effect: bool
    names: frozenset[Any]


class Gaps:
    """The gaps of a program. Its methods are collective.

    Attributes:
        is_guarded: whether the program has read `Run.is_catching_up` since the last loop.
        has_overflowed: whether the limits were passed, so that no checkpoint stays for a gap.
        rebound: the tracked names to which steps have given new values.
        rewound_step: the step of the state that the program sees; None: the resumed checkpoint's.
    """

    def __init__(self, job: Job, tracked: TrackedState):
        self.is_guarded = False
        self.has_overflowed = False
        self.rebound: set[str] = set()
        self.rewound_step: int | None = None
        self._job = job
        self._tracked = tracked
        self._identities: dict[str, int] = {}  # of the tracked values, at the loop's start

    def note_rebound(self) -> None:
        """Note the names to which the steps give new values. Not collective."""
        values = self._tracked.values
        self.rebound |= {name for name, old in self._identities.items() if id(values[name]) != old}
        self.is_guarded = False  # a step is no gap

    def note_values(self) -> None:
        """Note the tracked values, as a loop begins. Not collective."""
        self.is_guarded = False
        self._identities = {name: id(value) for name, value in self._tracked.values.items()}

    def keep_for(
        self, loop: LoopRecord, gap: GapCode, caller: FrameType, others: Sequence[LoopRecord]
    ) -> None:
        """Decide whether the checkpoint before a new loop stays. `others` are the run's records.

        Raises: UsageError if the gap reads a value that a resume cannot rewind.
        """
        job = self._job
        comm = job.comm
        if job.saver is None or not job.step or self.has_overflowed:
            return
        is_guarded = votes.any_true(comm, self.is_guarded or GUARD in gap.names)
        if is_guarded or not votes.any_true(comm, gap.has_effect):
            return
        if loop.number and (name := votes.first(comm, self._rebound_within(gap, caller))):
            raise UsageError(
                f"the code before {loop} reads {name}, to which the steps assign new values, so a "
                f"resume would give that code a later {name}; {_ADVICE}"
            )
        loop.follows_code = True
        count = len(steps_to_keep(others))
        nbytes = count * comm.allreduce(job.saver.image_bytes)
        if count > MAX_KEPT or (count > ALWAYS_KEPT and nbytes > MAX_KEPT_BYTES):
            self.has_overflowed = True
            for record in others:
                record.follows_code = False
            job.events.warn(
                f"The run cannot keep a checkpoint for each of its {count} finished loops, so it "
                f"will refuse to run the code between them again in a resume. To resume, {_ADVICE}."
            )

    def _rebound_within(self, gap: GapCode, caller: FrameType) -> str:
        """Return a rebound name that a gap reads, itself or in a function that it calls; or ""."""
        variables = caller.f_globals | call_site.variables_of(caller)
        names = set(gap.names)
        for function in map(variables.get, gap.names):
            if type(function) is FunctionType:
                names.update(function.__code__.co_names, function.__code__.co_freevars)
        read = [variables[name] for name in names & variables.keys()]
        for name in sorted(self.rebound & self._tracked.values.keys()):
            value = self._tracked.values[name]
            # Equal integers may be one object, so they are only known by their name.
            if name in names or (type(value) is not int and id(value) in map(id, read)):
                return name
        return ""

    def rewind(self, following: LoopRecord | None, calls: Calls = ()) -> None:
        """Give the program the state from before the next loop of the checkpoint, if there is one.

        Raises: CheckpointError if that state is gone, unless the program has a guard.
        """
        if following and following.follows_code and self._load(following.first_step):
            return
        # Without its checkpoint, the start of an epoch sees the state of the epoch's middle.
        if following and following.number and (following.follows_code or self.has_overflowed):
            is_guarded = self.is_guarded or has_guard(calls)
            if not votes.any_true(self._job.comm, is_guarded):
                raise CheckpointError(
                    "expected the checkpoint of each finished loop, for the code that follows it, "
                    f"got none from before {following}; {_ADVICE}"
                )
        if self.rewound_step is not None:
            self._tracked.rewind(None, bool(self._job.source.origin))
            self.rewound_step = None

    def _load(self, step: int) -> bool:
        """Rewind to a checkpoint of this run, or of the one at which it has begun, if intact."""
        job = self._job
        for location in filter(None, [job.folder and str(job.folder.location), job.origin]):
            with contextlib.suppress(format.BrokenCheckpoint):
                if step != self.rewound_step:
                    reader = job.comm.on_root(functools.partial(_open, location, step))
                    self._tracked.rewind(reader, bool(job.source.origin))
                    self.rewound_step = step
        return step == self.rewound_step


def has_guard(calls: Calls) -> bool:
    """Return whether a function on the way to a loop asks `Run.is_catching_up`."""
    return any(GUARD in code.co_names for code, _ in calls)


def _open(location: str, step: int) -> format.CheckpointReader:
    store, _ = finding.resolve(location)
    return format.open_checkpoint(store, naming.name_of(step))


def steps_to_keep(records: Iterable[LoopRecord]) -> list[int]:
    """Return the steps of the checkpoints to which a resume rewinds."""
    return sorted({record.first_step for record in records if record.follows_code})


def calls_of(caller: FrameType, entered: call_site.CallStack) -> Calls:
    """Return the calls that lead to a loop. `entered` is the stack of `with Run`."""
    calls = [(frame.f_code, frame.f_lasti) for frame in call_site.frames_of(caller, entered)]
    return tuple(reversed(calls))


# Cached, since an outer loop asks in every iteration, and each answer disassembles functions.
@functools.lru_cache(64)
def code_between(before: Calls, after: Calls) -> GapCode:
    """Return what may run between two loops. In doubt it takes too much, which costs only room."""
    is_forward = [offset for _, offset in before] < [offset for _, offset in after]
    calls_by_code = defaultdict(list)
    for code, offset in (*before, *after):
        calls_by_code[code].append(offset)
    effects = 0
    names: set[Any] = set()
    is_called = False  # whether the gap calls this function, or returns from it
    for code, calls in calls_by_code.items():
        instructions = list(dis.get_instructions(code))
        bounds = list(calls)
        for jump in () if is_forward else instructions:
            if "BACKWARD" in jump.opname and jump.argval < min(calls) < jump.offset:
                bounds += jump.argval, jump.offset
        first, last = (0, len(code.co_code)) if is_called else (min(bounds), max(bounds))
        is_called |= first < last
        passing = [_instruction_at(instructions, call) for call in calls]
        span = [one for one in instructions if first <= one.offset <= last and one not in passing]
        for call in (offset for inner, offset in (before[-1], after[-1]) if inner is code):
            body = body_after(code, call)
            # The body of `Run.epochs` holds the other loop, and so the gap.
            if not any(other in body for other in calls):
                span = [one for one in span if one.offset not in body]
        effects += sum(map(_effect_of, span))
        # A value that is only passed on to the next loop or to `track` is not read.
        passing += [one for one in span if one.argval == "track" or "RETURN" in one.opname]
        lines = set(map(call_site.line_of, passing))
        for one in (one for one in span if call_site.line_of(one) not in lines):
            # From Python 3.13 on, one instruction may name two variables.
            names.update(one.argval if type(one.argval) is tuple else [one.argval])
    return GapCode(effects > 0, frozenset(names))


def calls_later_loop(calls: Calls, of_epochs: Calls) -> bool:
    """Return whether the body of `Run.epochs` names a loop after this call."""
    code, start = of_epochs[-1]
    body = range(dict(calls).get(code, start), body_after(code, start).stop)
    names = (one.argval for one in dis.get_instructions(code) if one.offset in body)
    return any(name in ("batches", "steps", "repeat", "epochs") for name in names)


def _effect_of(instruction: dis.Instruction) -> int:
    """Count calls, assignments and branches, less those that a `for` over a range brings along."""
    is_builtin = instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME")
    if instruction.opname == "FOR_ITER" or (is_builtin and instruction.argval in ("range", "len")):
        return -1
    return instruction.opname.startswith(("CALL", "STORE", "POP_JUMP", "DELETE"))


@functools.lru_cache(64)
def body_after(code: CodeType, call: int) -> range:
    """Return the offsets from a call to the end of the `for` that iterates over its result."""
    for one in dis.get_instructions(code):
        # POP_TOP ends a statement that uses the result up, such as a call of `Run.repeat`.
        if one.offset > call and one.opname in ("FOR_ITER", "POP_TOP"):
            return range(call + 1, one.argval or 0)
    return range(0)


def _instruction_at(instructions: list[dis.Instruction], offset: int) -> dis.Instruction:
    """Return the instruction of a frame's f_lasti, which may point into its caches."""
    return [one for one in instructions if one.offset <= offset][-1]

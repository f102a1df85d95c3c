"""Which collectives run, and in which order: those that all ranks have asked for by name, in whatever order they asked.

There is no thread for it. Calls wait in a table until a rank needs the result of one. Then it meets the other ranks, which come
as soon as they need a result too; they compare their tables and run what all have.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from hpcai.comm import checks as calls
from hpcai.comm import job
from hpcai.comm.communicator import Communicator
from hpcai.errors import HpcaiError, RankFailed, RankMismatch, StallError, UsageError
from hpcai.torch.group import Group
from hpcai.torch.horovod import timeline
from hpcai.torch.horovod.kinds import Kind

WAITS, LOOKS, JOINED = "waits", "looks", "joined"
"""Why a rank meets the others: it needs a result, asks whether it is there, or has no more calls of its own."""


class Refused(UsageError, ValueError):
    """An argument that is invalid, for which programs for Horovod expect a ValueError."""


class NotAlike(RankMismatch, RuntimeError):
    """Ranks ask for different things by one name, or wait for different ones. Programs for Horovod expect a RuntimeError."""


class Call:
    """A collective that this rank has asked for, and what came of it: results, a tensor for each of `tensors`, or an error.

    how: arguments that are the same on all ranks, as the operation.
    """

    def __init__(self, name: str, kind: Kind, how: Any, tensors: Sequence[torch.Tensor]):
        self.name, self.kind, self.how, self.tensors, self.asked_ns = name, kind, how, tensors, time.time_ns()
        self.form = (kind.name, how, tuple((x.dtype, tuple(x.shape[kind.ragged :]), _sparse(x)) for x in tensors))
        self.results: Sequence[torch.Tensor] | None = None
        self.error: HpcaiError | None = None


class Told(NamedTuple):
    """What a rank says to the others: why it has come, for which call, and what its table has, by name."""

    why: str
    wanted: str
    forms: dict[str, Any]


def _sparse(x: torch.Tensor) -> int:
    """Over how many dimensions a tensor is sparse; 0 if it is dense."""
    return x.sparse_dim() if x.is_sparse else 0


@functools.lru_cache(maxsize=1 << 14)
def _mark(name: str, form: Any) -> int:
    """A call as a number, which is the same on all ranks that ask for the same."""
    return int.from_bytes(hashlib.blake2b(repr((name, form)).encode(), digest_size=8).digest(), "little")


class Negotiation:
    """The calls of a group of ranks that have not run."""

    def __init__(self, comm: Communicator):
        self.group = Group(comm, None, owns=False)
        self.wanted = ""
        self._calls: dict[str, Call] = {}
        self._unnamed: Counter[str] = Counter()
        self._joins, self._here = 0, list(range(comm.size))
        self._came_ns = np.zeros(comm.size, np.uint64)

    def ask(self, kind: Kind, how: Any, tensors: Sequence[torch.Tensor], name: str | None = None) -> Call:
        """Put a call into the table. Calls without a name meet in the order in which they come. Calls of two kinds may have one
        name. Raises: Refused.
        """
        if name is None:
            self._unnamed[kind.name] += 1
            name = f"noname.{self._joins}.{self._unnamed[kind.name]}"
        name = f"{kind.name}.{name}"
        if name in self._calls:
            raise Refused(f"{kind.name}: a call named {name!r} has not ended; give another name, or synchronize it first")
        made = self._calls[name] = Call(name, kind, how, tensors)
        return made

    def wait(self, call: Call) -> Sequence[torch.Tensor]:
        """Return the results of a call, once all ranks have asked for it. Raises: its error."""
        while not self._ended(call):
            self._meet(WAITS, call.name)
        if call.error is not None:
            raise call.error
        assert call.results is not None
        return call.results

    def look(self, call: Call) -> bool:
        """Whether a call has ended, after one meeting with the other ranks."""
        if not self._ended(call):
            self._meet(LOOKS, call.name)
        return self._ended(call)

    def join(self) -> int:
        """Take part in the others' sums, with zeros, until all ranks have come here; returns the last one."""
        before = self._joins
        while self._joins == before:
            last = self._meet(JOINED, "join")
        return last

    def _ended(self, call: Call) -> bool:
        return call.results is not None or call.error is not None

    def _meet(self, why: str, wanted: str) -> int:
        """Meet the other ranks, and run what all of them have asked for; returns the last rank to join, once all have."""
        comm, self.wanted = self.group.entered(), wanted
        try:
            asked = 0 if why == JOINED else sum(_mark(*one) for one in self._asked().items()) % (1 << 64)
            told = np.zeros((comm.size, 2), np.uint64)
            told[comm.rank] = asked, time.time_ns()
            comm.allgather(told)
            marks, self._came_ns = told.T
            timeline.met()
            if marks[0] and (marks == marks[0]).all():
                self._run([self._calls.pop(name) for name in sorted(self._calls)])
                return -1
            return self._compare(comm.allgather_object(Told(why, wanted, self._asked())))
        except (StallError, RankFailed) as error:
            raise type(error)(f"in need of {wanted!r}: {error}") from error

    def _asked(self) -> dict[str, Any]:
        return {name: call.form for name, call in self._calls.items()}

    def _compare(self, told: list[Told]) -> int:
        """Run what all ranks have that have not joined, in the order of the first of them."""
        here = [rank for rank, one in enumerate(told) if one.why != JOINED]
        if not here:
            last, self._here = max(self._here), list(range(len(told)))
            self._joins += 1
            self._unnamed.clear()
            return last
        self._here = here
        ready = [name for name in told[here[0]].forms if all(name in told[rank].forms for rank in here)]
        if not ready and all(told[rank].why == WAITS for rank in here):
            raise self._shared(NotAlike(_in_vain(told, here)))
        run = []
        for name in ready:
            call = self._calls.pop(name, None) or _in_place_of(name, told[here[0]].forms[name])
            if (problem := _problem(name, told)) is None:
                run.append(call)
            else:
                call.error = self._shared(problem)
        self._run(run)
        return -1

    def _shared(self, error: NotAlike) -> NotAlike:
        """The error, which these ranks have alike: whether they are all ranks of the job, and may end together."""
        error.everywhere = job.has_all(self.group.comm)
        return error

    def _run(self, ready: list[Call]) -> None:
        """Run calls, those of one kind together."""
        for _, several in itertools.groupby(ready, key=lambda call: (call.kind.name, call.how)):
            alike, begun_ns = list(several), time.time_ns()
            try:
                found = alike[0].kind.run(self.group, alike[0].how, [x for call in alike for x in call.tensors])
            except UsageError as error:  # which all ranks have alike, as their calls are
                for call in alike:
                    call.error = error
                continue
            for call in alike:
                call.results, found = found[: len(call.tensors)], found[len(call.tensors) :]
                words = functools.partial(_words, call.form)
                timeline.ran(call.name, call.kind.name, words, call.asked_ns, begun_ns, self._came_ns)


def _in_place_of(name: str, form: Any) -> Call:
    """The call of a rank that has joined: with zeros."""
    kind, how, tensors = form
    return Call(name, Kind.named(kind), how, [_zeros(*form) for form in tensors])


def _zeros(dtype: torch.dtype, shape: tuple[int, ...], sparse: int) -> torch.Tensor:
    """Zeros in the form of another rank's tensor."""
    if not sparse:
        return torch.zeros(shape, dtype=dtype)
    nowhere, nothing = torch.empty(sparse, 0, dtype=torch.int64), torch.empty(0, *shape[sparse:], dtype=dtype)
    return torch.sparse_coo_tensor(nowhere, nothing, shape, check_invariants=True)


def _problem(name: str, told: list[Told]) -> NotAlike | None:
    """The error of a call that all ranks have, but not alike; or that does not go without a rank that has joined."""
    sides: dict[Any, list[int]] = {}
    for rank, one in enumerate(told):
        if name in one.forms:
            sides.setdefault(one.forms[name], []).append(rank)
    if len(sides) > 1:
        apart = _apart([tensors for _, _, tensors in sides])
        shown = "; ".join(f"{calls.name_ranks(ranks)}: {_words(form, apart)}" for form, ranks in sides.items())
        return NotAlike(f"ranks ask for different things by the name {name!r}. {shown}")
    form, ranks = next(iter(sides.items()))
    if len(ranks) < len(told) and not Kind.named(form[0]).takes_zeros(form[1]):
        away = calls.name_ranks([rank for rank in range(len(told)) if rank not in ranks])
        return NotAlike(f"{name!r} is {_words(form)}, which wants all ranks, but {away} joined: only sums and averages go on")
    return None


def _apart(sides: list[Any]) -> list[int]:
    """Which tensors differ; all if the sides have different numbers of them, or the same tensors."""
    found = [i for i, alike in enumerate(zip(*sides, strict=False)) if len(set(alike)) > 1]
    return found if found and len({len(one) for one in sides}) == 1 else list(range(max(map(len, sides))))


def _words(form: Any, which: Sequence[int] = ()) -> str:
    """A form in words, with these of its tensors; default the first."""
    kind, how, tensors = form
    picked = [tensors[i] for i in which or range(len(tensors)) if i < len(tensors)]
    shown = ", ".join(
        f"{'sparse ' if sparse else ''}{str(dtype).removeprefix('torch.')}{list(shape)}"
        for dtype, shape, sparse in picked[: calls.MAX_NAMED_RANKS]
    )
    return f"{kind}{f' {how}' if how is not None else ''} of {shown or 'nothing'}{' ...' * (len(picked) > calls.MAX_NAMED_RANKS)}"


def _in_vain(told: list[Told], here: list[int]) -> str:
    """The error of ranks that all wait, each for a call that another one has not asked for."""
    wanted: dict[str, list[int]] = {}
    for rank in here:
        wanted.setdefault(told[rank].wanted, []).append(rank)
    shown = "; ".join(
        f"{calls.name_ranks(ranks)}: for {name!r}, "
        f"of which {calls.name_ranks([r for r in here if name not in told[r].forms])} did not ask"
        for name, ranks in wanted.items()
    )
    return f"all ranks wait, and none of their calls can begin. {shown}"

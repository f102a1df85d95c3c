"""Runs attempts in a separate process, with limits of time and memory, and records the files that
they write.
"""

from __future__ import annotations

import multiprocessing
import os
import random
import resource
import shutil
import sys
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

from hpcai.errors import HpcaiError
from tests.support.fuzz_inputs.kind import Kind

LIMIT_S = 10.0
MEMORY_BYTES = 512 * 2**20
ADDRESSES_BYTES = 8 * 2**30


class Finding(NamedTuple):
    """What came of one input. fault: what is wrong with hpcai's answer, "" if nothing is."""

    kind: str
    number: int
    description: str
    outcome: str
    fault: str


def findings(name: str, kind: Kind, seed: int, numbers: range, folder: Path) -> Iterator[Finding]:
    """Yield the findings for inputs of these numbers.

    A process that hangs, dies or grows is replaced.
    """
    waiting = list(numbers)
    while waiting:
        ours, theirs = multiprocessing.Pipe()
        worker = multiprocessing.get_context("fork").Process(
            target=_work, args=(theirs, name, kind, seed, waiting, folder)
        )
        worker.start()
        theirs.close()
        try:
            for finding in _receive(ours, name, waiting):
                waiting = [number for number in waiting if number > finding.number]
                yield finding
        finally:
            worker.kill()
            worker.join()


def _receive(pipe: Connection, name: str, waiting: list[int]) -> Iterator[Finding]:
    """Yield findings until the process has tried all inputs; if it hangs or dies, yield a finding
    that says so.
    """
    number = waiting[0]
    description = "not yet made"
    while True:
        if not pipe.poll(LIMIT_S):
            yield Finding(name, number, description, "time", f"not done after {LIMIT_S:g} s")
            return
        try:
            message = pipe.recv()
        except EOFError:
            yield Finding(name, number, description, "end", "the process died")
            return
        if isinstance(message, Finding):
            yield message
            if message.number == waiting[-1] or message.outcome == "memory":
                return
        else:
            number, description = message


def _work(
    pipe: Connection, name: str, kind: Kind, seed: int, numbers: list[int], folder: Path
) -> None:
    os.setsid()
    quiet = os.open(os.devnull, os.O_RDWR)
    for descriptor in (0, 1, 2):
        os.dup2(quiet, descriptor)
    resource.setrlimit(resource.RLIMIT_AS, (ADDRESSES_BYTES, ADDRESSES_BYTES))
    written: list[str] = []
    sys.addaudithook(lambda event, arguments: written.extend(_written(event, arguments)))
    begun_bytes = _most_bytes()
    for number in numbers:
        workdir = folder / f"{name}-{number}"
        workdir.mkdir()
        os.chdir(workdir)
        pipe.send((number, "being made"))
        description = kind.make(random.Random(f"{seed} {name} {number}"), workdir)
        pipe.send((number, description))
        written.clear()
        outcome, value = _attempted(kind, workdir)
        outside = [
            path
            for path in written
            if not Path(os.path.abspath(path)).is_relative_to(workdir) and path != os.devnull
        ]
        grown = _most_bytes() - begun_bytes
        fault = "" if outcome in ("accepted", "refused") else f"{outcome}: {value}"
        if outcome == "refused" and ("\n" in value or len(value) > 2000):
            fault = (
                f"a message of {len(value)} characters and {value.count(chr(10)) + 1} lines: "
                f"{value[:200]!r}"
            )
        if outside:
            fault = f"it wrote {outside[0]}"
        if grown > MEMORY_BYTES:
            outcome = "memory"
            fault = f"it grew by {grown >> 20} MiB"
        if outcome == "accepted" and not fault:
            fault = _wrong(kind, workdir, value)
        os.chdir(folder)
        shutil.rmtree(workdir, ignore_errors=True)
        pipe.send(Finding(name, number, description, outcome, fault))


def _attempted(kind: Kind, workdir: Path) -> tuple[str, Any]:
    try:
        return "accepted", kind.attempt(workdir)
    except (HpcaiError, OSError) as error:  # what the command ends by with one line
        return "refused", str(error)
    except Exception as error:
        trace = error.__traceback__
        while trace is not None and trace.tb_next is not None:
            trace = trace.tb_next
        where = (
            f"{Path(trace.tb_frame.f_code.co_filename).name}:{trace.tb_lineno}"
            if trace is not None
            else "?"
        )
        return "traceback", f"{type(error).__name__} at {where}: {error!s:.200}"


def _wrong(kind: Kind, workdir: Path, value: Any) -> str:
    """Return how an accepted input's value differs from what is right."""
    try:
        truth = kind.truth(workdir)
    except Exception as error:
        return (
            f"it is accepted, but read otherwise it is refused: {type(error).__name__}: "
            f"{error!s:.200}"
        )
    return (
        ""
        if truth is None or truth == value
        else f"it gives {value!r:.200}, where {truth!r:.200} is right"
    )


def _most_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def _written(event: str, arguments: tuple[Any, ...]) -> list[str]:
    """Return the paths that an event of Python's audit changes."""
    if event == "open" and isinstance(arguments[0], (str, bytes)):
        path, mode, flags = arguments
        writes = (
            (flags or 0) & (os.O_WRONLY | os.O_RDWR | os.O_CREAT)
            if mode is None
            else set(mode) & set("wax+")
        )
        # a trial whether a folder can be written, by a file without a name
        makes_none = os.path.isdir(path)
        return [os.fsdecode(path)] if writes and not makes_none else []
    if event in (
        "os.remove",
        "os.mkdir",
        "os.rmdir",
        "os.truncate",
        "shutil.rmtree",
        "os.symlink",
        "os.link",
        "os.rename",
    ):
        return [
            os.fsdecode(path)
            for path in arguments[:2]
            if isinstance(path, (str, bytes, os.PathLike))
        ]
    return []

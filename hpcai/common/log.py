"""Warnings about a run, and the lines of HPCAI_LOG, through the logger "hpcai" and its children.

A program that has configured `logging` gets them there. Otherwise they are printed on stderr. hpcai
adds no handler, and makes a logger only for a line, so a program's configuration may come before or
after `import hpcai`.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from hpcai.common import importing, output

if TYPE_CHECKING:
    import logging

ROOT = "hpcai"

DEBUG, INFO, WARNING, ERROR = 10, 20, 30, 40  # as in `logging`
LEVELS = {"debug": DEBUG, "info": INFO, "warning": WARNING, "error": ERROR}
"""The values of HPCAI_LOG, in any case."""

mpi_rank: int | None = None
"""This process's rank in the job, once MPI has told it."""

_refused_levels: set[str] = set()

P = ParamSpec("P")
T = TypeVar("T")


def advisory(
    fallback: Callable[[], Any] = lambda: None,
) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Mark a function that only serves a warning. If it raises, it returns `fallback()` instead.

    It must make no collective call, since a rank that fails would leave the others waiting there.
    Guard the local part, and let its result or the fallback enter the collective.

    >>> advisory(str)(lambda: f"{1 / 0} is odd")()
    ''
    """

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @functools.wraps(function)
        def guarded(*args: P.args, **kwargs: P.kwargs) -> Any:
            try:
                return function(*args, **kwargs)
            except Exception:
                if logging := sys.modules.get("logging"):
                    logger = logging.getLogger(f"{ROOT}.advisory")
                    with contextlib.suppress(Exception):  # of the program's handlers
                        logger.debug("skipped %s", function.__qualname__, exc_info=True)
                return fallback()

        return guarded

    return decorate


def warn(message: str, program: str = ROOT) -> None:
    """Log a warning of one line.

    `program` is the logger's name, such as "hpcai.export". Never raises for a broken stderr.
    """
    _log(message, program, f"{program}: warning: {message}\n")


def notice(message: str, program: str = ROOT) -> None:
    """Log advice, or a choice made for the user.

    As `warn`, but on stderr the line lacks the word "warning".
    """
    _log(message, program, f"{program}: {message}\n")


notice_once = functools.cache(notice)
"""As `notice`, but a process gives each message only once."""


def info(message: str, *arguments: object, program: str = ROOT, speaks: bool | None = None) -> None:
    """Log what hpcai does, for HPCAI_LOG=info. `message % arguments` is formed only if it is on.

    It imports nothing and never raises, so a signal handler may call it.

    speaks: whether this rank gives the line; by default only the job's rank 0 does. The other
        ranks give it at the level debug.
    """
    with contextlib.suppress(Exception):
        if not is_on(program, speaks):
            return
        text = " ".join((message % arguments if arguments else message).splitlines())
        label = f"[rank {_rank()}]"
        if not _offer_line(f"{label} {text}", program, _level_of_line(speaks)):
            line = f"{timestamp()} {label} {program}: {text}"
            # One write, lest the lines of ranks mix.
            output.write_stderr(line[: output.MAX_WRITE_CHARS - 1] + "\n")


def is_on(program: str = ROOT, speaks: bool | None = None) -> bool:
    """Return whether `info` would give a line. It takes a microsecond: too long for a hot path."""
    try:
        level = _level_of_variable() or _level_of_logger(program)
        return level <= INFO and level <= _level_of_line(speaks)
    except Exception:  # `logging` may be half imported
        return False


def is_silent() -> bool:
    """Return whether HPCAI_LOG turns warnings off."""
    return _level_of_variable() > WARNING


def _rank() -> str:
    return (importing.launcher_rank() or "0") if mpi_rank is None else str(mpi_rank)


def timestamp() -> str:
    """Return the local date and time, to the millisecond."""
    seconds, milliseconds = divmod(time.time_ns() // 10**6, 1000)
    return f"{time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(seconds))}.{milliseconds:03}"


def _level_of_line(speaks: bool | None) -> int:
    if speaks is None:
        speaks = _rank() == "0"
    return INFO if speaks else DEBUG


def _level_of_variable() -> int:
    """Return the level of HPCAI_LOG, or 0. An invalid value only warns: no result depends on it."""
    text = os.environ.get("HPCAI_LOG", "")
    level = LEVELS.get(text.lower(), 0)
    if text and not level and text not in _refused_levels:
        _refused_levels.add(text)
        if _rank() == "0":
            warn(f"HPCAI_LOG is {text!r}, which is ignored; expected debug, info, warning or error")
    return level


def _level_of_logger(program: str) -> int:
    """Return the level that the program has given this logger or a parent, up to "hpcai".

    The root logger's level does not count: with it a program asks for its own lines.
    """
    logging = sys.modules.get("logging")
    while logging and program:
        logger = logging.root.manager.loggerDict.get(program)  # getLogger would make it
        if level := getattr(logger, "level", 0):
            return int(max(level, logging.root.manager.disable + 1))
        program = program.rpartition(".")[0]
    return WARNING


def _offer_line(text: str, program: str, level: int) -> bool:
    """Pass a line to the program's handlers, whatever the loggers' levels; False without any."""
    logging: Any = sys.modules.get("logging")
    if not hasattr(logging, "getLogger"):  # absent, or half imported
        return False
    logger = logging.getLogger(program)
    if logger.disabled:
        return False
    path, line, function, _ = logger.findCaller(stacklevel=3)  # the caller of `info`
    record = logger.makeRecord(program, level, path, line, text, (), None, function)
    if not _has_handler(logger, level):
        return not logger.filter(record)
    logger.handle(record)
    return True


def _log(message: str, program: str, line: str) -> None:
    """Pass `message` to the logger `program`; if no handler takes it, write `line` to stderr."""
    # stderr may be closed, and the program's handlers and filters may raise.
    with contextlib.suppress(Exception):
        if not is_silent() and not _offer_to_logging(message, program):
            output.write_stderr(line)


def _offer_to_logging(message: str, program: str) -> bool:
    """Return whether the program's logging configuration has handled or suppressed the warning."""
    if "logging" not in sys.modules:
        # Nobody has configured it, and not importing it shortens a rank's start.
        return False
    import logging

    logger = logging.getLogger(program)
    if logger.disabled:  # dictConfig and fileConfig do that to all loggers that they do not name
        return False
    if _has_handler(logger, logging.WARNING):
        logger.warning(message, stacklevel=4)  # the caller of `warn` or `notice`
        return True
    # No handler takes it, so the caller prints it, unless a level or a filter suppresses it.
    record = logger.makeRecord(program, logging.WARNING, "", 0, message, (), None)
    passes_filters = logger.isEnabledFor(logging.WARNING) and logger.filter(record)
    return not passes_filters


def _has_handler(logger: logging.Logger | None, level: int) -> bool:
    while logger is not None:
        if any(level >= handler.level for handler in logger.handlers):
            return True
        logger = logger.parent if logger.propagate else None
    return False

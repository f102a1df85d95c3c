"""Warnings about a run, through the logger "hpcai" and its children.

A program that has configured `logging` gets them there. Otherwise they are printed on stderr. hpcai
adds no handler, and makes a logger only for a warning, so a program's configuration may come before
or after `import hpcai`.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from hpcai.core import output

if TYPE_CHECKING:
    import logging

ROOT = "hpcai"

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


def info(message: str, *arguments: object, program: str = ROOT) -> None:
    """Log what hpcai does, for HPCAI_LOG=info. `message % arguments` is formed only if it is on."""
    if logging := sys.modules.get("logging"):
        logging.getLogger(program).info(message, *arguments)


def _log(message: str, program: str, line: str) -> None:
    """Pass `message` to the logger `program`; if no handler takes it, write `line` to stderr."""
    # stderr may be closed, and the program's handlers and filters may raise.
    with contextlib.suppress(Exception):
        if not _offer_to_logging(message, program):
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

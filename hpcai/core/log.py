"""Warnings about a run, through the logger "hpcai" and its children.

A program that has configured `logging` gets them there. Otherwise they are printed on stderr, as "hpcai: warning: ...".
"""

from __future__ import annotations

import logging
import sys

ROOT = "hpcai"


class _StderrUnlessRedirected(logging.Handler):
    """Prints the records that no other handler receives. It looks up sys.stderr each time, since programs replace it."""

    def emit(self, record: logging.LogRecord) -> None:
        if not self._is_redirected(record):
            print(f"{record.name}: {record.levelname.lower()}: {record.getMessage()}", file=sys.stderr, flush=True)

    def _is_redirected(self, record: logging.LogRecord) -> bool:
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None:
            if any(handler is not self and record.levelno >= handler.level for handler in logger.handlers):
                return True
            logger = logger.parent if logger.propagate else None
        return False


logging.getLogger(ROOT).addHandler(_StderrUnlessRedirected())


def warn(message: str, program: str = ROOT) -> None:
    """Log a warning of one line. program: the logger's name, such as "hpcai.export"."""
    logging.getLogger(program).warning("%s", message, stacklevel=2)

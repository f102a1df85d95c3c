"""Collects the lines of HPCAI_LOG in this process."""

import contextlib
import logging
import os
from unittest import mock


@contextlib.contextmanager
def lines_of_log(level="info"):
    """Set HPCAI_LOG, and yield the list of the messages that the logger "hpcai" gets."""
    lines = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    logger = logging.getLogger("hpcai")
    with (
        mock.patch.dict(os.environ, HPCAI_LOG=level),
        mock.patch.multiple(logger, handlers=[handler], propagate=False),
    ):
        yield lines

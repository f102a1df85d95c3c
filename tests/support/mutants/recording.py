"""A plugin of pytest that records each case's time and the probes that it reaches."""

from __future__ import annotations

import os
import pickle
import sys
import time
import zlib
from pathlib import Path

import pytest

from tests.support.mutants.probes import FILE_VARIABLE, MAX_PROBES

# Not for a pytest that a test starts, whose probes count for that test.
IS_NESTED = "PYTEST_CURRENT_TEST" in os.environ
RECORDS = Path(os.environ["MUTANTS_RECORDS"], f"{os.getpid()}-{time.time_ns()}.cases")
PROBES = RECORDS.with_suffix(".probes")
if not IS_NESTED:  # before conftest.py imports hpcai
    PROBES.write_bytes(bytes(MAX_PROBES))
    os.environ[FILE_VARIABLE] = str(PROBES)

_not_passed = set()


def pytest_collection_finish():
    _record("", 0, passed=False)


def pytest_runtest_logreport(report):
    if not report.passed:
        _not_passed.add(report.nodeid)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    began = time.monotonic()
    result = yield
    passed = item.nodeid not in _not_passed
    _record(item.nodeid, time.monotonic() - began, passed)
    return result


def _record(name: str, seconds: float, passed: bool) -> None:
    """Append the fields of a `selection.Case`, and clear the probes."""
    from tests.conftest import LAUNCHED, UNDER_LAUNCHER

    if IS_NESTED:
        return
    with PROBES.open("r+b") as file:
        reached = zlib.compress(file.read(), 1)
        file.seek(0)
        file.write(bytes(MAX_PROBES))
    ranks = LAUNCHED.size if UNDER_LAUNCHER else 0
    start = sys.executable, ranks, os.environ.get("HPCAI_RANKS_PER_NODE", "")
    with RECORDS.open("ab") as file:
        pickle.dump((name, start, seconds, passed, reached), file)

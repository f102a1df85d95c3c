"""pytest under a launcher: `mpirun -n 4 pytest` runs the tests marked `mpi`, on all ranks together.

pytest-mpi supplies the markers; this file enables them automatically. Rank 0 reports; other ranks
report only failures. One rank's failure ends the job, since the other ranks would wait for it in
their next collective. pytest-timeout ends the job if a test is stuck.
"""

from __future__ import annotations

import functools
import gc
import importlib
import logging
import os
import re
import signal
import sys
from pathlib import Path

import hypothesis
import pytest

from hpcai.comm.launch import placement
from hpcai.comm.launch.launcher import launch
from hpcai.comm.watchdog import timeouts
from hpcai.ops import blas, pools, threads
from tests.support import levels, owned

for _package in Path(__file__).parent.glob("support/*/__init__.py"):
    pytest.register_assert_rewrite(f"tests.support.{_package.parent.name}")

LAUNCHED = launch()
UNDER_LAUNCHER = bool(LAUNCHED.name)

# They wait for a scheduler, or launch frameworks. If they came last, the other processes of pytest
# would be idle meanwhile.
LONG_TESTS = (
    "tests/submit/test_restart.py",
    "tests/submit/test_slurm.py",
    "tests/test_pages.py",
    "tests/torch/",
)

# A test that opens an s3:// URL without a server of its own must reach neither a cloud nor a
# machine's metadata service.
os.environ |= {"AWS_EC2_METADATA_DISABLED": "true", "AWS_ENDPOINT_URL": "http://127.0.0.1:9"}

# Tests have more ranks than cores. MPICH and OpenMP would spin on the core that another needs.
os.environ.setdefault("MPIR_CVAR_ENABLE_HEAVY_YIELD", "1")
os.environ.setdefault("GOMP_SPINCOUNT", "1000")

gc.set_threshold(50_000)  # else syntax trees and schedules spend most of their time in collections

hypothesis.settings.register_profile("seeded", derandomize=True, database=None, deadline=None)
hypothesis.settings.load_profile("seeded")


@pytest.hookimpl(trylast=True)
def pytest_configure(config):
    if not UNDER_LAUNCHER:
        return
    config.option.with_mpi = True
    if config.option.basetemp is None:
        config.option.basetemp = str(
            owned.folder("rank", Path(config.rootpath) / ".pytest_cache") / "tmp"
        )
    reporter = config.pluginmanager.getplugin("terminalreporter")
    if LAUNCHED.rank > 0 and reporter is not None:
        reporter._tw._file = open(os.devnull, "w")  # noqa: SIM115


def pytest_ignore_collect(collection_path, config):
    """Skip files of which no test would run: importing them takes longer than many tests."""
    if collection_path.suffix != ".py":
        return None
    selection = config.getoption("-m").split(" and ")
    needed = []
    if UNDER_LAUNCHER:
        needed.append("mark.mpi")
    if "not slow" in selection and not levels.is_in_depth(collection_path):
        needed.append("mark.smoke")
    if "promise" in selection:
        needed.append("mark.promise")
    if "open_mpi" in selection:
        needed.append("mark.open_mpi|ulfm")
    return None if all(re.search(text, collection_path.read_text()) for text in needed) else True


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    cases = yield
    if isinstance(cases, list) and cases:
        levels.mark(cases)
    return cases


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Keep the MPI tests under a launcher, and the others without one. Put long tests first."""
    with_mpi = UNDER_LAUNCHER or config.option.with_mpi or config.option.only_mpi
    selected = []
    deselected = []
    for item in items:
        is_mpi = item.get_closest_marker("mpi") is not None
        if "mpi" in item.keywords and not is_mpi:
            raise pytest.UsageError(
                f"pytest-mpi would skip {item.nodeid} for the word mpi as a folder or a case; "
                "rename that"
            )
        runs = with_mpi if is_mpi else not UNDER_LAUNCHER
        (selected if runs else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    if "slow" in config.getoption("-m").split(" and "):
        selected.sort(key=lambda item: not item.nodeid.startswith(LONG_TESTS))
    items[:] = selected


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup():
    """Begin with the threads that `init` gives, whatever ran before: matmuls round by them."""
    if (blas.threads, threads.team.threads) != _usual_threads():
        blas.limit_threads(_usual_threads()[0])
        threads.limit(_usual_threads()[1])


@functools.cache
def _usual_threads():
    importlib.import_module("numpy")
    pools.fit(pools.CoreShare(placement.cores_per_rank(), defaults=[len(os.sched_getaffinity(0))]))
    return blas.threads or 1, threads.team.threads


@pytest.fixture(autouse=True, scope="module")
def frozen_imports():
    """Spare each later garbage collection the millions of objects of libraries and tests."""
    gc.collect()
    gc.freeze()


HALF_INSTALLED = re.compile(r"could not import '(?!hpcai|tests)(\w+).*?': No module named '(\w+)")


def require_whole(report):
    """Fail where a test would be skipped although its package is installed: an extra lacks what the
    package imports.
    """
    match = HALF_INSTALLED.search(str(report.longrepr)) if report.skipped else None
    if match and match[1] != match[2]:
        report.outcome = "failed"
        report.longrepr = match[0]


def require_promise(report):
    """Fail where the gate would skip the test of a promise, which would then guard nothing."""
    if report.skipped and os.environ.get("PROMISES") == "required":
        report.outcome = "failed"
        report.longrepr = f"expected the test of a promise to run, got {report.longrepr[-1]}"


@pytest.hookimpl(hookwrapper=True)
def pytest_make_collect_report(collector):
    outcome = yield
    report = outcome.get_result()
    require_whole(report)
    if isinstance(collector, pytest.Module) and "mark.promise" in collector.path.read_text():
        require_promise(report)


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item, call):
    outcome = yield
    report = outcome.get_result()
    require_whole(report)
    if item.get_closest_marker("promise"):
        require_promise(report)
    if report.duration > 5 and LAUNCHED.rank == 0 and "SLOW_TESTS_FILE" in os.environ:  # .ci/run
        with open(os.environ["SLOW_TESTS_FILE"], "a") as file:
            print(f"{report.duration:6.0f} s  {item.nodeid}", file=file)
    if UNDER_LAUNCHER and report.failed:
        text = (
            "\n"
            f"[rank {LAUNCHED.rank}] {item.nodeid} failed in {report.when}\n"
            f"{report.longreprtext}\n"
        )
        os.write(2, text.encode())
        from mpi4py import MPI

        MPI.COMM_WORLD.Abort(1)


@pytest.fixture
def comm():
    """All ranks of the launcher, in the opposite order: a rank's number is not the world's."""
    return reversed_world()


@functools.cache
def reversed_world():
    import hpcai

    world = hpcai.init()
    return world.split(0, -world.rank)


@pytest.fixture(autouse=True)
def limits_end_with_their_test(monkeypatch):
    """Restore the timeout: comm.set_timeout applies to all communicators that the process creates
    later.
    """
    monkeypatch.setattr(timeouts.policy, "limit_s", timeouts.policy.limit_s)


@pytest.fixture(autouse=True)
def signals_end_with_their_test():
    """Restore signal handlers: a command in this process ignores signals at its end, and later
    tests' programs would inherit that.
    """
    handlers = {
        number: signal.getsignal(number)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)
    }
    yield
    for number, handler in handlers.items():
        if signal.getsignal(number) is not handler:
            signal.signal(number, handler)


@pytest.fixture(autouse=True)
def warnings_reach_stderr():
    """Remove the root logger's handlers, which a library may have added in an earlier test: they
    would get hpcai's warnings.
    """
    logging.root.handlers.clear()


@pytest.fixture(autouse=True)
def gpu_work_ends_with_its_test():
    """Finish the late work of the simulated GPU. Its errors fail this test, and not all later ones."""
    yield
    if machine := sys.modules.get("tests.standin.simulated.machine"):
        machine.drain()
        errors = machine.errors[:]
        machine.errors[:] = []
        if errors:
            raise errors[0]


@pytest.fixture
def clean_environment(monkeypatch):
    """No hpcai options from the environment."""
    for name in [name for name in os.environ if name.startswith("HPCAI_")]:
        monkeypatch.delenv(name)


@pytest.fixture
def python():
    return sys.executable

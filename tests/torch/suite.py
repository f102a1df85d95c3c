"""PyTorch's own tests of torch.distributed, from its wheel, on this backend: `python -m
tests.torch.suite --ranks 3 [names]`.

The tests ask for backends by name, so their module is loaded once as for Gloo, and once as for MPI,
for which a few more apply. One job runs one test after the other. When one fails the job ends, and
another one goes on behind it.
`--backend gloo` runs Gloo's tests over Gloo in the same way, for comparison.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import os
import subprocess
import sys
import tempfile
import time
import traceback
import unittest
from datetime import timedelta
from pathlib import Path

from hpcai.comm.launch.launcher import launch
from tests.support import command

TESTS = "torch.testing._internal.distributed.distributed_test"
LIMIT_S = 120

NOT_FOR_US = {
    "test_barrier_timeout_full_group": (
        "expects the text of Gloo's error; ours names the rank that did not come"
    ),
    "test_barrier_timeout_group": "the same",
}
"""Test -> why it does not apply. Tests that need GPUs skip themselves."""


class Ours(str):
    """The name of our backend, which tests that ask for Gloo's take for it."""

    def __eq__(self, other):
        return other in ("gloo", "hpcai")

    def __ne__(self, other):
        return not self == other

    __hash__ = str.__hash__


def loaded(backend, carrier):
    """The module of the tests, as for this backend, on the backend `carrier`."""
    os.environ["BACKEND"] = backend
    spec = importlib.util.find_spec(TESTS)
    # where pickle looks for classes
    module = sys.modules[TESTS] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.BACKEND = Ours("hpcai") if carrier == "hpcai" else carrier
    return module


def cases(carrier):
    """Test -> the class that has it, for all that run under Gloo or MPI."""
    by_name = {}
    for backend in ("mpi", "gloo") if carrier == "hpcai" else ("gloo",):
        module = loaded(backend, carrier)
        kind = type(
            backend,
            (module.TestDistBackend, module.DistributedTest._DistTestBase),
            {"module": module},
        )
        for name in unittest.TestLoader().getTestCaseNames(kind):
            if not getattr(getattr(kind, name), "__unittest_skip__", False):
                by_name[name] = kind
    return dict(sorted(by_name.items()))


def run(kind, name):
    """Run a test on this rank; returns why it was left out, or nothing."""
    import torch.distributed as dist
    from torch.testing._internal.common_distributed import TEST_SKIPS
    from torch.testing._internal.common_utils import set_rng_seed

    import hpcai

    module = kind.module
    module.Barrier.barrier_id = 0
    limit_s = module.CUSTOM_PG_TIMEOUT.get(name, module.default_pg_timeout)
    dist.init_process_group(str(module.BACKEND), timeout=timedelta(seconds=limit_s))
    test = kind(name)
    test.rank = dist.get_rank()
    set_rng_seed(1234)
    # else a rank that skips the test destroys Gloo's group while others still connect
    hpcai.init().barrier()
    try:
        getattr(test, name)()
    except unittest.SkipTest as skipped:
        return str(skipped)
    except SystemExit as ended:
        for skip in TEST_SKIPS.values():
            if skip.exit_code == ended.code:
                return skip.message
        raise
    finally:
        if sys.exc_info()[0] in (None, unittest.SkipTest, SystemExit):
            with contextlib.suppress(AssertionError, ValueError):  # the test has done it
                dist.destroy_process_group()
    return ""


def ranks(names, carrier):
    """Run these tests on all ranks; rank 0 says how they ended, one a line."""
    import hpcai
    import hpcai.torch

    world = hpcai.init()
    os.environ["WORLD_SIZE"] = str(world.size)
    all_cases = cases(carrier)
    # for which tests of groups need 3 ranks instead of 8
    os.environ["BACKEND"] = "mpi" if world.size > 2 else "gloo"
    for name in names:
        os.environ["TEMP_DIR"] = world.on_root(tempfile.mkdtemp)
        for folder in ("barrier", "test_dir"):
            os.makedirs(f"{os.environ['TEMP_DIR']}/{folder}", exist_ok=True)
        if world.rank == 0:
            print(f"begin {name}", flush=True)
        try:
            why = run(all_cases[name], name)
        except BaseException:
            os.write(2, f"[rank {world.rank}] {name}\n{traceback.format_exc()}".encode())
            time.sleep(1)
            os._exit(1)
        whys = world.allgather_object(why)
        if world.rank == 0:
            print(
                f"skip {name}: {'; '.join(sorted(set(filter(None, whys))))}"
                if all(whys)
                else f"ok {name}",
                flush=True,
            )


def job(count, names, log, carrier):
    """Start a job for these tests; returns what became of those that it came to."""
    arguments = "--names", ",".join(names), "--backend", carrier
    process = command.start(
        count,
        *arguments,
        program=("-m", "tests.torch.suite"),
        WORLD_SIZE=str(count),
        GLOO_SOCKET_IFNAME="lo",
    )
    begun = ""
    ended = {}
    try:
        out, err = process.communicate(timeout=LIMIT_S + 20 * len(names))
    except subprocess.TimeoutExpired:
        command.end(process)
        out, err = process.communicate()
    for line in out.splitlines():
        word, _, rest = line.partition(" ")
        if word == "begin":
            begun = rest
        elif word in ("ok", "skip"):
            name, _, why = rest.partition(": ")
            ended[name] = word + (f": {why}" if why else "")
    if begun and begun not in ended:
        ended[begun] = "FAILED"
        with log.open("a") as file:
            file.write(f"\n==== {begun} on {count} ranks\n{err[-6000:]}\n")
    elif not begun:
        raise SystemExit(err)
    return ended


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--backend", choices=("hpcai", "gloo"), default="hpcai")
    parser.add_argument("--names", default="")
    parser.add_argument("--log", type=Path, default=Path("build/torch-suite.log"))
    arguments = parser.parse_args()
    if launch().name:
        ranks(arguments.names.split(","), arguments.backend)
        return
    os.environ["WORLD_SIZE"] = str(arguments.ranks)  # which the tests read when they are loaded
    left_out = NOT_FOR_US if arguments.backend == "hpcai" else ()
    names = (
        arguments.names.split(",")
        if arguments.names
        else [name for name in cases(arguments.backend) if name not in left_out]
    )
    arguments.log.parent.mkdir(exist_ok=True)
    ended = {}
    while left := [name for name in names if name not in ended]:
        ended |= job(arguments.ranks, left, arguments.log, arguments.backend)
    for name, how in sorted(ended.items(), key=lambda entry: entry[1]):
        print(f"{how:8} {name}")
    counts = {
        word: sum(how.startswith(word) for how in ended.values())
        for word in ("ok", "skip", "FAILED")
    }
    print(f"{arguments.ranks} ranks: {counts}")
    sys.exit(counts["FAILED"] > 0)


if __name__ == "__main__":
    main()

"""The warm-up of spare ranks."""

import subprocess
import sys

import pytest

from hpcai.train.optional.elastic import spares
from hpcai.train.setup import memory_check
from tests.support.command import environment
from tests.support.train import planned
from tests.support.train.loop import options

STEPS = """
import sys
from hpcai.comm import threads
from hpcai.train import held_out
from tests.support.train import planned
from hpcai.train.optional.elastic import spares
from hpcai.train.options.parser import parse
from tests.support.train.planned import new_replica
chosen = parse(["--hidden", "24", "--batch", "64", "--elastic", "shrink", "--strategy", sys.argv[1]])
dataset = planned.load_local(chosen)
spares.warm_up(planned.plan_of(chosen, dataset, ranks=2), dataset)
before = set(sys.modules)
held_out.evaluate(new_replica(parse(["--hidden", "24"]), dataset, threads.alone()), dataset)
sys.exit(f"loaded: {new}" if (new := sorted(set(sys.modules) - before)) else 0)
"""


@pytest.mark.slow
def test_the_warm_up_loads_all_that_a_replica_needs():
    for strategy in ("ps:async", "diloco:8"):
        done = subprocess.run(
            [sys.executable, "-c", STEPS, strategy],
            capture_output=True,
            text=True,
            env=environment(),
        )
        assert done.returncode == 0, done.stderr


def test_the_warm_up_is_skipped_if_memory_is_short(tmp_path, monkeypatch):
    chosen = options(tmp_path, "--elastic", "shrink")
    calls = []
    dataset = planned.load_local(chosen)
    monkeypatch.setattr(spares, "new_replica", lambda *arguments: calls.append(arguments))
    for free, rehearsed in ((1 << 40, 1), (1 << 10, 1)):
        monkeypatch.setattr(
            memory_check, "pools", lambda free=free: [memory_check.MemoryPool("here", "here", free)]
        )
        spares.warm_up(planned.plan_of(chosen, dataset), dataset)
        assert len(calls) == rehearsed

"""No start continues another experiment unasked, and no unfinished job ends with 0.

Nor does a history cost a job its furthest state. See job_histories.py and queue_histories.py.

HPCAI_TORTURE sets the number of histories, and HPCAI_TORTURE_SEED the first one's seed.
"""

import os
import subprocess
import sys

import pytest

from tests.run import job_histories, queue_histories
from tests.support import command

FIRST_SEED = int(os.environ.get("HPCAI_TORTURE_SEED", 0))

IN_GATE = {"program": 10, "run": 2, "fit": 2, "solver": 1}
MANY = {"program": 400, "run": 20, "fit": 20, "lightning": 20, "trainer": 50}
MANY |= dict.fromkeys(queue_histories.PROGRAMS, 20)
NEEDS = {"lightning": "lightning", "trainer": "transformers"}

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]


def check(folder, client, seeds):
    pytest.importorskip(NEEDS.get(client, "numpy"))
    histories = queue_histories if client in queue_histories.PROGRAMS else job_histories
    words = [sys.executable, histories.__file__, folder, client, *map(str, seeds)]
    variables = command.environment(OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1")
    done = subprocess.run(command.tied(words), env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.promise
@pytest.mark.parametrize("client", IN_GATE)
def test_a_few_histories(tmp_path, client):
    check(tmp_path, client, range(IN_GATE[client]))


@pytest.mark.parametrize("client", MANY)
def test_many_histories(tmp_path, client):
    count = int(os.environ.get("HPCAI_TORTURE", MANY[client]))
    check(tmp_path, client, range(FIRST_SEED + 100, FIRST_SEED + 100 + count))

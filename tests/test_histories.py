"""Some of the random histories, and some of the planted missing waits; `make gpu-histories` runs
many.

HPCAI_TORTURE=N runs N.
"""

import os

import pytest

from hpcai.ops import native
from tests.support import device
from tests.support.command import needs_mpirun, run
from tests.support.histories import history, plants

pytestmark = [
    device.only_standin,
    pytest.mark.skipif(not native.is_native(), reason="native kernels are not built"),
    pytest.mark.slow,
    pytest.mark.usefixtures("clean_environment"),
]

HISTORIES = int(os.environ.get("HPCAI_TORTURE", "60"))


@pytest.mark.parametrize("seed", range(HISTORIES))
def test_gpus_give_the_results_of_the_cpu(seed):
    history.check(seed)


@needs_mpirun
def test_on_two_nodes_of_two_processes():
    code, stdout, stderr = run(
        4, "--count", 6, "--first", 7, program=("-m", "tests.support.histories")
    )
    assert code == 0, stderr
    assert "6 histories gave the CPU's results" in stdout


@pytest.mark.parametrize(
    "function", ["SideStream.after", "SideStream.join", "NodeGpus.add", "GpuDestination.join"]
)
def test_a_dropped_wait_shows(function):
    mixes = [seed for seed in range(100) if seed % history.TRAINS_EVERY]
    with (
        plants.ignoring(lambda site: site.endswith(function)),
        pytest.raises(AssertionError, match="history"),
    ):
        for seed in mixes:
            history.check(seed)

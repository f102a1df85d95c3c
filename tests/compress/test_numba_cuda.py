"""The example of a codec in Numba CUDA compiles, equals its oracle, obeys the codecs' laws and
trains.

`make numba-cuda-test` installs numba-cuda for these tests. Without a real GPU, Numba's simulator
runs the kernels.
"""

import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.support import command, device

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        importlib.util.find_spec("numba_cuda") is None, reason="numba-cuda is not installed"
    ),
]
EXAMPLE = Path(__file__).with_name("numba_cuda_example.py")
ORACLE = Path(__file__).with_name("two_bits.py")


def variables(simulated):
    device.library("cupy")
    folders = [str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH", "")]
    if not device.REAL:
        folders.insert(0, device.STANDIN)
    return {"PYTHONPATH": os.pathsep.join(folders), "NUMBA_ENABLE_CUDASIM": str(int(simulated))}


def check(what, simulated):
    environment = command.environment(**variables(simulated))
    done = subprocess.run(
        [sys.executable, EXAMPLE, what],
        env=environment,
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stderr


def test_numba_cuda_compiles_the_kernels():
    check("compile", simulated=False)


def test_the_codec_equals_its_oracle_and_obeys_the_laws():
    check("laws", simulated=not device.REAL)


@command.needs_mpirun
def test_two_ranks_on_gpus_train_as_with_the_oracle_on_cpus(tmp_path):
    def metrics(name, codec):
        flags = (
            f"--model softmax --steps 3 --compress {codec}:make --compress-smallest 1 --device "
            f"{name}"
        )
        code, _, err = command.run(
            2, *flags.split(), "--run-dir", tmp_path / name, limit=300, **variables(not device.REAL)
        )
        assert code == 0, err
        lines = map(json.loads, (tmp_path / name / "metrics.jsonl").read_text().splitlines())
        return [(line["loss"], line["grad_norm"]) for line in lines]

    on_gpus = metrics("cuda", EXAMPLE)
    assert len(on_gpus) == 3
    np.testing.assert_allclose(on_gpus, metrics("cpu", ORACLE), rtol=1e-4)

"""Steps of split and sharded models on 2 simulated nodes with 2 GPUs each, under a CUDA-aware MPI."""

import json
import sys
from pathlib import Path

import numpy as np
import pytest

from hpcai.train import loop
from tests.support import device
from tests.support.command import needs_mpirun, run
from tests.support.train.loop import final, options
from tests.train.golden import TEXT

pytestmark = [needs_mpirun, device.only_standin, pytest.mark.slow]

MLP = "--model mlp --hidden 16 --batch 8 --bucket-bytes 1000"
GPT = "--data text:TEXT --layers 2 --width 16 --heads 4 --context 4 --batch 4 --tied"
RUNS = {
    "ZeRO-1": f"{MLP} --zero 1 --redundancy 1",
    "ZeRO-2": f"{MLP} --zero 2",
    "ZeRO-3": f"{MLP} --zero 3",
    "tp": f"{GPT} --mesh tp=4",
    "tp of an mlp": f"{MLP} --hidden 17,16 --mesh tp=4",
    "tp of an mlp in bf16": f"{MLP} --hidden 17,16 --mesh tp=2 --dtype bf16",
    "pp": f"{GPT} --mesh pp=4 --micro-batches 4",
    "tp and pp in bf16": f"{GPT} --mesh tp=2,pp=2 --micro-batches 2 --dtype bf16",
}
"""tp=4 and pp=4 have neighbors on the node and on the other node."""

STEPS = 4
WARM_STEPS = 2

NUMBERS_BYTES = 64
"""What a step may copy to the host in all: the loss, the norm and the like.

The smallest activation has 128 bytes.
"""


def train_all():
    """Run on 4 ranks. Train on CPUs and on GPUs, and write each rank's calls of CUDA for each step."""
    import hpcai

    comm = hpcai.init()
    folder = Path(sys.argv[1])
    device.library("cupy")
    step = loop._step
    steps = []

    def counted(*arguments):
        with device.calls() as calls:
            result = step(*arguments)
        steps.append(calls)
        return result

    loop._step = counted
    for name, flags in RUNS.items():
        arguments = [
            *flags.replace("TEXT", str(folder / "text")).split(),
            "--steps",
            str(STEPS),
            "--optimizer",
            "momentum",
        ]
        for place in ("cpu", "cuda"):
            steps.clear()
            loop.fit(options(folder, *arguments, "--device", place, run=f"{name} {place}"), comm)
        (folder / f"{name} {comm.rank}.json").write_text(json.dumps(steps))


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("trained")
    (folder / "text").write_bytes(TEXT[:200])
    program = ("-c", f"import {__name__} as tests; tests.train_all()")
    variables = {"HPCAI_RANKS_PER_NODE": "2", "HPCAI_GPU_MPI": "1", "STANDIN_FAULTS": "aware"}
    code, _, errors = run(4, folder, program=program, limit=280, **variables)
    assert code == 0, errors
    return folder


def steps_of(folder, name):
    """Return the calls of each step of each rank."""
    by_rank = [json.loads((folder / f"{name} {rank}.json").read_text()) for rank in range(4)]
    assert all(len(steps) == STEPS for steps in by_rank)
    return [[list(map(device.Call._make, calls)) for calls in steps] for steps in by_rank]


@pytest.mark.parametrize("name", RUNS)
def test_no_array_is_copied_to_the_host_and_nothing_is_allocated(trained, name):
    for steps in steps_of(trained, name):
        for calls in steps[WARM_STEPS:]:
            assert any(call.kind == "kernel" for call in calls)
            assert sum(call.nbytes for call in calls if call.kind == "to host") <= NUMBERS_BYTES
            assert not [call for call in calls if call.kind == "allocation"]


@pytest.mark.parametrize("name", RUNS)
def test_the_host_waits_only_on_events(trained, name):
    for steps in steps_of(trained, name):
        for calls in steps[WARM_STEPS:]:
            waits = {call.name for call in calls if call.kind in ("wait", "poll")}
            assert waits <= {"event", "polling"}


@pytest.mark.parametrize("name", RUNS)
def test_losses_and_parameters_are_those_of_the_cpu(trained, name):
    def numbers(place):
        lines = map(
            json.loads, (trained / f"{name} {place}" / "metrics.jsonl").read_text().splitlines()
        )
        return [(line["loss"], line["grad_norm"]) for line in lines]

    tolerance = 3e-2 if "bf16" in name else 1e-4
    assert len(numbers("cuda")) == STEPS
    np.testing.assert_allclose(numbers("cuda"), numbers("cpu"), rtol=tolerance)
    on_gpu, on_cpu = (final(trained, f"{name} {place}")["params"] for place in ("cuda", "cpu"))
    np.testing.assert_allclose(on_gpu, on_cpu, atol=tolerance * np.abs(on_cpu).max())

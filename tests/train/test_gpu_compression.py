"""Training with every codec on 2 nodes of 2 GPUs, with a CUDA-aware MPI: no gradient or payload
reaches the host.
"""

import json
import threading
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.reduce.reducers import by_node
from hpcai.reduce.reducers.codec_table import by_name
from hpcai.train import loop
from tests.support import device
from tests.support.command import needs_mpirun, run
from tests.support.reduce.gpu import NAMES, arrays_in
from tests.support.train.loop import options

STEPS = 5
NUMBERS_BYTES = 24
"""The loss, the norm and the decision of a step."""


def trained(comm, folder, name, device_name):
    """Return the losses of a run, and the calls of CUDA in each of its steps."""
    flags = f"--model mlp --hidden 16 --batch 32 --steps {STEPS} --compress {name} --device {device_name}".split()
    if name not in ("none", "reproducible"):
        flags += ["--compress-smallest", "1"]
    step = loop._step
    steps = []

    def counted(run):
        with device.calls() as calls:
            step(run)
        steps.append(calls)

    run_name = f"{name}-{device_name}".replace(":", "-")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "_step", counted)
        loop.fit(options(folder, *flags, run=run_name), comm)
    lines = comm.on_root((folder / run_name / "metrics.jsonl").read_text).splitlines()
    return [json.loads(line)["loss"] for line in lines], steps


def reduced(comm, name, xp):
    """Return the means, residuals and states of two reductions."""
    gradients = device.on(
        xp, list(np.random.default_rng(comm.rank).standard_normal((2, 1210), np.float32))
    )
    reducer = by_name(name, comm.size)
    state = reducer.init(gradients[0])
    seen = []
    for x in gradients:
        result = reducer.reduce(x, comm, state)
        state = result.state
        seen += [array.tobytes() for array in arrays_in(result)]
    return seen


def with_every_codec(folder):
    """The program of the test."""
    cupy = device.library("cupy")
    comm = hpcai.init()
    by_node.MIN_ELEMENTS_PER_NODE = 256  # so that a small model uses both rails
    for name in NAMES:
        expected, _ = trained(comm, Path(folder), name, "cpu")
        losses, steps = trained(comm, Path(folder), name, "cuda")
        np.testing.assert_allclose(losses, expected, rtol=1e-4, err_msg=name)
        assert reduced(comm, name, cupy) == reduced(comm, name, np), name
        assert len(steps) == STEPS
        for calls in steps[3:]:
            assert max(call.nbytes for call in calls if call.kind == "to host") <= NUMBERS_BYTES, (
                name,
                calls,
            )
            assert not [
                call for call in calls if call.kind == "allocation" and call.name == "device"
            ], (name, calls)
            if name != "reproducible":  # its host decides whether to repeat the step
                waits = [
                    call.thread for call in calls if call.kind == "wait" and call.name != "polling"
                ]
                assert waits in ([], [threading.get_ident()]), (name, calls)


@pytest.mark.slow
@needs_mpirun
@device.only_standin
def test_no_codec_copies_a_gradient_to_the_host_and_all_agree_with_the_cpu(tmp_path):
    program = (
        "from tests.train.test_gpu_compression import with_every_codec; "
        f"with_every_codec({str(tmp_path)!r})"
    )
    settings = {"HPCAI_RANKS_PER_NODE": "2", "HPCAI_GPU_MPI": "1", "STANDIN_FAULTS": "aware"}
    code, _, stderr = run(4, program=("-c", program), limit=600, **settings)
    assert code == 0, stderr

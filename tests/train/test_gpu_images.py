"""A step of cnn and resnet on a GPU: few kernels, none of cupy's, no wait or copy of its own, and
tensor cores with bf16.
"""

import json
from collections import Counter

import numpy as np
import pytest

from hpcai.train import loop
from tests.support import device
from tests.support.train.loop import options, train

pytestmark = [pytest.mark.usefixtures("clean_environment"), pytest.mark.slow]

MODELS = {
    "resnet": ("--model resnet --channels 4,8,16 --blocks 3", 400),
    "cnn": ("--model cnn --channels 4,8", 60),
}
"""Each model's flags, and the most kernels of a step, cuBLAS's among them."""


def run(tmp_path, flags, name):
    """Train four steps, and return their losses and norms."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(18, 12, 10, 3)).astype(np.float32)
    y = np.arange(18) % 2
    np.savez(tmp_path / "images.npz", x_train=x[2:], y_train=y[2:], x_test=x[:2], y_test=y[:2])
    flags += f" --data npz:{tmp_path}/images.npz --batch 2 --steps 4 --optimizer sgd --lr 0.001"
    train(1, options(tmp_path, *flags.split(), run=name))
    lines = map(json.loads, (tmp_path / name / "metrics.jsonl").read_text().splitlines())
    return [(line["loss"], line["grad_norm"]) for line in lines]


def third_step(tmp_path, flags, name):
    """Return the calls of the third step on a GPU, and what `run` returns."""
    device.library("cupy")
    step = loop._step
    steps = []

    def recorded(run):
        with device.calls() as calls:
            step(run)
        steps.append(calls)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "_step", recorded)
        metrics = run(tmp_path, f"{flags} --device cuda", name)
    return steps[2], metrics


def generic(calls):
    """Count cupy's own kernels, waits, copies and allocations."""
    kinds = ("wait", "to host", "to device", "on device", "allocation")
    return Counter(
        (call.kind, call.name)
        for call in calls
        if call.kind in kinds or call.name.startswith("cupy_")
    )


@device.only_standin
@pytest.mark.parametrize("dtype", ["f32", "bf16"])
@pytest.mark.parametrize("model", MODELS)
def test_a_step_takes_few_kernels_and_has_the_losses_of_the_cpu(tmp_path, model, dtype):
    flags, max_kernels = MODELS[model]
    calls, metrics = third_step(tmp_path, f"{flags} --dtype {dtype}", "cuda")
    assert 20 < sum(call.kind in ("kernel", "gemm") for call in calls) <= max_kernels
    assert not generic(calls) - generic(
        third_step(tmp_path, f"--model softmax --dtype {dtype}", "softmax")[0]
    )
    factors = {call.name.partition(" c=")[0] for call in calls if call.kind == "gemm"}
    assert factors == {"a=14 b=14" if dtype == "bf16" else "a=0 b=0"}  # CUDA_R_16BF and CUDA_R_32F
    np.testing.assert_allclose(
        metrics,
        run(tmp_path, f"{flags} --dtype {dtype}", "cpu"),
        rtol=5e-2 if dtype == "bf16" else 1e-4,
    )

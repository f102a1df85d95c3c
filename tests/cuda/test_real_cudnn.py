"""The real cuDNN plans hpcai's graphs for a described A100 and H100, as far as it can without one.

`make cudnn-test` installs it. Without a driver cuDNN builds the plans of convolutions. For attention
it chooses an engine, checks the graph, and would then need the driver to load its kernel.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from hpcai import ops
from hpcai.common.xp import DTYPES
from hpcai.ops.gpu import cudnn, cudnn_trial
from tests.support import device
from tests.support.described_gpus import GPUS, describe, write_driver

FOLDER = Path(os.environ.get("CUDNN_FOLDER", "build/cudnn")).absolute()

pytestmark = [
    pytest.mark.slow,
    device.only_standin,
    pytest.mark.skipif(not (FOLDER / "cudnn").is_dir(), reason="run make cudnn-test"),
]


def attend(empty, sequences, context, kv_heads, group, width, window=0):
    rows = sequences * context
    heads = kv_heads * (group or 1)
    y = empty(rows, heads * width)
    norms = empty(sequences, heads, context, dtype=np.float32)
    if group is None:
        x = empty(rows, 3 * heads * width)
        ops.attention_into(y, norms, x, heads)
        ops.attention_backward_into(empty(*x.shape), empty(*y.shape), y, norms, x, heads)
    else:
        x = empty(rows, kv_heads, group + 2, width)
        ops.gqa_into(y, norms, x, None, window)
        ops.gqa_backward_into(empty(*x.shape), empty(*y.shape), y, norms, x, None, window)


def convolve(empty, images, side, inputs, outputs, kernel, stride=1, groups=1):
    sizes = kernel, kernel // 2, stride, groups
    x = empty(images, side, side, inputs)
    weight = empty(kernel * kernel * inputs // groups, outputs)
    y = empty(images, *[(side - 1) // stride + 1] * 2, outputs)
    ops.conv2d_into(y, x, weight, empty(outputs), *sizes)
    ops.conv2d_backward_into(x, y, weight, *sizes)
    gradients = empty(*weight.shape, dtype=np.float32), empty(outputs, dtype=np.float32)
    ops.conv2d_gradients_into(*gradients, y, x, *sizes)


def plan_all(gpu):
    xp = device.library("cupy")
    planned = []
    refusals = []
    describe(cudnn.library(), gpu, planned)
    cudnn.use.kinds = cudnn.ATTENTION, cudnn.CONVOLUTIONS
    cudnn.use.on_refusal = refusals.append
    for name in ("bf16", "f16"):

        def empty(*shape, dtype=DTYPES[name]):
            return xp.empty(shape, dtype)

        list(cudnn_trial._attentions(empty))
        list(cudnn_trial._convolutions(empty))
        attend(empty, 32, 1024, 12, None, 64)  # GPT-2
        attend(empty, 1, 8192, 8, 4, 128)  # Llama 3
        attend(empty, 1, 8192, 8, 4, 128, window=4096)  # Mistral
        attend(empty, 3, 100, 1, 4, 64)
        attend(empty, 3, 100, 4, 1, 32)
        convolve(empty, 256, 112, 3, 64, 3)  # a resnet
        convolve(empty, 256, 56, 64, 128, 3, stride=2)
        convolve(empty, 256, 56, 64, 128, 1, stride=2)
        convolve(empty, 16, 360, 4, 16, 7)  # an fcn
        convolve(empty, 16, 360, 16, 1, 1)
        convolve(empty, 64, 8, 1, 16, 3)  # the digits
        convolve(empty, 64, 14, 32, 32, 3, groups=32)
    attend(empty, 2, 64, 1, 1, 256)  # which only an H100 takes in backward
    print(json.dumps([planned, refusals]))


@pytest.mark.parametrize("gpu", GPUS)
def test_cudnn_accepts_the_graphs(tmp_path, gpu):
    write_driver(tmp_path, FOLDER)
    libraries = [tmp_path, *FOLDER.glob("nvidia/*/lib")]
    variables = {"LD_LIBRARY_PATH": ":".join(map(str, libraries)), "STANDIN_DRY": "1"}
    program = (
        f"import sys; sys.path.append({str(FOLDER)!r}); import {__name__} as t; t.plan_all({gpu!r})"
    )
    printed = subprocess.check_output([sys.executable, "-c", program], env=os.environ | variables)
    planned, refusals = json.loads(printed.splitlines()[-1])
    assert len(planned) >= 2 * (7 * 2 + 9 * 3)
    if gpu == "A100":  # the control
        assert "attention backward of [2, 1, 64, 256]" in refusals.pop()
    assert refusals == []

"""The real cuDNN plans hpcai's graphs for a described A100 and H100, as far as it can without one.

`make cudnn-test` installs it. Without a driver cuDNN builds the plans of convolutions. For attention
it chooses an engine, checks the graph, and would then need the driver to load its kernel.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from hpcai import ops
from hpcai.core.xp import DTYPES
from hpcai.ops.gpu import cudnn, cudnn_trial
from tests.support import device

FOLDER = Path(os.environ.get("CUDNN_FOLDER", "build/cudnn")).absolute()

pytestmark = [
    pytest.mark.long,
    device.only_standin,
    pytest.mark.skipif(not (FOLDER / "cudnn").is_dir(), reason="run make cudnn-test"),
]

COMMON = json.loads("""{
    "warpSize": 32, "memoryBusWidth": 5120, "smCountOrigin": 0, "maxSharedMemoryPerBlock": 49152,
    "oversizedSharedMemoryPerBlock": 0, "reservedSharedMemoryPerBlock": 1024,
    "maxRegistersPerSM": 65536, "maxCtasPerSM": 32, "maxThreadsPerBlock": 1024,
    "maxThreadsPerSM": 2048, "regsPerBlock": 65536, "totalGlobalMem": 85899345920,
    "smClockRateKHz": 1410000, "maxBlockSize": [1024, 1024, 64], "memClockRateKHz": 1593000,
    "maxGridSize": [2147483647, 65535, 65535], "supportCoopLaunch": 1, "pciDeviceId": 0,
    "isTccDriver": 0, "cudaDeviceId": 0, "driverVer": 13000, "deviceName": "GPU"
}""")
FIELDS = "deviceVer", "multiProcessorCount", "maxSharedMemoryPerBlockOptin", "l2CacheSize"
GPUS = {"A100": (800, 108, 166912, 40 << 20), "H100": (900, 132, 232448, 50 << 20)}


def describe(frontend, gpu, planned):
    """Let the frontend plan for a GPU that is not there, and run nothing."""
    properties = COMMON | dict(zip(FIELDS, GPUS[gpu], strict=True))
    make_graph = frontend.pygraph

    class Graph:
        def __init__(self, handle, **types):
            self.graph = make_graph(
                device_property=frontend.create_device_properties(json.dumps(properties)),
                sm_version=properties["deviceVer"] // 10,
                **types,
            )
            self.is_attention = False

        def __getattr__(self, name):
            self.is_attention |= name.startswith("sdpa")
            if name.startswith(("sdpa", "conv")):
                planned.append(name)
            return getattr(self.graph, name)

        def build_plans(self):
            if not self.is_attention:
                self.graph.build_plans()

        def get_workspace_size(self):
            return 0 if self.is_attention else self.graph.get_workspace_size()

        def execute(self, addresses, workspace, handle):
            assert len({tensor.get_uid() for tensor in addresses}) == len(addresses)

    frontend.pygraph = Graph
    frontend.create_handle = lambda: None
    frontend.set_stream = lambda handle, stream: None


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


def write_driver(folder):
    """Compile a driver whose functions all fail, as those of NVIDIA's stub do."""
    (library,) = FOLDER.glob("nvidia/cudnn/lib/libcudnn_graph.so.*")
    names = set(re.findall(rb"\0(cu[A-Z]\w+)(?=\0)", library.read_bytes()))
    source = b"".join(b"int %s() { return 34; }\n" % name for name in names)
    compiler = ["cc", "-shared", "-xc", "-", "-o", folder / "libcuda.so.1"]
    subprocess.run(compiler, input=source, check=True)


@pytest.mark.parametrize("gpu", GPUS)
def test_cudnn_accepts_the_graphs(tmp_path, gpu):
    write_driver(tmp_path)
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

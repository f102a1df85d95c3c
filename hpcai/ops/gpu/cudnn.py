"""Attention and convolutions in 16 bits on tensor cores, by cuDNN's Python frontend.

Each function returns whether cuDNN has done the work. If not, the caller launches its own kernels.
cuDNN gets only the kinds of work that have passed cudnn_trial.py.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections.abc import Callable, Sequence
from math import sqrt
from typing import Any

import numpy as np

from hpcai.common import log
from hpcai.common.text import one_line
from hpcai.common.xp import DTYPES, Array, namespace
from hpcai.ops.gpu.cublas import ALIGNMENT

ATTENTION = "attention"
CONVOLUTIONS = "convolutions"

TYPES = {DTYPES["f16"]: "HALF", DTYPES["bf16"]: "BFLOAT16", DTYPES["f32"]: "FLOAT"}
"""The names in cudnn.data_type."""

MISSING = (
    "it is not installed. Run pip install nvidia-cudnn-frontend nvidia-cudnn-cu13 (for CUDA 12, "
    "nvidia-cudnn-cu12)"
)

MAX_PLANS = 1024

Layout = tuple[tuple[int, ...], tuple[int, ...], np.dtype]
"""An array's shape, its strides in bytes, and its dtype."""


class _ThreadUse(threading.local):
    """How a thread uses cuDNN. A handle has one stream, so threads cannot share it.

    Attributes:
        kinds: the kinds of work that it gets.
        on_refusal: is told why cuDNN has no plan for some shapes.
        handles: by GPU.
    """

    def __init__(self) -> None:
        self.kinds: Sequence[str] = ()
        self.on_refusal: Callable[[str], None] = log.notice_once
        self.handles: dict[int, Any] = {}


use = _ThreadUse()


def library() -> Any:
    """Return the frontend. Raises: ImportError."""
    import cudnn

    _load_cuda()
    return cudnn


@functools.cache
def _load_cuda() -> None:
    """Load cupy's CUDA runtime and NVRTC, which the frontend opens by their bare names.

    That finds pip's copies only once they are loaded, and cupy links its runtime statically.
    """
    from cuda import pathfinder  # comes with cupy

    with contextlib.suppress(pathfinder.DynamicLibNotFoundError):  # the frontend will say so
        if runtime := pathfinder.load_nvidia_dynamic_lib("cudart").abs_path:
            # The frontend would prefer a system's CUDA 12.
            os.environ.setdefault("CUDNN_FRONTEND_CUDART_LIB_NAME", os.path.basename(runtime))
        pathfinder.load_nvidia_dynamic_lib("nvrtc")


def takes(kind: str, x: Array) -> bool:
    """Return whether cuDNN is to be tried for this kind of work on arrays like x."""
    return kind in use.kinds and x.itemsize == 2 and x.size > 0


def _run(
    operation: Callable[..., Any], outputs: list[Any], inputs: list[Any], *settings: Any
) -> bool:
    """Queue an operation on the current stream, and return whether cuDNN has a plan for it.

    operation: (graph, *inputs, *settings) adds its nodes to a graph, and returns its outputs.
    """
    arrays = [*inputs, *outputs]
    if any(x.data.ptr % ALIGNMENT for x in arrays):
        use.on_refusal(f"cuDNN takes no {list(inputs[0].shape)}, whose parts lie at odd addresses")
        return False
    xp = namespace(arrays[0])
    gpu = xp.cuda.get_device_id()
    if gpu not in use.handles:
        use.handles[gpu] = library().create_handle()
    handle = use.handles[gpu]
    library().set_stream(handle, xp.cuda.get_current_stream().ptr)
    layouts = tuple((x.shape, x.strides, x.dtype) for x in arrays)
    plan = _plan(operation, layouts, len(inputs), settings, threading.get_ident(), gpu)
    if isinstance(plan, str):
        use.on_refusal(plan)
        return False
    graph, tensors, workspace_bytes = plan
    workspace = xp.empty(max(1, workspace_bytes), np.uint8)
    addresses = {tensor: x.data.ptr for tensor, x in zip(tensors, arrays, strict=True)}
    graph.execute(addresses, workspace.data.ptr, handle=handle)
    return True


@functools.lru_cache(MAX_PLANS)
def _plan(
    operation: Callable[..., Any],
    layouts: tuple[Layout, ...],
    input_count: int,
    settings: tuple[Any, ...],
    thread: int,
    gpu: int,
) -> tuple[Any, list[Any], int] | str:
    """Return a built graph, its tensors and the bytes of its workspace; or why there is none.

    thread: is only a part of the cache's key.
    Cost: up to some seconds, in which cuDNN compiles a kernel.
    """
    cudnn = library()
    described = list(map(_description, layouts))
    f32 = cudnn.data_type.FLOAT
    _, _, data_type = described[0]
    try:
        graph = cudnn.pygraph(
            io_data_type=data_type,
            intermediate_data_type=f32,
            compute_data_type=f32,
            handle=use.handles[gpu],
        )
        tensors = [graph.tensor(*description) for description in described[:input_count]]
        outputs = operation(graph, *tensors, *settings)
        for output, description in zip(outputs, described[input_count:], strict=True):
            shape, strides, data_type = description
            output.set_output(True).set_dim(shape).set_stride(strides).set_data_type(data_type)
        graph.validate()
        graph.build_operation_graph()
        graph.create_execution_plans([cudnn.heur_mode.A, cudnn.heur_mode.FALLBACK])
        if operation is not _attention_backward:
            # Tensor-parallel ranks repeat each other's convolutions, and must get the same bits.
            graph.deselect_numeric_notes([cudnn.numerical_note.NONDETERMINISTIC])
        graph.check_support()
        graph.build_plans()
    except (cudnn.cudnnGraphNotSupportedError, RuntimeError, ValueError) as error:
        name = operation.__name__.replace("_", " ").strip()
        return (
            f"cuDNN has no plan for the {name} of {list(layouts[0][0])} ({one_line(error)[:200]})"
        )
    return graph, [*tensors, *outputs], graph.get_workspace_size()


def _description(layout: Layout) -> tuple[list[int], list[int], Any]:
    """Return the dims, the strides in elements and the data type of a tensor."""
    shape, strides, dtype = layout
    steps = [stride // dtype.itemsize for stride in strides]
    return list(shape), steps, getattr(library().data_type, TYPES[dtype])


# Attention. Arrays are (sequences, context, heads, width), and `norms` (sequences, heads, context).


def attention_into(y: Array, norms: Array, qkv: Sequence[Array], window: int) -> bool:
    """y = causal attention, in which a query sees the last `window` keys; all of them for 0."""
    outputs = [*_by_head([y]), _statistics(norms)]
    return _run(_attention, outputs, _by_head(qkv), y.shape[3], window)


def attention_backward_into(
    dqkv: Sequence[Array], dy: Array, y: Array, norms: Array, qkv: Sequence[Array], window: int
) -> bool:
    """dqkv = the gradients of attention_into's inputs."""
    inputs = [*_by_head([*qkv, y, dy]), _statistics(norms)]
    return _run(_attention_backward, _by_head(dqkv), inputs, y.shape[3], window)


def _by_head(arrays: Sequence[Array]) -> list[Array]:
    return [x.transpose(0, 2, 1, 3) for x in arrays]


def _statistics(norms: Array) -> Array:
    return norms.reshape(*norms.shape, 1)


def _causal(width: int, window: int) -> dict[str, Any]:
    return {
        "attn_scale": 1 / sqrt(width),
        "diagonal_band_left_bound": window or None,
        "diagonal_band_right_bound": 0,
    }


def _attention(graph: Any, q: Any, k: Any, v: Any, width: int, window: int) -> Any:
    return graph.sdpa(q=q, k=k, v=v, generate_stats=True, **_causal(width, window))


def _attention_backward(graph: Any, *arguments: Any) -> Any:
    q, k, v, y, dy, norms, width, window = arguments
    return graph.sdpa_backward(q=q, k=k, v=v, o=y, dO=dy, stats=norms, **_causal(width, window))


# Convolutions. Images are (batch, height, width, channels), and a weight is (inputs of a field,
# outputs). cuDNN finds the groups from the channels of image and filter.


def conv2d_into(y: Array, x: Array, weight: Array, bias: Array, kernel: int, *sizes: int) -> bool:
    """y = the convolution of x, plus bias. sizes: pad and stride."""
    inputs = _nchw(x, _filters(weight.T.copy(), kernel), bias.reshape(1, 1, 1, -1))
    return _run(_convolution, _nchw(y), inputs, *sizes)


def conv2d_backward_into(dx: Array, dy: Array, weight: Array, kernel: int, *sizes: int) -> bool:
    """dx = the gradient of conv2d_into's input."""
    inputs = _nchw(dy, _filters(weight.T.copy(), kernel))
    return _run(_convolution_backward, _nchw(dx), inputs, *sizes)


def conv2d_gradient_into(dweight: Array, dy: Array, x: Array, kernel: int, *sizes: int) -> bool:
    """dweight = the gradient of the weight. cuDNN sums in f32, and rounds the sums to 16 bits."""
    rounded = namespace(x).empty(dweight.shape[::-1], x.dtype)
    if not _run(_convolution_gradient, _nchw(_filters(rounded, kernel)), _nchw(x, dy), *sizes):
        return False
    dweight[...] = rounded.T
    return True


def _filters(by_output: Array, kernel: int) -> Array:
    return by_output.reshape(len(by_output), kernel, kernel, -1)


def _nchw(*images: Array) -> list[Array]:
    """Return views with cuDNN's order of dims. The channels stay last in memory."""
    return [x.transpose(0, 3, 1, 2) for x in images]


def _sides(pad: int, stride: int) -> dict[str, list[int]]:
    return {"padding": [pad, pad], "stride": [stride, stride], "dilation": [1, 1]}


def _convolution(graph: Any, x: Any, filters: Any, bias: Any, pad: int, stride: int) -> Any:
    return [graph.bias(graph.conv_fprop(x, filters, **_sides(pad, stride)), bias)]


def _convolution_backward(graph: Any, dy: Any, filters: Any, pad: int, stride: int) -> Any:
    return [graph.conv_dgrad(dy, filters, **_sides(pad, stride))]


def _convolution_gradient(graph: Any, x: Any, dy: Any, pad: int, stride: int) -> Any:
    return [graph.conv_wgrad(x, dy, **_sides(pad, stride))]

"""Matmuls with int8, int4 and 90 % sparse weights on one thread, against f32 and onnxruntime.

    python -m bench.core.integers

Each product is checked once before it is measured. onnxruntime gets a model of one MatMul; for 8
bits with QuantizeLinear and DequantizeLinear around it, as hpcai.export writes it; for 4 bits its
MatMulNBits, with inputs of f32, and rounded to 8 bits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import onnxruntime
from onnx import helper, numpy_helper

import hpcai
from bench.harness.machine import processor
from bench.harness.output import print_header, print_row
from bench.harness.timing import interleaved, medians
from hpcai import ops
from hpcai.common import xp
from hpcai.common.xp import Array
from hpcai.nn import quantized
from hpcai.ops import blas, native
from hpcai.tools.inference.model import sparse_multiply

SIZES = {
    (784, 512): (1, 64),
    (512, 512): (1, 64),
    (3136, 128): (1, 64),
    (128, 512): (1, 64),
    (768, 3072): (1, 8, 64),
    (2048, 8192): (1, 4, 8),
}
"""Inputs and outputs -> rows: of the layers of mlp and cnn for images of 28 x 28, and of the hidden
layers of gpts, the larger of which do not fit into caches.
"""

ZEROS = 0.9
GROUP = 64
ROUNDS = 24
INPUTS = np.array([1 / 32, 128], np.float32)


def f32(weight: Array) -> Callable[[Array], Array]:
    """Return onnxruntime's product with a matrix."""
    return session([helper.make_node("MatMul", ["x", "w"], ["y"])], {"w": weight}, weight.shape)


def int8(levels: Array, scales: Array) -> Callable[[Array], Array]:
    """Return onnxruntime's matmul with int8 weights and inputs quantized to 8 bits."""
    constants = {
        "w": levels,
        "scale": INPUTS[0],
        "zero": np.uint8(INPUTS[1]),
        "scales": scales,
        "zeros": np.zeros(len(scales), np.int8),
    }
    nodes = [
        helper.make_node("QuantizeLinear", ["x", "scale", "zero"], ["levels"]),
        helper.make_node("DequantizeLinear", ["levels", "scale", "zero"], ["rounded"]),
        helper.make_node("DequantizeLinear", ["w", "scales", "zeros"], ["real"], axis=1),
        helper.make_node("MatMul", ["rounded", "real"], ["y"]),
    ]
    return session(nodes, constants, levels.shape)


def int4(levels: Array, scales: Array, inputs: int) -> Callable[[Array], Array]:
    """Return onnxruntime's product with a matrix of 4 bits.

    inputs: its `accuracy_level`: 1 for f32, 4 for 8 bits.
    """
    k, n = levels.shape
    padded = np.pad(levels.astype(np.int8).T + 8, ((0, 0), (0, -k % GROUP))).astype(np.uint8)
    stored = padded.reshape(n, -1, GROUP)
    constants = {
        "w": stored[..., ::2] | stored[..., 1::2] << 4,
        "scales": np.ascontiguousarray(scales.T).reshape(-1),
    }
    attributes: dict[str, Any] = {
        "K": k,
        "N": n,
        "bits": 4,
        "block_size": GROUP,
        "accuracy_level": inputs,
        "domain": "com.microsoft",
    }
    return session(
        [helper.make_node("MatMulNBits", ["x", "w", "scales"], ["y"], **attributes)],
        constants,
        levels.shape,
    )


def session(
    nodes: list[Any], constants: dict[str, Array], shape: tuple[int, ...]
) -> Callable[[Array], Array]:
    """Return a function that runs these nodes in onnxruntime.

    shape: inputs and outputs of the matrix.
    """
    stored = [numpy_helper.from_array(np.asarray(value), name) for name, value in constants.items()]
    ends = [
        helper.make_tensor_value_info(name, 1, [None, n])
        for name, n in zip("xy", shape, strict=True)
    ]
    domains = [helper.make_opsetid("", 21), helper.make_opsetid("com.microsoft", 1)]
    graph = helper.make_graph(nodes, "product", ends[:1], ends[1:], stored)
    model = helper.make_model(graph, ir_version=10, opset_imports=domains)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    # else sums of 16 bits are cut off without VNNI
    options.add_session_config_entry("session.x64quantprecision", "1")
    ready = onnxruntime.InferenceSession(
        model.SerializeToString(), options, providers=["CPUExecutionProvider"]
    )
    return lambda x: ready.run(None, {"x": x})[0]


def products(
    k: int, n: int, rng: np.random.Generator
) -> dict[str, tuple[Callable[[Array], Array], Array]]:
    """Return for each kind of product its function and the matrix that it stands for."""
    dense = rng.normal(size=(k, n)).astype(np.float32)
    pruned = dense * (rng.random((k, n)) >= ZEROS)
    levels8, scale = quantized.quantize(dense, np.dtype(np.int8), 0)
    levels4, groups = quantized.quantize(dense, xp.int4, 0, GROUP)
    real8 = quantized.dequantize(levels8, scale)
    real4 = quantized.dequantize(levels4, groups, GROUP)
    scales = scale.reshape(-1)
    ours8 = quantized.int8_matmul(levels8, scales, INPUTS)
    ours4 = quantized.int4_matmul(levels4, groups, GROUP)
    sparse90 = sparse_multiply(pruned)
    return {
        "f32": (lambda x: ops.matmul_into(np.empty((len(x), n), np.float32), x, dense), dense),
        "f32, onnxruntime": (f32(dense), dense),
        "int8": (lambda x: ours8(x, None), real8),
        "int8, onnxruntime": (int8(levels8, scales), real8),
        "int4": (lambda x: ours4(x, None), real4),
        "int4, onnxruntime": (int4(levels4, groups, 1), real4),
        "int4, onnxruntime, inputs of 8 bits": (int4(levels4, groups, 4), real4),
        "90 % zeros": (lambda x: sparse90(x, None), pruned),
    }


def main() -> None:
    """Print a table of microseconds, row by row."""
    comm = hpcai.init()
    with blas.one_thread():
        measure(comm)


def measure(comm: Any) -> None:
    """Measure all products, and print each row of the table when it is known."""
    rng = np.random.default_rng(0)
    versions = f"numpy {np.__version__}, onnxruntime {onnxruntime.__version__}"
    print(
        f"{processor()}; {native.lanes()}, for 8 and 4 bits "
        f"{native.kernels().levels_name()}; {versions}"
    )
    for number, ((k, n), batches) in enumerate(SIZES.items()):
        variants = products(k, n, rng)
        if number == 0:
            print_header("inputs x outputs", "rows", *variants)
        for batch in batches:
            x = ((rng.integers(0, 256, (batch, k)) - INPUTS[1]) * INPUTS[0]).astype(np.float32)
            for name, (call, weight) in variants.items():
                np.testing.assert_allclose(
                    call(x), x @ weight, rtol=0, atol=0.06 * k**0.5, err_msg=name
                )
            sides: dict[str, Any] = {
                name: lambda call=call, x=x: call(x) for name, (call, _) in variants.items()
            }
            times = interleaved(comm, sides, ROUNDS, inner=max(1, (1 << 22) // (batch * k * n)))
            median = medians(times, 1e6)
            cells = [f"{us:,.1f} us ({median['f32'] / us:.1f}x)" for us in median.values()]
            print_row(f"{k} x {n}", batch, *cells)


if __name__ == "__main__":
    main()

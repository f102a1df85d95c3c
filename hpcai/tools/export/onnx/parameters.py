"""A checkpoint's parameters in an ONNX graph, and the products that use them.

int8 and int4 weights stay quantized in the file.

An int8 product is written with QuantizeLinear and DequantizeLinear around it (QDQ), which runtimes
fuse into an integer product.
"""

from __future__ import annotations

import numpy as np

from hpcai.checkpoint.weights import Weights
from hpcai.common.xp import Array
from hpcai.ops.reference.rows import EPSILON
from hpcai.tools.export.onnx.graph import Graph


class Parameters:
    """The parameters of a model by name. All sizes come from their shapes."""

    def __init__(self, graph: Graph, weights: Weights):
        self.graph = graph
        self.group = weights.described.group
        arrays = weights.arrays
        # A matrix with a scale is quantized, and keeps its integer dtype.
        self.arrays = {
            name: x if f"{name}.scale" in arrays else x.astype(np.float32)
            for name, x in arrays.items()
        }

    def linear(self, x: str, layer: str, transposed: bool = False) -> str:
        """Return x W + b for rows x. transposed: the parameter is W^T."""
        name = f"{layer}.weight"
        bias = self._bias(layer)
        x = self.quantize_input(x, name)
        return self.graph.add("Gemm", x, self.matrix(name), bias, transB=int(transposed))

    def logits(self, x: str, name: str) -> str:
        """Return x W^T, without a bias."""
        x = self.quantize_input(x, name)
        return self.graph.add("Gemm", x, self.matrix(name, "scores"), transB=1)

    def convolution(self, x: str, layer: str, kernel: int, pad: int, stride: int = 1) -> str:
        """Return nn.conv2d of images, (batch, channels, height, width)."""
        add = self.graph.add
        name = f"{layer}.weight"
        out_channels = self.arrays[name].shape[1]
        matrix = self.matrix(name)
        filter_shape = self.graph.constant([kernel, kernel, -1, out_channels])
        filters = add("Reshape", matrix, filter_shape)
        filters = add("Transpose", filters, perm=[3, 2, 0, 1])
        x = self.quantize_input(x, name)
        return add("Conv", x, filters, self._bias(layer), pads=[pad] * 4, strides=[stride] * 2)

    def group_norm(self, x: str, layer: str, groups: int) -> str:
        """Return nn.group_norm of images, by the operators that PyTorch exports for it too."""
        add = self.graph.add
        constant = self.graph.constant
        grouped = add("Reshape", x, constant([0, groups, -1]))
        ones = constant(np.ones(groups, np.float32))
        zeros = constant(np.zeros(groups, np.float32))
        normalized = add("InstanceNormalization", grouped, ones, zeros, epsilon=EPSILON)
        normalized = add("Reshape", normalized, add("Shape", x))
        weight = constant(self.arrays[f"{layer}.weight"].reshape(-1, 1, 1), f"{layer}.weight")
        bias = constant(self.arrays[f"{layer}.bias"].reshape(-1, 1, 1), f"{layer}.bias")
        return add("Add", add("Mul", normalized, weight), bias)

    def vector(self, name: str) -> str:
        """Return a parameter of one dim."""
        return self.graph.constant(self.arrays[name].reshape(-1), name)

    def matrix(self, name: str, use: str = "") -> str:
        """Return a 2-D parameter in f32.

        use: a quantized matrix is stored once per use, since onnxruntime fails if an embedding and
        the logits share one.
        """
        array = self.arrays[name].reshape(-1, self.arrays[name].shape[-1])
        scale = self.arrays.get(f"{name}.scale")
        if scale is None:
            return self.graph.constant(array, name)
        levels = self.graph.constant(array, f"{name}.{use}" if use else name)
        if 1 in scale.shape:  # a scale for each column, or for each row
            axis = 1 if scale.shape[0] == 1 else 0
            return self._dequantize(levels, scale.reshape(-1), array.dtype, axis=axis)
        grouped_axis = 1 if scale.shape[0] == len(array) else 0
        return self._dequantize(
            levels, scale, array.dtype, axis=grouped_axis, block_size=self.group
        )

    def _dequantize(self, levels: str, scale: Array, dtype: np.dtype, **attributes: int) -> str:
        """Return levels times their scale.

        onnxruntime requires the zero points that ONNX makes optional.
        """
        zeros = self.graph.constant(np.zeros(scale.shape, dtype))
        return self.graph.add(
            "DequantizeLinear", levels, self.graph.constant(scale), zeros, **attributes
        )

    def quantize_input(self, x: str, name: str) -> str:
        """Return x as the matrix `name` sees it: rounded, if the matrix quantizes its input."""
        if f"{name}.inputs" not in self.arrays:
            return x
        input_scale, input_zero_point = self.arrays[f"{name}.inputs"]
        scale = self.graph.constant(np.float32(input_scale))
        zero_point = self.graph.constant(np.uint8(input_zero_point))
        levels = self.graph.add("QuantizeLinear", x, scale, zero_point)
        return self.graph.add("DequantizeLinear", levels, scale, zero_point)

    def _bias(self, layer: str) -> str:
        """Return a bias.

        For an int8 product it is stored as int32 if it fits, which runtimes add to the integer
        sums.
        """
        name = f"{layer}.weight"
        bias = self.arrays[f"{layer}.bias"].reshape(-1)
        if f"{name}.inputs" in self.arrays:
            input_scale, _ = self.arrays[f"{name}.inputs"]
            scale = input_scale * self.arrays[f"{name}.scale"].reshape(-1)
            levels = np.rint(bias.astype(np.float64) / scale)
            if np.abs(levels).max(initial=0) < 2**30:
                integers = self.graph.constant(levels.astype(np.int32), f"{layer}.bias")
                return self._dequantize(integers, scale, np.dtype(np.int32), axis=0)
        return self.vector(f"{layer}.bias")


def sparse_scores(graph: Graph, weights: Weights) -> str:
    """Add a model of sparse samples (nn/sparse.py), and return the logits (0, z) of each sample.

    The inputs are `features`, (batch, cells) i64, and their `values`, f32. Shorter samples are
    padded with the value 0.
    """
    add = graph.add
    arrays = {
        name.rpartition(".")[2]: np.asarray(array, np.float32)
        for name, array in weights.arrays.items()
    }
    features = graph.input("features", np.int64, "batch", "cells")
    values = graph.input("values", np.float32, "batch", "cells")
    axis_1 = graph.constant([1])
    linear = add("Mul", add("Gather", graph.constant(arrays["weight"]), features), values)
    z = add("Add", add("ReduceSum", linear, axis_1), graph.constant(arrays["bias"]))
    if "factors" in arrays:
        # A factorization machine: the sum over pairs is (square of sum - sum of squares) / 2.
        vectors = add("Gather", graph.constant(arrays["factors"]), features)
        terms = add("Mul", vectors, add("Unsqueeze", values, graph.constant([2])))
        total = add("ReduceSum", terms, axis_1, keepdims=0)
        square_of_sum = add("Mul", total, total)
        sum_of_squares = add("ReduceSum", add("Mul", terms, terms), axis_1, keepdims=0)
        twice_pairs = add("ReduceSum", add("Sub", square_of_sum, sum_of_squares), axis_1)
        z = add("Add", z, add("Mul", twice_pairs, graph.constant(np.float32(0.5))))
    # Prepend a column of zeros: (batch, 1) becomes (batch, 2).
    return add("Pad", z, graph.constant([0, 1, 0, 0]))

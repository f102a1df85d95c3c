"""A checkpoint's parameters in an ONNX graph, and the products that use them.

int8 and int4 weights stay quantized in the file.

An int8 product is written with QuantizeLinear and DequantizeLinear around it (QDQ), which runtimes
fuse into an integer product.
"""

from __future__ import annotations

import numpy as np

from hpcai.checkpoint.weights import Weights
from hpcai.core.xp import Array
from hpcai.export.onnx.graph import Graph
from hpcai.ops.reference.rows import EPSILON


class Parameters:
    """The parameters of a model by name. All sizes come from their shapes."""

    def __init__(self, graph: Graph, weights: Weights):
        self.graph = graph
        self.group = weights.described.group
        arrays = weights.arrays
        self.arrays = {
            name: x if f"{name}.scale" in arrays else x.astype(np.float32)
            for name, x in arrays.items()
        }

    def product(self, x: str, layer: str, transposed: bool = False) -> str:
        """Return x W + b for rows x. transposed: the parameter is W^T."""
        weight = f"{layer}.weight"
        bias = self._bias(layer)
        return self.graph.add(
            "Gemm", self.rounded_input(x, weight), self.matrix(weight), bias, transB=int(transposed)
        )

    def scores(self, x: str, name: str) -> str:
        """Return x W^T, without a bias."""
        return self.graph.add(
            "Gemm", self.rounded_input(x, name), self.matrix(name, "scores"), transB=1
        )

    def convolution(self, x: str, layer: str, kernel: int, pad: int, stride: int = 1) -> str:
        """Return the convolution of images, (batch, channels, height, width).

        kernel, pad, stride: as in nn.conv2d.
        """
        add = self.graph.add
        name = f"{layer}.weight"
        outputs = self.arrays[name].shape[1]
        cut = add(
            "Reshape",
            self.matrix(name),
            self.graph.constant(np.array([kernel, kernel, -1, outputs])),
        )
        filters = add("Transpose", cut, perm=[3, 2, 0, 1])
        return add(
            "Conv",
            self.rounded_input(x, name),
            filters,
            self._bias(layer),
            pads=[pad] * 4,
            strides=[stride] * 2,
        )

    def group_norm(self, x: str, layer: str, groups: int) -> str:
        """Return nn.group_norm of images, by the operators that PyTorch exports for it too."""
        add = self.graph.add
        constant = self.graph.constant
        grouped = add("Reshape", x, constant(np.array([0, groups, -1])))
        ones = constant(np.ones(groups, np.float32))
        zeros = constant(np.zeros(groups, np.float32))
        normal = add(
            "Reshape",
            add("InstanceNormalization", grouped, ones, zeros, epsilon=EPSILON),
            add("Shape", x),
        )
        weight, bias = (
            constant(self.arrays[name].reshape(-1, 1, 1), name)
            for name in (f"{layer}.weight", f"{layer}.bias")
        )
        return add("Add", add("Mul", normal, weight), bias)

    def vector(self, name: str) -> str:
        """Return a parameter of one dim."""
        return self.graph.constant(self.arrays[name].reshape(-1), name)

    def matrix(self, name: str, use: str = "") -> str:
        """Return a 2-D parameter in f32.

        use: levels are stored once per use, since onnxruntime fails if an embedding and the scores
        share them.
        """
        array = self.arrays[name].reshape(-1, self.arrays[name].shape[-1])
        scale = self.arrays.get(f"{name}.scale")
        if scale is None:
            return self.graph.constant(array, name)
        levels = self.graph.constant(array, f"{name}.{use}" if use else name)
        if 1 in scale.shape:  # one for each column, or each row
            return self._real(levels, scale.reshape(-1), array.dtype, axis=int(scale.shape[0] == 1))
        return self._real(
            levels,
            scale,
            array.dtype,
            axis=int(scale.shape[0] == len(array)),
            block_size=self.group,
        )

    def _real(self, levels: str, scale: Array, dtype: np.dtype, **attributes: int) -> str:
        """Return levels times their scale.

        onnxruntime requires the zero points that ONNX makes optional.
        """
        zeros = self.graph.constant(np.zeros(scale.shape, dtype))
        return self.graph.add(
            "DequantizeLinear", levels, self.graph.constant(scale), zeros, **attributes
        )

    def rounded_input(self, x: str, name: str) -> str:
        """Return x as the matrix `name` sees it: rounded, if the matrix quantizes its input."""
        if f"{name}.inputs" not in self.arrays:
            return x
        scale, zero = self.arrays[f"{name}.inputs"]
        scale_and_zero = self.graph.constant(np.float32(scale)), self.graph.constant(np.uint8(zero))
        return self.graph.add(
            "DequantizeLinear",
            self.graph.add("QuantizeLinear", x, *scale_and_zero),
            *scale_and_zero,
        )

    def _bias(self, layer: str) -> str:
        """Return a bias.

        For an int8 product it is stored as int32 if it fits, which runtimes add to the integer
        sums.
        """
        name = f"{layer}.weight"
        bias = self.arrays[f"{layer}.bias"].reshape(-1)
        if f"{name}.inputs" in self.arrays:
            scale = self.arrays[f"{name}.inputs"][0] * self.arrays[f"{name}.scale"].reshape(-1)
            levels = np.rint(bias.astype(np.float64) / scale)
            if np.abs(levels).max(initial=0) < 2**30:
                integers = self.graph.constant(levels.astype(np.int32), f"{layer}.bias")
                return self._real(integers, scale, np.dtype(np.int32), axis=0)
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
    cells = graph.constant(np.array([1]))
    linear = add("Mul", add("Gather", graph.constant(arrays["weight"]), features), values)
    z = add("Add", add("ReduceSum", linear, cells), graph.constant(arrays["bias"]))
    if "factors" in arrays:
        vectors = add("Gather", graph.constant(arrays["factors"]), features)
        parts = add("Mul", vectors, add("Unsqueeze", values, graph.constant(np.array([2]))))
        total = add("ReduceSum", parts, cells, keepdims=0)
        pairs = add(
            "Sub",
            add("Mul", total, total),
            add("ReduceSum", add("Mul", parts, parts), cells, keepdims=0),
        )
        z = add(
            "Add", z, add("Mul", add("ReduceSum", pairs, cells), graph.constant(np.float32(0.5)))
        )
    return add("Pad", z, graph.constant(np.array([0, 1, 0, 0])))

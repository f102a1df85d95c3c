"""A builder of ONNX graphs. This is the only module that imports the package onnx."""

from __future__ import annotations

import json
from collections.abc import Collection
from typing import Any

import numpy as np
import onnx
from onnx import checker, helper, numpy_helper
from onnx.reference import ReferenceEvaluator

from hpcai.common.version import __version__
from hpcai.common.xp import Array
from hpcai.errors import UsageError

# Versions of the format that the runtimes of 2024 and later read.
IR = 10
OPSET = 21

MAX_FILE_BYTES = 2**31 - 1
"""The largest file, in bytes: protobuf's limit."""


class Graph:
    """An ONNX graph under construction, with its nodes in topological order.

    Methods take and return tensors as their names.

    columns: the names of the data's columns, which are reserved for inputs.
    """

    def __init__(self, columns: Collection[str] = ()) -> None:
        self._columns = frozenset(columns)
        self._nodes: list[Any] = []
        self._inputs: list[Any] = []
        self._outputs: list[Any] = []
        self._constants: dict[str, Array] = {}

    def add(self, kind: str, *inputs: str, **attributes: Any) -> str:
        """Add a node of the ONNX operator `kind`, and return its one output."""
        output = self._unreserved_name(f"{kind}_{len(self._nodes)}")
        self._nodes.append(helper.make_node(kind, inputs, [output], **attributes))
        return output

    def constant(self, value: Any, name: str = "") -> str:
        """Add an initializer.

        Repeating a name returns the same initializer, so the array is stored once.
        """
        name = self._unreserved_name(name or f"constant_{len(self._constants)}")
        self._constants.setdefault(name, np.asarray(value))
        return name

    def input(self, name: str, dtype: Any, *dims: int | str) -> str:
        """Declare an input. dtype: a numpy dtype; object means strings."""
        self._inputs.append(helper.make_tensor_value_info(name, _tensor_type(dtype), dims))
        return name

    def output(self, name: str, tensor: str, dtype: Any, *dims: int | str) -> None:
        """Declare a tensor as an output.

        Its name gets a trailing `_` if a column has the same name.
        """
        name = self._unreserved_name(name)
        self._nodes.append(helper.make_node("Identity", [tensor], [name]))
        self._outputs.append(helper.make_tensor_value_info(name, _tensor_type(dtype), dims))

    def _unreserved_name(self, name: str) -> str:
        while name in self._columns:
            name += "_"
        return name

    def content(self, metadata: dict[str, Any]) -> bytes:
        """Return the file's bytes, after ONNX's full check.

        metadata: values that are not strings are stored as JSON.

        Raises: UsageError if the model is too large for one file.
        """
        size = sum(array.nbytes for array in self._constants.values())
        if size > MAX_FILE_BYTES:
            raise UsageError(
                f"the model has {size / 2**30:.1f} GiB, and a file of ONNX holds 2; take --to "
                "safetensors"
            )
        constants = [
            numpy_helper.from_array(array, name) for name, array in self._constants.items()
        ]
        graph = helper.make_graph(self._nodes, "hpcai", self._inputs, self._outputs, constants)
        imports = [helper.make_opsetid("", OPSET)]
        model = helper.make_model(
            graph, opset_imports=imports, ir_version=IR, producer_name="hpcai"
        )
        model.producer_version = __version__
        properties = {
            key: value if isinstance(value, str) else json.dumps(value)
            for key, value in metadata.items()
        }
        helper.set_model_props(model, properties)
        checker.check_model(model, full_check=True)
        return bytes(model.SerializeToString())


def _tensor_type(dtype: Any) -> int:
    if dtype is object:
        return int(onnx.TensorProto.STRING)
    return int(helper.np_dtype_to_tensor_dtype(np.dtype(dtype)))


def reference(content: bytes) -> Any:
    """Return ONNX's reference evaluator for a file. Its run(None, inputs) returns all outputs."""
    return ReferenceEvaluator(onnx.load_model_from_string(content))

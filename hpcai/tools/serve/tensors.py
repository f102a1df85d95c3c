"""Requests and responses of the Open Inference Protocol v2.

Arrays are JSON, or bytes that follow the JSON (the binary tensor extension).

Source: github.com/kserve/open-inference-protocol, and protocol/extension_binary_data.md of
    triton-inference-server/server.
"""

from __future__ import annotations

import json
import math
import re
import struct
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Annotated, Any, NamedTuple

import numpy as np
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.tools.inference.row_engine import has_answer
from hpcai.tools.serve import parsing
from hpcai.tools.serve.errors import HttpError

JSON_LENGTH_HEADER = "Inference-Header-Content-Length"
"""The header with the length of a body's JSON part; binary arrays follow that part."""

DATATYPES = {
    "BOOL": np.bool_,
    "INT8": np.int8,
    "INT16": np.int16,
    "INT32": np.int32,
    "INT64": np.int64,
    "UINT8": np.uint8,
    "UINT16": np.uint16,
    "UINT32": np.uint32,
    "UINT64": np.uint64,
    "FP16": np.float16,
    "FP32": np.float32,
    "FP64": np.float64,
}
"""All datatypes but BYTES, whose elements are strings."""

MAX_DIMS = 32
"""The maximum number of dimensions of an array."""

MAX_TENSORS = 10_000
"""The maximum number of arrays in a request."""

_JSON_TYPES: dict[str, set[type]] = {"O": {str}, "b": {bool}, "f": {int, float, type(None)}}
"""The Python types that the elements may have, by the kind of dtype; for other kinds, int."""

JSON_CHUNK = 1 << 14
"""The number of elements that are converted from or to JSON at a time.

Other threads can run in between.
"""


def _require_scalars(parameters: dict[str, Any]) -> dict[str, Any]:
    """Raise ValueError for the first parameter that is not a scalar.

    pydantic would list every such parameter, once for each type.
    """
    non_scalars = (
        name for name, value in parameters.items() if not isinstance(value, str | int | float)
    )
    non_scalar_name = next(non_scalars, None)
    if non_scalar_name:
        raise ValueError(f"{non_scalar_name[:80]!r}: expected a text, a number, true or false")
    return parameters


Parameters = Annotated[dict[str, Any], AfterValidator(_require_scalars)]
Shape = Annotated[list[Annotated[int, Field(ge=0)]], Field(fail_fast=True, max_length=MAX_DIMS)]


class InputTensor(BaseModel):
    """An array as a client sends it."""

    model_config = ConfigDict(strict=True)
    name: str
    shape: Shape
    datatype: str
    parameters: Parameters = {}
    data: list[Any] | None = None


class RequestedOutput(BaseModel):
    """An array that a client requests."""

    model_config = ConfigDict(strict=True)
    name: str
    parameters: Parameters = {}


class InferenceBody(BaseModel):
    """The JSON part of a request."""

    model_config = ConfigDict(strict=True)
    id: str | None = None
    parameters: Parameters = {}
    inputs: Annotated[list[InputTensor], Field(fail_fast=True, max_length=MAX_TENSORS)]
    outputs: Annotated[list[RequestedOutput], Field(fail_fast=True, max_length=MAX_TENSORS)] = []


class InferenceRequest(NamedTuple):
    """A parsed request.

    Attributes:
        id: the client's name for it.
        inputs: arrays by name.
        parameters: of the request as a whole.
        outputs: for each requested array, whether to send it as bytes. If empty, all are sent.
        binary: whether arrays are sent as bytes by default.
    """

    id: str | None
    inputs: dict[str, Array]
    parameters: dict[str, Any]
    outputs: dict[str, bool]
    binary: bool


def parse_request(raw: bytes, json_bytes: str | None) -> InferenceRequest:
    """Return the request in a body. json_bytes: the value of JSON_LENGTH_HEADER, if it was sent.

    Raises: HttpError.
    """
    json_length = _json_length(raw, json_bytes)
    try:
        body = parsing.parse_body(InferenceBody, raw[:json_length])
    except ValidationError as error:
        first_error = error.errors(include_url=False, include_input=False, include_context=False)[0]
        where = ".".join(map(str, first_error["loc"])) or "the body"
        raise HttpError(
            400, f"{where}: {first_error['msg'].removeprefix('Value error, ')}"
        ) from None

    inputs = dict[str, Array]()
    offset = json_length
    for tensor in body.inputs:
        if tensor.name in inputs:
            raise HttpError(400, f"{tensor.name[:80]}: there are two inputs of this name")
        size = tensor.parameters.get("binary_data_size")
        if size is None:
            inputs[tensor.name] = _from_json(tensor)
            continue
        remaining = len(raw) - offset
        if type(size) is not int or not 0 <= size <= remaining:
            raise HttpError(
                400, f"{tensor.name}: binary_data_size is {size}, but {remaining} bytes are left"
            )
        inputs[tensor.name] = _from_bytes(tensor, raw[offset : offset + size])
        offset += size

    parameters = dict(body.parameters)
    binary = bool(parameters.pop("binary_data_output", False))
    outputs = {
        output.name: bool(output.parameters.get("binary_data", binary)) for output in body.outputs
    }
    return InferenceRequest(body.id, inputs, parameters, outputs, binary)


def _json_length(raw: bytes, header: str | None) -> int:
    """Return the length of a body's JSON part. Raises: HttpError for an invalid header."""
    if header is None:
        return len(raw)
    if not re.fullmatch("[0-9]{1,18}", header) or int(header) > len(raw):
        raise HttpError(
            400,
            f"{JSON_LENGTH_HEADER}: expected the length of the body's JSON part, got "
            f"{header[:40]!r}",
        )
    return int(header)


def _from_json(tensor: InputTensor) -> Array:
    """Return a tensor's array from its JSON `data`, flat or nested. Raises: HttpError."""
    if tensor.data is None:
        raise HttpError(400, f"{tensor.name}: has neither data nor binary_data_size")
    try:
        return _to_array(_flatten(tensor.data), tensor).reshape(tensor.shape)
    except (ValueError, OverflowError):
        raise HttpError(
            400, f"{tensor.name}: data is not an array of {tensor.datatype} of shape {tensor.shape}"
        ) from None


def _flatten(data: list[Any]) -> list[Any]:
    """Return the elements of nested lists, row by row.

    Raises: ValueError if the lists are ragged or too deep.
    """
    for _ in range(MAX_DIMS):
        lengths = {len(element) if isinstance(element, list) else None for element in data}
        if lengths <= {None}:  # no lists are left
            return data
        if len(lengths) > 1:
            break
        data = [*chain.from_iterable(data)]
    raise ValueError


def _to_array(data: list[Any], tensor: InputTensor) -> Array:
    """Return elements in the tensor's datatype; null is NaN, a missing number.

    Raises: ValueError, OverflowError if the conversion would do more than round.
    """
    dtype = np.dtype(object if tensor.datatype == "BYTES" else _dtype(tensor))
    allowed_types = _JSON_TYPES.get(dtype.kind, {int})
    array = np.empty(len(data), dtype)
    for start in range(0, len(data), JSON_CHUNK):
        chunk = data[start : start + JSON_CHUNK]
        if not allowed_types.issuperset(map(type, chunk)):
            raise ValueError
        with np.errstate(over="ignore"):
            array[start : start + JSON_CHUNK] = np.array(chunk, dtype)
    if dtype.kind == "f" and np.isinf(array).any():
        raise ValueError
    return array


def _from_bytes(tensor: InputTensor, raw: bytes) -> Array:
    """Return a tensor's array from its binary data. Raises: HttpError."""
    try:
        if tensor.datatype == "BYTES":
            array = np.array([*_decode_strings(raw)], object)
        else:
            array = np.frombuffer(raw, np.dtype(_dtype(tensor)).newbyteorder("<"))
        return array.reshape(tensor.shape)
    except (ValueError, struct.error):
        expected = f"{tensor.datatype} of shape {tensor.shape}"
        if tensor.datatype != "BYTES":
            size = math.prod(tensor.shape) * np.dtype(_dtype(tensor)).itemsize
            expected = f"{size} bytes for {expected}"
        raise HttpError(400, f"{tensor.name}: expected {expected}, got {len(raw)} bytes") from None


def _decode_strings(raw: bytes) -> Sequence[str]:
    """Return the strings of a BYTES tensor, which each follow their length as a u32."""
    strings = []
    offset = 0
    while offset < len(raw):
        (length,) = struct.unpack_from("<I", raw, offset)
        start = offset + 4
        offset = start + length
        if offset > len(raw):
            raise ValueError
        strings.append(raw[start:offset].decode("utf-8", "replace"))
    return strings


def _dtype(tensor: InputTensor) -> Any:
    if tensor.datatype not in DATATYPES:
        raise HttpError(
            400,
            f"{tensor.name}: datatype is {tensor.datatype[:40]!r}; expected one of "
            f"{', '.join(DATATYPES)}, BYTES",
        )
    return DATATYPES[tensor.datatype]


def datatype(x: Array) -> str:
    """Return the protocol's name of an array's dtype."""
    return next((name for name, kind in DATATYPES.items() if x.dtype == kind), "BYTES")


def check_outputs(
    request: InferenceRequest, metadata: Sequence[Mapping[str, Any]], rows: int, max_bytes: int
) -> None:
    """Raise HttpError for an unknown output, or if the response's arrays would exceed `max_bytes`.

    metadata: of the model's outputs, which have a row for each of the request's rows.
    """
    names = [output["name"] for output in metadata]
    unknown = next((name for name in request.outputs if name not in names), None)
    if unknown:
        raise HttpError(400, f"there is no output {unknown[:80]!r}, but {', '.join(names)}")
    response_bytes = 0
    for output in metadata:
        if not request.outputs or output["name"] in request.outputs:
            itemsize = np.dtype(DATATYPES.get(output["datatype"], object)).itemsize
            response_bytes += rows * math.prod(output["shape"][1:]) * itemsize
    if response_bytes > max_bytes:
        raise HttpError(
            413,
            f"{counted(rows, 'row')} make an answer of {response_bytes:,} bytes, and the limit is "
            f"{max_bytes:,}; ask for fewer rows at once, or name the outputs that you need",
        )


def response(
    model: str,
    version: str,
    request: InferenceRequest,
    outputs: Mapping[str, Array],
    parameters: Mapping[str, str] | None = None,
) -> tuple[bytes, int | None]:
    """Return the body of a response and, if binary arrays follow, the length of its JSON part.

    Raises: HttpError.
    """
    chunks, length = response_chunks(model, version, request, outputs, parameters)
    return b"".join(chunks), length


def response_chunks(
    model: str,
    version: str,
    request: InferenceRequest,
    outputs: Mapping[str, Array],
    parameters: Mapping[str, str] | None = None,
) -> tuple[Iterator[bytes], int | None]:
    """Return the same as `response`, but the body as chunks that are produced on demand.

    Raises: HttpError.
    """
    requested = request.outputs or dict.fromkeys(outputs, request.binary)
    if any(x.dtype.kind == "f" and not has_answer(x).all() for x in outputs.values()):
        # A label would be arbitrary.
        raise HttpError(
            400,
            "the model has no answer to these rows: its scores are not finite. Are their numbers "
            "far too large?",
        )
    body: dict[str, Any] = {"model_name": model, "model_version": version}
    if request.id is not None:
        body["id"] = request.id
    if parameters:
        body["parameters"] = parameters
    binary_parts = {name: _to_bytes(outputs[name]) for name, binary in requested.items() if binary}
    binary_sizes = {name: len(raw) for name, raw in binary_parts.items()}
    head = _json_chunks(body, {name: outputs[name] for name in requested}, binary_sizes)
    if not binary_parts:
        return head, None
    json_part = b"".join(head)
    return iter([json_part, *binary_parts.values()]), len(json_part)


def _json_chunks(
    body: Mapping[str, Any], outputs: Mapping[str, Array], binary_sizes: Mapping[str, int]
) -> Iterator[bytes]:
    """Yield the JSON part of a response in chunks.

    A list of all elements would take many times an array's memory.

    binary_sizes: of the arrays that follow as bytes.
    """
    prefix = json.dumps(body).removesuffix("}") + ', "outputs": ['
    for name, x in outputs.items():
        entry: dict[str, Any] = {"name": name, "datatype": datatype(x), "shape": [*x.shape]}
        if name in binary_sizes:
            entry["parameters"] = {"binary_data_size": binary_sizes[name]}
            yield (prefix + json.dumps(entry)).encode()
        else:
            yield (prefix + json.dumps(entry).removesuffix("}") + ', "data": [').encode()
            flat = x.reshape(-1)
            for offset in range(0, len(flat), JSON_CHUNK):
                separator = ", " if offset else ""
                json_list = json.dumps(flat[offset : offset + JSON_CHUNK].tolist())
                if x.dtype.kind == "f":  # masked cells
                    json_list = json_list.replace("NaN", "null")
                yield (separator + json_list[1:-1]).encode()  # without the list's brackets
            yield b"]}"
        prefix = ", "
    yield b"]}"


def _to_bytes(x: Array) -> bytes:
    """Return an array's binary data: little-endian, or each string after its length as a u32."""
    if x.dtype != object:
        return np.ascontiguousarray(x).astype(x.dtype.newbyteorder("<")).tobytes()
    encoded = (element.encode() for element in x.flat)
    return b"".join(struct.pack("<I", len(text)) + text for text in encoded)

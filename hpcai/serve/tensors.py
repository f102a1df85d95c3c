"""Requests and answers of the Open Inference Protocol v2: arrays as JSON, or as bytes behind it (the binary tensor extension).

Source: github.com/kserve/open-inference-protocol, and protocol/extension_binary_data.md of triton-inference-server/server.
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

from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.serve import errors
from hpcai.serve.errors import HttpError

JSON_LENGTH_HEADER = "Inference-Header-Content-Length"
"""The header that says how many bytes of a body are JSON; arrays follow."""

DATATYPES = {
    "BOOL": np.bool_,
    **{f"{sign}INT{bits}": np.dtype(f"{sign}int{bits}".lower()).type for sign in ("", "U") for bits in (8, 16, 32, 64)},
    **{f"FP{bits}": np.dtype(f"float{bits}").type for bits in (16, 32, 64)},
}
"""All but BYTES, whose elements are texts."""

MAX_DIMS, MAX_TENSORS = 32, 10_000
"""Dimensions of an array, and arrays of a request."""

JSON_CHUNK = 1 << 14
"""Elements of an answer that are written as JSON at a time."""


def _require_scalars(value: dict[str, Any]) -> dict[str, Any]:
    """Raises: ValueError for the first value that is none of a parameter's. (pydantic would list each, once for each type.)"""
    if wrong := next((name for name, one in value.items() if not isinstance(one, str | int | float)), None):
        raise ValueError(f"{wrong[:80]!r} wants a text, a number, true or false")
    return value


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
    """An array that a client wants."""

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
    """A request: what the client calls it, its arrays by name, its parameters, and the names of the arrays that it wants, with
    whether as bytes. Without any it wants all, as bytes if `binary`.
    """

    id: str | None
    inputs: dict[str, Array]
    parameters: dict[str, Any]
    outputs: dict[str, bool]
    binary: bool


def parse_request(raw: bytes, json_bytes: str | None) -> InferenceRequest:
    """Return the request in a body; json_bytes: the value of that header. Raises: Refused."""
    if json_bytes is not None and not (re.fullmatch("[0-9]{1,18}", json_bytes) and int(json_bytes) <= len(raw)):
        raise HttpError(400, f"{JSON_LENGTH_HEADER} wants the number of the body's bytes that are JSON, got {json_bytes[:40]!r}")
    cut = len(raw) if json_bytes is None else int(json_bytes)
    errors.check_json_size(raw[:cut])
    try:
        body = InferenceBody.model_validate_json(raw[:cut])
    except ValidationError as error:
        first = error.errors(include_url=False, include_input=False, include_context=False)[0]
        where = ".".join(map(str, first["loc"])) or "the body"
        raise HttpError(400, f"{where}: {first['msg'].removeprefix('Value error, ')}") from None
    inputs, at = dict[str, Array](), cut
    for one in body.inputs:
        if one.name in inputs:
            raise HttpError(400, f"{one.name[:80]}: there are two inputs of this name")
        size = one.parameters.get("binary_data_size")
        if size is None:
            inputs[one.name] = _from_json(one)
        elif type(size) is not int or not 0 <= size <= len(raw) - at:
            raise HttpError(400, f"{one.name}: binary_data_size is {size}, but {len(raw) - at} bytes are left")
        else:
            inputs[one.name], at = _from_bytes(one, raw[at : at + size]), at + size
    parameters = dict(body.parameters)
    binary = bool(parameters.pop("binary_data_output", False))
    wanted = {one.name: bool(one.parameters.get("binary_data", binary)) for one in body.outputs}
    return InferenceRequest(body.id, inputs, parameters, wanted, binary)


def _from_json(one: InputTensor) -> Array:
    if one.data is None:
        raise HttpError(400, f"{one.name}: has neither data nor binary_data_size")
    try:
        return _array(_flatten(one.data), one).reshape(one.shape)
    except (ValueError, OverflowError):
        raise HttpError(400, f"{one.name}: data is not an array of {one.datatype} of shape {one.shape}") from None


def _flatten(data: list[Any]) -> list[Any]:
    """Return the elements of nested lists, row by row. Raises: ValueError if the lists are no array."""
    for _ in range(MAX_DIMS):
        lengths = {len(one) if isinstance(one, list) else None for one in data}
        if lengths <= {None}:
            return data
        if len(lengths) > 1:
            break
        data = [*chain.from_iterable(data)]
    raise ValueError


def _array(data: list[Any], one: InputTensor) -> Array:
    """Return elements in the tensor's datatype; null is NaN, a missing number.

    Raises: ValueError, OverflowError if that changes more than digits.
    """
    dtype = np.dtype(object if one.datatype == "BYTES" else _dtype(one))
    kinds: dict[str, set[type]] = {"O": {str}, "b": {bool}, "f": {int, float, type(None)}}
    if not {*map(type, data)} <= kinds.get(dtype.kind, {int}):
        raise ValueError
    with np.errstate(over="ignore"):
        made = np.array(data, dtype)
    if dtype.kind == "f" and np.isinf(made).any():
        raise ValueError
    return made


def _from_bytes(one: InputTensor, raw: bytes) -> Array:
    try:
        if one.datatype == "BYTES":
            made = np.array([*_decode_strings(raw)], object)
        else:
            made = np.frombuffer(raw, np.dtype(_dtype(one)).newbyteorder("<"))
        return made.reshape(one.shape)
    except (ValueError, struct.error):
        wanted = "" if one.datatype == "BYTES" else f"{math.prod(one.shape) * np.dtype(_dtype(one)).itemsize} bytes for "
        raise HttpError(400, f"{one.name}: wants {wanted}{one.datatype} of shape {one.shape}, got {len(raw)} bytes") from None


def _decode_strings(raw: bytes) -> Sequence[str]:
    found, at = [], 0
    while at < len(raw):
        (length,) = struct.unpack_from("<I", raw, at)
        if at + 4 + length > len(raw):
            raise ValueError
        found.append(raw[at + 4 : at + 4 + length].decode("utf-8", "replace"))
        at += 4 + length
    return found


def _dtype(one: InputTensor) -> Any:
    if one.datatype not in DATATYPES:
        raise HttpError(400, f"{one.name}: datatype is {one.datatype[:40]!r}; wanted is one of {', '.join(DATATYPES)}, BYTES")
    return DATATYPES[one.datatype]


def datatype(x: Array) -> str:
    """The protocol's name of an array's dtype."""
    return next((name for name, kind in DATATYPES.items() if x.dtype == kind), "BYTES")


def check_outputs(asked: InferenceRequest, described: Sequence[Mapping[str, Any]], rows: int, most_bytes: int) -> None:
    """Raise Refused for an output that there is not, or an answer whose arrays would be longer than `most_bytes`.

    described: the model's outputs, with a row for each of the request's rows.
    """
    names = [one["name"] for one in described]
    if unknown := next((name for name in asked.outputs if name not in names), None):
        raise HttpError(400, f"there is no output {unknown[:80]!r}, but {', '.join(names)}")
    wanted = [one for one in described if one["name"] in (asked.outputs or names)]
    size = rows * sum(math.prod(one["shape"][1:]) * np.dtype(DATATYPES.get(one["datatype"], object)).itemsize for one in wanted)
    if size > most_bytes:
        said = f"{counted(rows, 'row')} make an answer of {size:,} bytes, and {most_bytes:,} is the most"
        raise HttpError(413, f"{said}; ask for fewer rows at once, or name the outputs that you need")


def response(
    model: str, version: str, asked: InferenceRequest, outputs: Mapping[str, Array], parameters: Mapping[str, str] | None = None
) -> tuple[bytes, int | None]:
    """Return the body of an answer and, if arrays follow it as bytes, the length of its JSON part. Raises: Refused."""
    found, length = response_chunks(model, version, asked, outputs, parameters)
    return b"".join(found), length


def response_chunks(
    model: str, version: str, asked: InferenceRequest, outputs: Mapping[str, Array], parameters: Mapping[str, str] | None = None
) -> tuple[Iterator[bytes], int | None]:
    """Return what `response` does, but the body in pieces, each made when it is taken. Raises: Refused."""
    wanted = asked.outputs or dict.fromkeys(outputs, asked.binary)
    if any(x.dtype.kind == "f" and not np.isfinite(x).all() for x in outputs.values()):  # a label would be any one
        raise HttpError(400, "the model has no answer to these rows: its scores are not finite. Are their numbers far too large?")
    body: dict[str, Any] = {"model_name": model, "model_version": version}
    body |= {"id": asked.id} if asked.id is not None else {}
    body |= {"parameters": parameters} if parameters else {}
    behind = {name: _to_bytes(outputs[name]) for name, binary in wanted.items() if binary}
    head = _json_chunks(body, {name: outputs[name] for name in wanted}, {name: len(raw) for name, raw in behind.items()})
    if not behind:
        return head, None
    whole = b"".join(head)
    return iter([whole, *behind.values()]), len(whole)


def _json_chunks(body: Mapping[str, Any], outputs: Mapping[str, Array], binary: Mapping[str, int]) -> Iterator[bytes]:
    """Yield the JSON part of an answer: a list of all elements would take many times an array's memory. binary: the sizes of the
    arrays that follow as bytes.
    """
    before = json.dumps(body)[:-1] + ', "outputs": ['
    for name, x in outputs.items():
        one: dict[str, Any] = {"name": name, "datatype": datatype(x), "shape": [*x.shape]}
        if name in binary:
            yield f"{before}{json.dumps(one | {'parameters': {'binary_data_size': binary[name]}})}".encode()
        else:
            flat = x.reshape(-1)
            yield f'{before}{json.dumps(one)[:-1]}, "data": ['.encode()
            for at in range(0, len(flat), JSON_CHUNK):
                yield f"{', ' if at else ''}{json.dumps(flat[at : at + JSON_CHUNK].tolist())[1:-1]}".encode()
            yield b"]}"
        before = ", "
    yield b"]}"


def _to_bytes(x: Array) -> bytes:
    if x.dtype != object:
        return np.ascontiguousarray(x).astype(x.dtype.newbyteorder("<")).tobytes()
    return b"".join(struct.pack("<I", len(text)) + text for text in (one.encode() for one in x.flat))

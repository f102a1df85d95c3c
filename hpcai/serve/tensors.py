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
from hpcai.serve.errors import Refused

JSON_BYTES = "Inference-Header-Content-Length"
"""The header that says how many bytes of a body are JSON; arrays follow."""

DATATYPES = {
    "BOOL": np.bool_,
    **{f"{sign}INT{bits}": np.dtype(f"{sign}int{bits}".lower()).type for sign in ("", "U") for bits in (8, 16, 32, 64)},
    **{f"FP{bits}": np.dtype(f"float{bits}").type for bits in (16, 32, 64)},
}
"""All but BYTES, whose elements are texts."""

MOST_DIMS, MOST_ARRAYS = 32, 10_000
"""Dimensions of an array, and arrays of a request."""

AT_ONCE = 1 << 14
"""Elements of an answer that are written as JSON at a time."""


def _plain(value: dict[str, Any]) -> dict[str, Any]:
    """Raises: ValueError for the first value that is none of a parameter's. (pydantic would list each, once for each type.)"""
    if wrong := next((name for name, one in value.items() if not isinstance(one, str | int | float)), None):
        raise ValueError(f"{wrong[:80]!r} wants a text, a number, true or false")
    return value


Parameters = Annotated[dict[str, Any], AfterValidator(_plain)]
Shape = Annotated[list[Annotated[int, Field(ge=0)]], Field(fail_fast=True, max_length=MOST_DIMS)]


class Input(BaseModel):
    """An array as a client sends it."""

    model_config = ConfigDict(strict=True)
    name: str
    shape: Shape
    datatype: str
    parameters: Parameters = {}
    data: list[Any] | None = None


class Output(BaseModel):
    """An array that a client wants."""

    model_config = ConfigDict(strict=True)
    name: str
    parameters: Parameters = {}


class Body(BaseModel):
    """The JSON part of a request."""

    model_config = ConfigDict(strict=True)
    id: str | None = None
    parameters: Parameters = {}
    inputs: Annotated[list[Input], Field(fail_fast=True, max_length=MOST_ARRAYS)]
    outputs: Annotated[list[Output], Field(fail_fast=True, max_length=MOST_ARRAYS)] = []


class Asked(NamedTuple):
    """A request: what the client calls it, its arrays by name, its parameters, and the names of the arrays that it wants, with
    whether as bytes. Without any it wants all, as bytes if `binary`.
    """

    id: str | None
    inputs: dict[str, Array]
    parameters: dict[str, Any]
    outputs: dict[str, bool]
    binary: bool


def read(raw: bytes, json_bytes: str | None) -> Asked:
    """Return the request in a body; json_bytes: the value of that header. Raises: Refused."""
    if json_bytes is not None and not (re.fullmatch("[0-9]{1,18}", json_bytes) and int(json_bytes) <= len(raw)):
        raise Refused(400, f"{JSON_BYTES} wants the number of the body's bytes that are JSON, got {json_bytes[:40]!r}")
    cut = len(raw) if json_bytes is None else int(json_bytes)
    errors.check(raw[:cut])
    try:
        body = Body.model_validate_json(raw[:cut])
    except ValidationError as error:
        first = error.errors(include_url=False, include_input=False, include_context=False)[0]
        where = ".".join(map(str, first["loc"])) or "the body"
        raise Refused(400, f"{where}: {first['msg'].removeprefix('Value error, ')}") from None
    inputs, at = dict[str, Array](), cut
    for one in body.inputs:
        if one.name in inputs:
            raise Refused(400, f"{one.name[:80]}: there are two inputs of this name")
        size = one.parameters.get("binary_data_size")
        if size is None:
            inputs[one.name] = _of_json(one)
        elif type(size) is not int or not 0 <= size <= len(raw) - at:
            raise Refused(400, f"{one.name}: binary_data_size is {size}, but {len(raw) - at} bytes are left")
        else:
            inputs[one.name], at = _of_bytes(one, raw[at : at + size]), at + size
    parameters = dict(body.parameters)
    binary = bool(parameters.pop("binary_data_output", False))
    wanted = {one.name: bool(one.parameters.get("binary_data", binary)) for one in body.outputs}
    return Asked(body.id, inputs, parameters, wanted, binary)


def _of_json(one: Input) -> Array:
    if one.data is None:
        raise Refused(400, f"{one.name}: has neither data nor binary_data_size")
    try:
        return _array(_elements(one.data), one).reshape(one.shape)
    except (ValueError, OverflowError):
        raise Refused(400, f"{one.name}: data is not an array of {one.datatype} of shape {one.shape}") from None


def _elements(data: list[Any]) -> list[Any]:
    """Return the elements of nested lists, row by row. Raises: ValueError if the lists are no array."""
    for _ in range(MOST_DIMS):
        lengths = {len(one) if isinstance(one, list) else None for one in data}
        if lengths <= {None}:
            return data
        if len(lengths) > 1:
            break
        data = [*chain.from_iterable(data)]
    raise ValueError


def _array(data: list[Any], one: Input) -> Array:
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


def _of_bytes(one: Input, raw: bytes) -> Array:
    try:
        if one.datatype == "BYTES":
            made = np.array([*_texts(raw)], object)
        else:
            made = np.frombuffer(raw, np.dtype(_dtype(one)).newbyteorder("<"))
        return made.reshape(one.shape)
    except (ValueError, struct.error):
        wanted = "" if one.datatype == "BYTES" else f"{math.prod(one.shape) * np.dtype(_dtype(one)).itemsize} bytes for "
        raise Refused(400, f"{one.name}: wants {wanted}{one.datatype} of shape {one.shape}, got {len(raw)} bytes") from None


def _texts(raw: bytes) -> Sequence[str]:
    found, at = [], 0
    while at < len(raw):
        (length,) = struct.unpack_from("<I", raw, at)
        if at + 4 + length > len(raw):
            raise ValueError
        found.append(raw[at + 4 : at + 4 + length].decode("utf-8", "replace"))
        at += 4 + length
    return found


def _dtype(one: Input) -> Any:
    if one.datatype not in DATATYPES:
        raise Refused(400, f"{one.name}: datatype is {one.datatype[:40]!r}; wanted is one of {', '.join(DATATYPES)}, BYTES")
    return DATATYPES[one.datatype]


def datatype(x: Array) -> str:
    """The protocol's name of an array's dtype."""
    return next((name for name, kind in DATATYPES.items() if x.dtype == kind), "BYTES")


def check_outputs(asked: Asked, described: Sequence[Mapping[str, Any]], rows: int, most_bytes: int) -> None:
    """Raise Refused for an output that there is not, or an answer whose arrays would be longer than `most_bytes`.

    described: the model's outputs, with a row for each of the request's rows.
    """
    names = [one["name"] for one in described]
    if unknown := next((name for name in asked.outputs if name not in names), None):
        raise Refused(400, f"there is no output {unknown[:80]!r}, but {', '.join(names)}")
    wanted = [one for one in described if one["name"] in (asked.outputs or names)]
    size = rows * sum(math.prod(one["shape"][1:]) * np.dtype(DATATYPES.get(one["datatype"], object)).itemsize for one in wanted)
    if size > most_bytes:
        said = f"{counted(rows, 'row')} make an answer of {size:,} bytes, and {most_bytes:,} is the most"
        raise Refused(413, f"{said}; ask for fewer rows at once, or name the outputs that you need")


def answer(
    model: str, version: str, asked: Asked, outputs: Mapping[str, Array], parameters: Mapping[str, str] | None = None
) -> tuple[bytes, int | None]:
    """Return the body of an answer and, if arrays follow it as bytes, the length of its JSON part. Raises: Refused."""
    found, length = pieces(model, version, asked, outputs, parameters)
    return b"".join(found), length


def pieces(
    model: str, version: str, asked: Asked, outputs: Mapping[str, Array], parameters: Mapping[str, str] | None = None
) -> tuple[Iterator[bytes], int | None]:
    """Return what `answer` does, but the body in pieces, each made when it is taken. Raises: Refused."""
    wanted = asked.outputs or dict.fromkeys(outputs, asked.binary)
    if any(x.dtype.kind == "f" and not np.isfinite(x).all() for x in outputs.values()):  # a label would be any one
        raise Refused(400, "the model has no answer to these rows: its scores are not finite. Are their numbers far too large?")
    body: dict[str, Any] = {"model_name": model, "model_version": version}
    body |= {"id": asked.id} if asked.id is not None else {}
    body |= {"parameters": parameters} if parameters else {}
    behind = {name: _raw(outputs[name]) for name, binary in wanted.items() if binary}
    head = _json(body, {name: outputs[name] for name in wanted}, {name: len(raw) for name, raw in behind.items()})
    if not behind:
        return head, None
    whole = b"".join(head)
    return iter([whole, *behind.values()]), len(whole)


def _json(body: Mapping[str, Any], outputs: Mapping[str, Array], binary: Mapping[str, int]) -> Iterator[bytes]:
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
            for at in range(0, len(flat), AT_ONCE):
                yield f"{', ' if at else ''}{json.dumps(flat[at : at + AT_ONCE].tolist())[1:-1]}".encode()
            yield b"]}"
        before = ", "
    yield b"]}"


def _raw(x: Array) -> bytes:
    if x.dtype != object:
        return np.ascontiguousarray(x).astype(x.dtype.newbyteorder("<")).tobytes()
    return b"".join(struct.pack("<I", len(text)) + text for text in (one.encode() for one in x.flat))

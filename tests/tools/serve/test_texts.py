"""Stop sequences, and arrays in JSON and bytes, without a server."""

import asyncio
import importlib
import json
import resource

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpcai.tools.inference import row_engine
from hpcai.tools.inference.stopping import StopChecker
from hpcai.tools.serve import errors

tensors = pytest.importorskip("hpcai.tools.serve.tensors", exc_type=ImportError)
LETTERS = st.text("ab", max_size=12)


@given(st.lists(LETTERS, max_size=12), st.lists(LETTERS.filter(bool), max_size=3))
def test_a_text_ends_before_its_first_stop_sequence_however_it_is_cut(pieces, stops):
    stopping = StopChecker(stops)
    text = "".join(pieces)
    passed = ""
    for piece in pieces:
        passed += "" if stopping.stopped else stopping.add(piece)
        assert text.startswith(passed)
    passed += "" if stopping.stopped else stopping.end()
    ends = [
        (end, end - len(stop))
        for end in range(len(text) + 1)
        for stop in stops
        if text[:end].endswith(stop)
    ]
    assert stopping.stopped == bool(ends)
    assert passed == (text[: min(ends)[1]] if ends else text)


@pytest.mark.parametrize("output_name", ["label", "probabilities"])
@pytest.mark.parametrize("binary", [True, False])
def test_scores_that_are_not_finite_give_an_error_instead_of_a_label(output_name, binary):
    outputs = {
        "label": np.array(["oak"], object),
        "probabilities": np.full((1, 2), np.nan, np.float32),
    }
    with pytest.raises(tensors.HttpError, match="not finite"):
        tensors.response(
            "m", "1", tensors.InferenceRequest(None, {}, {}, {output_name: binary}, False), outputs
        )
    engine = row_engine.RowEngine(lambda x: outputs)
    engine.submit(0, row_engine.RowRequest(np.zeros((1, 3)), [output_name]))
    (computed,) = engine.step()
    with pytest.raises(tensors.HttpError, match="not finite"):
        tensors.response(
            "m",
            "1",
            tensors.InferenceRequest(None, {}, {}, {output_name: binary}, False),
            computed.outputs,
        )


@pytest.mark.parametrize(
    "path, read",
    [
        ("/v1/models", lambda response: response["error"]["message"]),
        ("/v2", lambda response: response["error"]),
    ],
)
def test_an_internal_error_is_reported_in_the_protocols_format(path, read, monkeypatch):
    web = importlib.import_module("hpcai.tools.serve.web")
    sent = []

    def failing(self):
        raise RuntimeError("no room\nfor it")

    async def receive():
        return {"type": "http.request", "body": b""}

    async def send(message):
        sent.append(message)

    for name in ("models", "server"):
        monkeypatch.setattr(web.Routes, name, failing)
    app = web.app(web.Mailbox(1, 1.0, 1.0), [], 100, 100)
    scope = {
        "type": "http",
        "method": "GET",
        "path": path,
        "headers": [],
        "query_string": b"",
        "http_version": "1.1",
    }
    with pytest.raises(RuntimeError):  # for the log
        asyncio.run(app(scope, receive, send))
    assert sent[0]["status"] == 500
    assert read(json.loads(sent[1]["body"])) == "the server failed: RuntimeError: no room for it"


@pytest.mark.parametrize("name", tensors.DATATYPES)
def test_an_array_comes_back_as_json_and_as_bytes(name):
    x = np.arange(6).reshape(2, 3).astype(tensors.DATATYPES[name])
    request = tensors.InferenceRequest("a", {}, {}, {}, False)
    for binary in (False, True):
        body, length = tensors.response("m", "1", request._replace(binary=binary), {"x": x})
        (output,) = json.loads(body[:length])["outputs"]
        raw = json.dumps({"inputs": [output]}).encode()
        again = tensors.parse_request(raw + body[length or len(body) :], str(len(raw)))
        assert again.inputs["x"].dtype == x.dtype
        assert (again.inputs["x"] == x).all()


MANY = 200_000


@pytest.mark.parametrize(
    "read, body, words",
    [
        ("completions", {"prompt": [0.5] * MANY}, "prompt"),
        ("completions", {"prompt": [[]] * MANY}, "prompt"),
        ("completions", {"prompt": ["a"] * MANY}, "prompt"),
        ("completions", {"prompt": [[0.5] * MANY]}, "prompt"),
        ("completions", {"prompt": "a", "stop": [1] * MANY}, "stop"),
        ("completions", {"prompt": "a"} | dict.fromkeys(map(str, range(MANY)), 1), "0"),
        (
            "completions",
            {"prompt": "a", "stream_options": dict.fromkeys(map(str, range(MANY)), 1)},
            "stream_options",
        ),
        ("tensors", {"inputs": [{}] * MANY}, "inputs.0"),
        ("tensors", {"inputs": [], "outputs": [{}] * MANY}, "outputs.0"),
        ("tensors", {"inputs": [], "outputs": [{"name": "a"}] * MANY}, "outputs"),
        (
            "tensors",
            {"inputs": [], "parameters": dict.fromkeys(map(str, range(MANY)))},
            "parameters",
        ),
        (
            "tensors",
            {"inputs": [{"name": "a", "datatype": "FP32", "shape": [0.5] * MANY}]},
            "shape",
        ),
        (
            "tensors",
            {
                "inputs": [
                    {
                        "name": "a",
                        "datatype": "FP32",
                        "shape": [MANY],
                        "data": ["a" * MANY] + [1] * MANY,
                    }
                ]
            },
            "FP32",
        ),
    ],
    ids=lambda _: "",
)
def test_a_million_mistakes_cost_no_more_than_one(read, body, words):
    """The memory that a refusal takes is in proportion to the request."""
    raw = json.dumps({"model": "m"} | body).encode()
    arguments = (raw,) if read == "completions" else (raw, None)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with pytest.raises(tensors.HttpError, match=words) as refused:
        importlib.import_module(f"hpcai.tools.serve.{read}").parse_request(*arguments)
    assert len(str(refused.value)) < 500
    # KiB; with all of them it was 1,000,000
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 100_000


def test_lists_are_counted_but_not_brackets_in_texts():
    completions = importlib.import_module("hpcai.tools.serve.completions")
    most = errors.MAX_CONTAINERS
    text = '\\"[{\\' * most
    assert completions.parse_request(
        json.dumps({"model": "m", "prompt": [text, "]"]}).encode()
    ).prompt == [text, "]"]
    for read in (
        lambda raw: completions.parse_request(raw),
        lambda raw: tensors.parse_request(raw, None),
    ):
        with pytest.raises(tensors.HttpError, match="lists and objects"):
            read(json.dumps({"model": "m", "prompt": [[]] * most, "user": text}).encode())


@pytest.mark.parametrize("datatype", ["BYTES", "FP32", "INT8", "BOOL"])
def test_data_may_be_nested_as_its_shape_and_no_deeper(datatype):
    def read(data, shape):
        entry = {"name": "x", "datatype": datatype, "shape": shape, "data": data}
        return tensors.parse_request(json.dumps({"inputs": [entry]}).encode(), None).inputs["x"]

    entry = {"BYTES": "a", "BOOL": True}.get(datatype, 1)
    assert read([[entry, entry], [entry, entry]], [2, 2]).tolist() == [
        [entry, entry],
        [entry, entry],
    ]
    deep = entry
    for _ in range(150):
        deep = [deep]
    if datatype == "FP32":  # a number may be missing
        np.testing.assert_array_equal(read([entry, None], [2]), [entry, np.nan])
    for data in (
        deep,
        [[entry], entry],
        [[entry], [entry, entry]],
        [entry, {}],
        *([] if datatype == "FP32" else [[entry, None]]),
    ):
        with pytest.raises(tensors.HttpError, match="data is not an array"):
            read(data, [2])

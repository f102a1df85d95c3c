"""The Open Inference Protocol, by the package of its best-known server and by the protocol's own
description.
"""

import json
from pathlib import Path

import jsonschema
import numpy as np
import pytest
import yaml

from tests.support.command import needs_mpirun, wait_for
from tests.support.serve.served import serving

expected = pytest.importorskip("tests.tools.serve.standin", exc_type=ImportError).expected
pytestmark = needs_mpirun
DESCRIPTION = Path(__file__).parents[4] / "shared/data/specs/open_inference_rest.yaml"


@pytest.fixture(scope="module", params=["rows", "text"])
def server(request, tmp_path_factory):
    checkpoint = tmp_path_factory.mktemp("inference") / request.param
    checkpoint.write_text("7")
    with serving(
        checkpoint.parent,
        2 if request.param == "rows" else 1,
        "--max-response-mib",
        1,
        checkpoint=checkpoint,
    ) as running:
        yield running


@pytest.fixture
def name(server):
    return json.loads(server.ask("GET", "/v1/models")[2])["data"][0]["id"]


def request_body(name, **more):
    """A request that the model answers."""
    rows = {"name": "input", "datatype": "FP32", "shape": [2, 3], "data": [1, 2, 3, 4, 5, 6.5]}
    text = {"name": "text_input", "datatype": "BYTES", "shape": [1], "data": ["hello"]}
    return {
        "inputs": [rows if name == "rows" else text],
        "parameters": {} if name == "rows" else {"seed": 1},
    } | more


def test_tritons_package_talks_to_it(server, name):
    triton = pytest.importorskip("tritonclient.http")
    client = triton.InferenceServerClient(server.url.removeprefix("http://"))
    assert client.is_server_live()
    assert client.is_server_ready()
    assert client.is_model_ready(name, "7")
    assert client.get_server_metadata()["extensions"] == ["binary_tensor_data"]
    assert client.get_model_metadata(name)["versions"] == ["7"]
    for binary in (False, True):
        if name == "rows":
            # more than are computed in a step, or written at a time
            x = np.arange(27000, dtype=np.float32).reshape(9000, 3)
            tensor = triton.InferInput("input", [*x.shape], "FP32")
            expected_output = 2 * x
            gives = "double"
        else:
            x = np.array(["hello", "Zürich"], object)
            tensor = triton.InferInput("text_input", [2], "BYTES")
            expected_output = [expected(prompt, 1, 16) for prompt in x]
            gives = "text_output"
        tensor.set_data_from_numpy(x, binary_data=binary)
        outputs = [triton.InferRequestedOutput(gives, binary_data=binary)]
        parameters = {} if name == "rows" else {"seed": 1}
        more = {
            "priority": 1,
            "request_compression_algorithm": "gzip" if binary else "deflate",
            "response_compression_algorithm": "gzip",
        }
        answer = client.infer(
            name, [tensor], outputs=outputs, request_id="a", parameters=parameters, **more
        )
        output = answer.as_numpy(gives)
        assert [
            element.decode() if isinstance(element, bytes) else element
            for element in output.tolist()
        ] == (expected_output if name != "rows" else expected_output.tolist())
        assert answer.get_response()["id"] == "a"
    with pytest.raises(triton.InferenceServerException, match="no model"):
        client.infer("other", [tensor])
    client.close()


@pytest.mark.smoke
def test_an_output_has_the_form_of_the_others_unless_it_names_its_own(server, name):
    output = json.loads(server.ask("GET", f"/v2/models/{name}")[2])["outputs"][0]["name"]
    for own, binary in (({}, True), ({"binary_data": False}, False)):
        body = request_body(name, outputs=[{"name": output, "parameters": own}])
        body["parameters"] |= {"binary_data_output": True}
        status, headers, raw = server.ask("POST", f"/v2/models/{name}/infer", **body)
        response = json.loads(raw[: int(headers["Inference-Header-Content-Length"] or len(raw))])
        assert (status, "data" in response["outputs"][0]) == (200, not binary)


def test_an_answer_has_a_largest_size(server, name):
    if name == "rows":
        head = {
            "name": "input",
            "datatype": "FP32",
            "shape": [100_000, 3],
            "parameters": {"binary_data_size": 1_200_000},
        }
        raw = json.dumps({"inputs": [head]}).encode()
        length = {"Inference-Header-Content-Length": str(len(raw))}
        status, _, response = server.ask(
            "POST", "/v2/models/rows/infer", raw + bytes(1_200_000), length
        )
        assert (status, "ask for fewer rows at once" in json.loads(response)["error"]) == (
            413,
            True,
        )


@pytest.mark.skipif(not DESCRIPTION.exists(), reason="without the protocol's description")
def test_answers_are_as_the_protocol_describes_them(server, name):
    described = yaml.safe_load(DESCRIPTION.read_text())
    answers = {
        "metadata_server_response": ("GET", "/v2", {}, 200),
        "metadata_model_response": ("GET", f"/v2/models/{name}", {}, 200),
        "inference_response": (
            "POST",
            f"/v2/models/{name}/infer",
            request_body(name, id="42"),
            200,
        ),
        "inference_error_response": ("POST", f"/v2/models/{name}/infer", {"inputs": []}, 400),
        "metadata_model_error_response": ("GET", "/v2/models/other", {}, 404),
    }
    for kind, (method, path, fields, status) in answers.items():
        actual_status, _, body = server.ask(method, path, **fields)
        assert actual_status == status, body
        schema = {"$ref": f"#/components/schemas/{kind}", "components": described["components"]}
        jsonschema.validate(json.loads(body), schema)
        assert (
            json.loads(body).keys() <= described["components"]["schemas"][kind]["properties"].keys()
        )


def test_unseen_categories_give_a_warning_and_classes_have_names(server, name):
    if name == "rows":
        assert json.loads(
            json.loads(server.ask("GET", "/v2/models/rows")[2])["properties"]["classes"]
        ) == ["a", "b"]
        response = json.loads(server.ask("POST", "/v2/models/rows/infer", **request_body(name))[2])
        assert (
            response["parameters"]["warning"]
            == "column 'input' has values that training did not see, which count as no category: 6.5"
        )
    else:
        assert "properties" not in json.loads(server.ask("GET", f"/v2/models/{name}")[2])


def with_input(**changes):
    return lambda body: {"inputs": [{**body["inputs"][0], **changes}]}


@pytest.mark.parametrize(
    "change, words",
    [
        (with_input(name="x"), "expected one input"),
        (with_input(shape=[5]), "shape"),
        (with_input(shape=[-1]), "shape"),
        (with_input(shape=[1] * 40), "shape"),
        (with_input(datatype="INT65"), "INT65"),
        (with_input(datatype="INT8", data=[1000, 2, 3, 4, 5, 6]), "INT8"),
        (with_input(datatype="BOOL"), "BOOL"),
        (with_input(data=None), "neither data"),
        (with_input(data=[[1], 2]), "data is not"),
        (with_input(parameters={"binary_data_size": 8}), "binary_data_size"),
        (lambda body: body | {"outputs": [{"name": "other"}]}, "no output 'other'"),
        (lambda body: {"inputs": 2 * body["inputs"]}, "two inputs of this name"),
        (lambda body: {}, "inputs"),
    ],
)
def test_a_request_that_is_wrong_is_refused_by_name(server, name, change, words):
    status, _, body = server.ask(
        "POST", f"/v2/models/{name}/infer", json.dumps(change(request_body(name)))
    )
    assert status == 400
    assert words in json.loads(body)["error"]
    wait_for(lambda: server.metric("hpcai_open_requests") == 0)


@pytest.mark.parametrize("length", ["-1", "x", "1000000", "9" * 5000])
def test_the_length_of_the_json_part_is_checked(server, name, length):
    headers = {"Inference-Header-Content-Length": length}
    assert (
        server.ask("POST", f"/v2/models/{name}/infer", json.dumps(request_body(name)), headers)[0]
        == 400
    )

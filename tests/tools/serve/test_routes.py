"""The web application and the computing loop in this process, with real models and without a
socket.
"""

import asyncio
import contextlib
import json
import struct
import threading
from functools import partial

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.errors import HpcaiError, UsageError
from hpcai.parallel import mesh as meshes
from hpcai.tools.inference.row_engine import RowEngine
from hpcai.tools.predict.predictions import predictions
from hpcai.tools.serve import cli as command
from hpcai.tools.serve import settings
from hpcai.tools.serve.errors import HttpError
from tests.support.command import wait_for
from tests.support.predict.predictions import sparse, table
from tests.support.serve import trained

web = pytest.importorskip("hpcai.tools.serve.web", exc_type=ImportError)
from hpcai.tools.serve import chat, loading, loop, tensors  # noqa: E402
from hpcai.tools.serve.mailbox import Mailbox  # noqa: E402

MAX_BYTES = 1 << 20
INFER = "/v2/models/run/infer"
X = np.random.default_rng(0).standard_normal((40, 2)).astype(np.float32)


def alone():
    return meshes.mesh(threads.alone(), meshes.Sizes())


class Client:
    """Calls the application as an ASGI server does."""

    def __init__(self, mailbox, max_response_bytes):
        self.mailbox = mailbox
        self.app = web.app(mailbox, [], MAX_BYTES, max_response_bytes)

    def ask(self, path, *parts, method="POST", json_bytes=None):
        """Return status, headers and body. parts: of the request's body, which announces no length."""
        headers = (
            []
            if json_bytes is None
            else [(tensors.JSON_LENGTH_HEADER.lower().encode(), str(json_bytes).encode())]
        )
        scope = {
            "type": "http",
            "method": method,
            "path": path,
            "headers": headers,
            "query_string": b"",
        }
        waiting = [*parts] or [b""]
        sent = []

        async def receive():
            if not waiting and sent and sent[0]["status"] >= 400:
                return {"type": "http.disconnect"}
            if not waiting:
                await asyncio.Event().wait()  # the client stays
            return {"type": "http.request", "body": waiting.pop(0), "more_body": bool(waiting)}

        async def send(message):
            sent.append(message)

        asyncio.run(asyncio.wait_for(self.app(scope, receive, send), 120))
        return (
            sent[0]["status"],
            dict(sent[0]["headers"]),
            b"".join(message["body"] for message in sent[1:]),
        )

    def get(self, path):
        return json.loads(self.ask(path, method="GET")[2])

    def post(self, path, **fields):
        status, _, body = self.ask(path, json.dumps(fields).encode())
        return status, json.loads(body)

    def refusal(self, path, **fields):
        status, answer = self.post(path, **fields)
        assert status == 400, answer
        return answer["error"]["message"] if path.startswith("/v1/") else answer["error"]


@contextlib.contextmanager
def serving(path, max_response_bytes=MAX_BYTES):
    mesh = alone()
    load = partial(loading.load, mesh=mesh, name="run")
    first = load(loading.newest(path))
    mailbox = Mailbox(4, 600, 600)
    mailbox.model = first.about
    computing = threading.Thread(
        target=loop.run, args=(mesh, first, load, mailbox, lambda: 0, 0.0), daemon=True
    )
    computing.start()
    try:
        yield Client(mailbox, max_response_bytes)
    finally:
        mailbox.close()
        mailbox.offer("")  # wakes the loop
        computing.join(60)


@pytest.fixture(scope="module")
def classifier(tmp_path_factory):
    return trained.trained(tmp_path_factory.mktemp("points"), "mlp", trained.points(), hidden=(4,))


@pytest.fixture(scope="module")
def rows(classifier):
    with serving(classifier[0]) as client:
        yield client


@pytest.fixture(scope="module")
def texts(tmp_path_factory):
    pytest.importorskip("jinja2")
    with serving(trained.chat_model(tmp_path_factory.mktemp("chat"))) as client:
        yield client


def tensor(x, **changes):
    return {"name": "input", "datatype": "FP32", "shape": [*x.shape], "data": x.tolist()} | changes


def with_binary(client, raw, datatype, shape, name="input", **fields):
    """Send one input as bytes. Return the status, the answer's JSON part and the bytes behind it."""
    described = {
        "name": name,
        "datatype": datatype,
        "shape": shape,
        "parameters": {"binary_data_size": len(raw)},
    }
    head = json.dumps({"inputs": [described], **fields}).encode()
    status, headers, body = client.ask(INFER, head + raw, json_bytes=len(head))
    cut = int(headers.get(tensors.JSON_LENGTH_HEADER.lower().encode(), len(body)))
    return status, json.loads(body[:cut]), body[cut:]


def prefixed(strings):
    return b"".join(struct.pack("<I", len(text.encode())) + text.encode() for text in strings)


def test_the_server_names_itself_and_its_extension(rows):
    assert rows.get("/v2") == {
        "name": "hpcai",
        "version": hpcai.__version__,
        "extensions": ["binary_tensor_data"],
    }


def test_a_regression_is_answered_in_the_unit_of_its_targets(tmp_path):
    data = table(tmp_path, rows=60)
    a = np.loadtxt(tmp_path / "table.csv", delimiter=",", skiprows=1, usecols=1)
    for label, ignored, width in (("price", ("b",), []), ("price,b", (), [2])):
        options = {
            "label_column": label,
            "ignore_columns": ("id", "kind", "size", *ignored),
            "hidden": (4,),
        }
        path, _ = trained.trained(tmp_path / label, "mlp", data, **options)
        with serving(path) as client:
            assert client.get("/v2/models/run")["outputs"] == [
                {"name": "quantity", "datatype": "FP64", "shape": [-1, *width]}
            ]
            (output,) = client.post(INFER, inputs=[tensor(a, name="a", datatype="FP64")])[1][
                "outputs"
            ]
        assert (output["datatype"], output["shape"]) == ("FP64", [60, *width])
        actual = np.reshape(output["data"], (60, -1))
        assert np.allclose(actual.T, [*predictions(path, data).columns.values()])
        assert 950 < actual[:, 0].mean() < 1100


def test_a_long_answer_has_every_row_in_order(rows, classifier):
    x = (
        np.random.default_rng(1)
        .standard_normal((tensors.JSON_CHUNK // 3 + 1, 2))
        .astype(np.float32)
    )
    labels, probabilities = rows.post(INFER, inputs=[tensor(x)])[1]["outputs"]
    e = np.exp(classifier[1].scores(x))
    assert labels["data"] == classifier[1].predict(x).tolist()
    assert np.allclose(probabilities["data"], (e / e.sum(1, keepdims=True)).reshape(-1), atol=1e-6)


def test_labels_as_bytes_have_their_lengths_before_them(rows, classifier):
    outputs = [{"name": "label", "parameters": {"binary_data": True}}]
    status, answer, raw = with_binary(rows, X.tobytes(), "FP32", [40, 2], outputs=outputs)
    assert (status, raw) == (200, prefixed(classifier[1].predict(X)))
    assert answer["outputs"] == [
        {
            "name": "label",
            "datatype": "BYTES",
            "shape": [40],
            "parameters": {"binary_data_size": 280},
        }
    ]


def test_prompts_as_bytes_are_continued_as_in_json(texts):
    prompts = ["hello", "Zürich"]
    parameters = {"seed": 1, "max_tokens": 3}
    as_json = {"name": "text_input", "datatype": "BYTES", "shape": [2], "data": prompts}
    expected = texts.post(INFER, inputs=[as_json], parameters=parameters)
    assert expected[0] == 200
    assert (
        with_binary(texts, prefixed(prompts), "BYTES", [2], "text_input", parameters=parameters)[:2]
        == expected
    )


def test_bytes_that_do_not_fill_their_shape_are_refused(rows):
    for raw, datatype, message in (
        (bytes(12), "FP32", "input: expected 8 bytes for FP32 of shape [1, 2], got 12 bytes"),
        (
            prefixed(["a", "bc"])[:-1],
            "BYTES",
            "input: expected BYTES of shape [1, 2], got 10 bytes",
        ),
        (prefixed(["a"]) + b"\0", "BYTES", "input: expected BYTES of shape [1, 2], got 6 bytes"),
    ):
        assert with_binary(rows, raw, datatype, [1, 2])[:2] == (400, {"error": message})


def test_inputs_that_the_model_cannot_read_are_refused_by_name(rows, texts):
    assert rows.refusal(INFER, inputs=[tensor(X)] * 2) == "input: there are two inputs of this name"
    assert (
        rows.refusal(INFER, inputs=[tensor(X, data=None)])
        == "input: has neither data nor binary_data_size"
    )
    assert "8, but 0 bytes are left" in rows.refusal(
        INFER, inputs=[tensor(X, parameters={"binary_data_size": 8})]
    )
    assert "datatype is 'FP8'" in rows.refusal(INFER, inputs=[tensor(X, datatype="FP8")])
    assert "expected numbers, rows x 2; got numbers, 2 x 40" in rows.refusal(
        INFER, inputs=[tensor(X.T)]
    )
    assert "no output 'y', but label, probabilities" in rows.refusal(
        INFER, inputs=[tensor(X)], outputs=[{"name": "y"}]
    )
    assert "not a language model; ask /v2/models/run/infer" in rows.refusal(
        "/v1/completions", model="run", prompt="a"
    )
    assert (
        texts.refusal(INFER, inputs=[tensor(X, name="text_input")])
        == "expected one input, text_input, of BYTES"
    )


def test_rows_that_the_engine_refuses_are_the_clients_error(rows, monkeypatch):
    def refuse(engine, id, request):
        raise UsageError("these rows do not fit")

    with monkeypatch.context() as patch:
        patch.setattr(RowEngine, "submit", refuse)
        assert rows.post(INFER, inputs=[tensor(X)]) == (400, {"error": "these rows do not fit"})
    assert rows.post(INFER, inputs=[tensor(X)])[0] == 200


def test_rows_for_another_model_or_version_are_not_found(rows):
    statuses = {"run": 200, "run/versions/2": 200, "run/versions/3": 404, "other": 404}
    assert {
        model: rows.post(f"/v2/models/{model}/infer", inputs=[tensor(X)])[0] for model in statuses
    } == statuses
    assert rows.ask(INFER, method="GET")[0] == 405


def test_rows_wait_for_another_try_while_the_mailbox_is_full(rows):
    mailbox = Mailbox(1, 600, 600)
    mailbox.model = rows.mailbox.model

    async def fill():
        mailbox.submit(["a"])

    asyncio.run(fill())
    status, headers, _ = Client(mailbox, MAX_BYTES).ask(
        INFER, json.dumps({"inputs": [tensor(X)]}).encode()
    )
    assert (status, headers[b"retry-after"]) == (429, b"1")


def test_a_server_that_is_ending_lives_but_is_not_ready(rows):
    mailbox = Mailbox(4, 600, 600)
    mailbox.model = rows.mailbox.model
    client = Client(mailbox, MAX_BYTES)
    probes = ("/v2/health/live", "/v2/health/ready", "/v2/models/run/ready")
    assert [client.ask(path, method="GET")[0] for path in probes] == [200, 200, 200]
    mailbox.close()
    assert [client.ask(path, method="GET")[0] for path in probes] == [200, 503, 503]
    assert client.post(INFER, inputs=[tensor(X)]) == (503, {"error": "the server is ending"})
    mailbox.fail("a rank is lost")
    assert client.post(INFER, inputs=[tensor(X)]) == (503, {"error": "a rank is lost"})


def test_the_json_part_may_be_the_whole_body_and_no_more(rows):
    body = json.dumps({"inputs": [tensor(X)]}).encode()
    assert [rows.ask(INFER, body, json_bytes=len(body) + more)[0] for more in (0, 1)] == [200, 400]


def test_a_body_without_a_length_may_reach_the_limit_and_not_pass_it(rows):
    body = json.dumps({"inputs": [tensor(X)]}).encode()
    assert [rows.ask(INFER, body, b" " * (MAX_BYTES - len(body) + more))[0] for more in (0, 1)] == [
        200,
        413,
    ]


def test_only_requested_outputs_count_for_the_limit_of_an_answer(classifier):
    only = [{"name": "probabilities"}]
    with serving(classifier[0], max_response_bytes=10 * 3 * 4) as client:
        assert client.post(INFER, inputs=[tensor(X[:10])], outputs=only)[0] == 200
        assert client.post(INFER, inputs=[tensor(X[:10])])[0] == 413
        status, answer = client.post(INFER, inputs=[tensor(X[:11])], outputs=only)
    assert status == 413
    assert "11 rows make an answer of 132 bytes, and the limit is 120" in answer["error"]


def test_a_newer_checkpoint_answers_unless_it_has_another_model(tmp_path, classifier, capsys):
    newer, run = trained.trained(
        tmp_path / "newer", "mlp", trained.points(), hidden=(4,), steps=5, seed=1
    )
    other, _ = trained.trained(tmp_path / "other", "softmax", "digits")
    with serving(classifier[0]) as client:
        client.mailbox.offer(loading.newest(other))
        wait_for(lambda: client.mailbox.rejected_path)
        assert client.post(INFER, inputs=[tensor(X)])[1]["model_version"] == "2"
        client.mailbox.offer(loading.newest(newer))
        wait_for(lambda: client.mailbox.model.version == "5")
        labels, _ = client.post(INFER, inputs=[tensor(X)])[1]["outputs"]
        assert client.mailbox.rejected_path == ""
    assert labels["data"] == run.predict(X).tolist() != classifier[1].predict(X).tolist()
    assert "is not taken: it has another model" in capsys.readouterr().err


def test_one_request_asks_for_no_more_texts_than_may_be_open(texts):
    fields = {"model": "run", "prompt": "a", "max_tokens": 1}
    assert len(texts.post("/v1/completions", n=4, **fields)[1]["choices"]) == 4
    assert "asks for 5 texts, and the limit is 4" in texts.refusal("/v1/completions", n=5, **fields)


def test_chats_that_cannot_be_answered_as_asked_are_refused(texts):
    hi = {"role": "user", "content": "hi"}
    refusal = partial(texts.refusal, "/v1/chat/completions", model="run", messages=[hi])
    assert "got one of type image_url" in refusal(
        messages=[hi | {"content": [{"type": "image_url"}]}]
    )
    assert "messages[1].tool_calls: is not supported" in refusal(
        messages=[hi, hi | {"tool_calls": [{}]}]
    )
    assert "top_logprobs: needs logprobs" in refusal(top_logprobs=1)
    assert "messages cannot be set" in refusal(chat_template_kwargs={"messages": []})
    assert "go together" in refusal(response_format={"type": "json_object", "json_schema": {}})
    assert "ends with its last bracket" in refusal(
        response_format={"type": "json_object"}, ignore_eos=True
    )
    for more in (0, 1):
        schema = {"title": "a" * (chat.MAX_SCHEMA_CHARACTERS - len('{"title": ""}') + more)}
        message = refusal(
            response_format={"type": "json_schema", "json_schema": {"schema": schema}}
        )
        assert (
            "expected a schema of at most" if more else "need a model with a tokenizer.json"
        ) in message


def test_a_failure_reaches_open_requests_and_later_ones():
    mailbox = Mailbox(4, 600, 600)

    async def requests():
        ticket = mailbox.submit(["a", "b"])
        mailbox.fail("a rank is lost")
        with pytest.raises(HttpError, match="a rank is lost") as refusal:
            await ticket.next_output()
        assert (refusal.value.status, mailbox.open) == (503, {})
        with pytest.raises(HttpError, match="a rank is lost"):
            mailbox.submit(["c"])

    asyncio.run(asyncio.wait_for(requests(), 60))
    mailbox.fail("the server has ended")  # the event loop is closed by now
    assert mailbox.why_not_ready() == "the server has ended"


def test_the_ranks_end_when_the_http_thread_has_ended():
    mailbox = Mailbox(4, 600, 600)
    mailbox.abandon("no more HTTP")
    with pytest.raises(HpcaiError, match="no more HTTP"):
        mailbox.take(60)


def test_what_a_model_cannot_be_served_with_is_refused(tmp_path, classifier):
    with pytest.raises(
        UsageError, match="--speculate: expected a language model, got the model mlp"
    ):
        loading.load(classifier[0], alone(), speculate=2)
    path, _ = trained.trained(tmp_path, "logistic", sparse(tmp_path))
    with pytest.raises(UsageError, match="sparse rows, which is not served"):
        loading.load(path, alone())


def test_options_of_a_registry_need_the_registry():
    for words in (
        ["--registry", "models"],
        ["run", "--model", "ash"],
        ["run", "--public-key", "key.pub"],
    ):
        with pytest.raises(UsageError, match="are given together"):
            settings.read(words)


def test_a_missing_package_is_named(monkeypatch, capsys):
    monkeypatch.setattr(command, "find_spec", lambda name: None if name == "uvicorn" else name)
    assert command.main(["run"], threads.alone()) == 2
    assert "the server needs uvicorn: pip install uvicorn" in capsys.readouterr().err


def test_a_template_that_rejects_a_conversation_gives_its_reason(tmp_path):
    pytest.importorskip("jinja2")
    path = trained.chat_model(tmp_path)
    template = (
        "{% if messages[0].role == 'system' %}{{ raise_exception('no system role') }}{% endif %}"
        + trained.TEMPLATE
    )
    (tmp_path / "run/tokenizer_config.json").write_text(
        json.dumps({"chat_template": template, "eos_token": "\n"})
    )
    with serving(path) as client:
        message = client.refusal(
            "/v1/chat/completions", model="run", messages=[{"role": "system", "content": "a"}]
        )
    assert "no system role" in message
    assert str(tmp_path) not in message

"""What ordinary clients send and expect: OpenAI's fields and error codes, names from the hub, and
answers beside a large request.

The server's threads run in this process, on a port of the loopback interface.
"""

import contextlib
import json
import re
import shutil
import subprocess
import threading
import typing
from concurrent.futures import ThreadPoolExecutor
from importlib import resources
from urllib.parse import quote

import pytest

from hpcai.comm import threads
from hpcai.data.language.text import BYTES
from hpcai.errors import UsageError
from hpcai.parallel import mesh as meshes
from hpcai.tools.export.gpt2 import bytes_tokenizer
from hpcai.tools.serve import settings
from hpcai.tools.serve.errors import HttpError
from hpcai.tools.serve.mailbox import Mailbox
from tests.support.serve import trained
from tests.support.serve.served import Server

chat, completions, listener, loading, loop, parsing, tensors, texts, web = (
    pytest.importorskip(f"hpcai.tools.serve.{name}", exc_type=ImportError)
    for name in (
        "chat",
        "completions",
        "listener",
        "loading",
        "loop",
        "parsing",
        "tensors",
        "texts",
        "web",
    )
)
pytest.importorskip("jinja2")
pytest.importorskip("tokenizers")

NAME = "forest/elm-1.5"
KEY = {"Authorization": "Bearer secret"}
HI = [{"role": "user", "content": "hi"}]
CHAT = "/v1/chat/completions"
COMPLETE = "/v1/completions"
WAIT_S = 60


@pytest.fixture(scope="module")
def mailbox():
    return Mailbox(8, WAIT_S, WAIT_S)


@pytest.fixture(scope="module")
def server(tmp_path_factory, mailbox):
    folder = tmp_path_factory.mktemp("clients")
    run = trained.chat_model(folder)
    (folder / "run" / "tokenizer.json").write_bytes(bytes_tokenizer())
    mesh = meshes.mesh(threads.alone(), meshes.Sizes())
    with pytest.MonkeyPatch.context() as patch:
        names = loading._names_of(f"{NAME}@main")
        patch.setattr(loading, "_names_of", lambda path: names)
        patch.setattr("hpcai.tools.inference.memory_check.cache_pages", lambda *_: 6)  # one context
        model = loading.load(loading.newest(run), mesh)
    mailbox.model = model.about
    http = listener.Listener(
        web.app(mailbox, [b"secret"], 32 << 20, 32 << 20), "127.0.0.1", 0, {}, mailbox.abandon
    )
    ending = threading.Event()
    with ThreadPoolExecutor(1) as computing, contextlib.closing(http):
        done = computing.submit(
            loop.run, mesh, model, None, mailbox, lambda: 2 * ending.is_set(), 0.0
        )
        mailbox.beat()
        http.start()
        yield Server(None, http.url, None)
        ending.set()
        done.result(WAIT_S)


@pytest.fixture
def client(server):
    with pytest.importorskip("openai").OpenAI(
        base_url=f"{server.url}/v1", api_key="secret", max_retries=0
    ) as opened:
        yield opened


def ask(server, path, **fields):
    defaults = {"model": NAME, "seed": 3, "max_tokens": 4} | (
        {"messages": HI} if path == CHAT else {"prompt": "hi"}
    )
    status, _, body = server.ask("POST", path, headers=KEY, **defaults | fields)
    return status, json.loads(body)


# Fields and codes.


def test_every_field_of_openais_client_is_known_and_may_be_null(server):
    types = pytest.importorskip("openai.types")
    from openai.types.chat import completion_create_params

    for path, kind, module in (
        (CHAT, chat.ChatRequest, completion_create_params),
        (COMPLETE, completions.CompletionRequest, types.completion_create_params),
    ):
        fields = set(typing.get_type_hints(module.CompletionCreateParamsNonStreaming))
        nulls = dict.fromkeys(fields - {"model", "messages", "prompt", "seed", "max_tokens"})
        assert ask(server, path, **nulls)[1]["choices"] == ask(server, path)[1]["choices"]
        assert {"temperature", "logit_bias"} <= fields & {*kind.model_fields, *kind.unsupported}


@pytest.mark.parametrize("path", [CHAT, COMPLETE])
def test_the_ends_of_each_range_are_taken(server, path):
    greedy = ask(server, path, temperature=0)[1]["choices"]
    assert ask(server, path, temperature=2, top_p=0)[1]["choices"] == greedy
    for fields in (
        {"seed": -(2**63)},
        {"seed": 2**63 - 1, "n": 2},
        {"top_p": 1, "stop": []},
        {"stop": [*"\0\1\2\3"]},
    ):
        assert ask(server, path, **fields)[0] == 200


def test_hints_about_caches_and_tiers_change_nothing(server):
    hints = {
        "service_tier": "flex",
        "prompt_cache_retention": "24h",
        "prompt_cache_options": {"mode": "implicit"},
    }
    assert ask(server, CHAT, **hints)[1]["choices"] == ask(server, CHAT)[1]["choices"]


@pytest.mark.parametrize(
    ("path", "fields", "status", "code", "param"),
    [
        (CHAT, {"model": "forest/oak"}, 404, "model_not_found", "model"),
        (CHAT, {"messages": HI * 30}, 400, "context_length_exceeded", "messages"),
        (CHAT, {"messages": HI * 3000}, 400, "context_length_exceeded", "messages"),
        (CHAT, {"max_tokens": 99}, 400, "context_length_exceeded", "max_tokens"),
        (CHAT, {"moderation": {"model": "m"}}, 400, "unsupported_parameter", "moderation"),
        (CHAT, {"messages": [{"role": "user"}]}, 400, "missing_required_parameter", "messages"),
        (COMPLETE, {"prompt": "a" * 97}, 400, "context_length_exceeded", "prompt"),
        (COMPLETE, {"prompt": [1] * 97}, 400, "context_length_exceeded", "prompt"),
        (COMPLETE, {"prompt": "a" * 94}, 400, "context_length_exceeded", "max_tokens"),
        (COMPLETE, {"colour": 1}, 400, "unknown_parameter", "colour"),
        (COMPLETE, {"top_p": 2}, 400, "invalid_value", "top_p"),
    ],
    ids=lambda _: "",
)
def test_an_error_has_openais_code(server, path, fields, status, code, param):
    actual, answer = ask(server, path, **fields)
    assert (actual, answer["error"]["code"], answer["error"]["param"]) == (status, code, param)


def test_a_wrong_key_a_full_server_and_a_huge_chat_have_codes(server, mailbox, monkeypatch):
    assert json.loads(server.ask("GET", "/v1/models")[2])["error"]["code"] == "invalid_api_key"
    for module in ("hpcai.data.language.chat", "hpcai.tools.serve.chat"):
        monkeypatch.setattr(f"{module}.MAX_CHARACTERS", 1)
    assert ask(server, CHAT)[1]["error"]["code"] == "context_length_exceeded"
    monkeypatch.setattr(mailbox, "open", dict.fromkeys(range(-8, 0)))
    assert ask(server, COMPLETE)[1]["error"]["code"] == "rate_limit_exceeded"


# the client's, about its own field
def test_a_schema_is_not_in_the_prompt_and_a_cut_answer_is_incomplete(client):
    pytest.importorskip("llguidance")
    schema = {"type": "object", "properties": {"ok": {"type": "boolean"}}, "required": ["ok"]}
    form = {"type": "json_schema", "json_schema": {"name": "verdict", "schema": schema}}
    fields = {"model": NAME, "messages": HI, "temperature": 0, "max_tokens": 1}
    plain = client.chat.completions.create(**fields)
    formed = client.chat.completions.create(**fields, response_format=form)
    assert formed.usage.prompt_tokens == plain.usage.prompt_tokens
    assert formed.choices[0].finish_reason == "length"
    with pytest.raises(json.JSONDecodeError):
        json.loads(formed.choices[0].message.content)


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_every_form_of_an_answer_can_be_sent_back(client):
    pytest.importorskip("llguidance")

    class Verdict(pytest.importorskip("pydantic").BaseModel):
        ok: bool

    fields = {"model": NAME, "temperature": 0, "max_tokens": 20}
    parsed = (
        client.chat.completions.parse(**fields, messages=HI, response_format=Verdict)
        .choices[0]
        .message
    )
    with client.chat.completions.stream(**fields, messages=HI, response_format=Verdict) as stream:
        streamed = stream.get_final_completion().choices[0].message
    assert parsed.parsed == streamed.parsed is not None

    def next_answer(message):
        answer = client.chat.completions.create(**fields, messages=[*HI, message, *HI])
        return answer.choices, answer.usage

    expected = next_answer({"role": "assistant", "content": parsed.content})
    for message in (parsed, streamed, parsed.model_dump(), streamed.to_dict()):
        assert next_answer(message) == expected


def test_a_format_without_a_schema_is_any_object(server):
    pytest.importorskip("llguidance")
    unnamed = ask(
        server, CHAT, response_format={"type": "json_schema", "json_schema": {"name": "a"}}
    )
    assert (
        unnamed[1]["choices"]
        == ask(server, CHAT, response_format={"type": "json_object"})[1]["choices"]
    )


def test_a_completion_lists_the_likeliest_tokens_as_a_chat_does(server):
    # a large answer
    fields = {"max_tokens": 30, "n": 2, "ignore_eos": True, "skip_special_tokens": True}
    completed = ask(server, COMPLETE, prompt="u:hi\na:", logprobs=20, **fields)[1]["choices"]
    answered = ask(server, CHAT, logprobs=True, top_logprobs=20, **fields)[1]["choices"]
    for completion, answer in zip(completed, answered, strict=True):
        entries = answer["logprobs"]["content"]
        expected = [
            {top["token"]: top["logprob"] for top in reversed(entry["top_logprobs"])}
            for entry in entries
        ]
        assert completion["logprobs"]["top_logprobs"] == expected
        assert len(expected) == 30


def test_answers_that_share_a_full_cache_equal_those_asked_for_alone(server):
    fields = {"max_tokens": None, "stop": ["a", "b"], "logprobs": True, "ignore_eos": True}
    together = ask(server, CHAT, n=6, **fields)[1]["choices"]
    assert {choice["finish_reason"] for choice in together} == {"stop", "length"}
    for index, choice in enumerate(together):
        assert [choice | {"index": 0}] == ask(server, CHAT, seed=3 + index, **fields)[1]["choices"]


# Names.


@pytest.mark.parametrize("name", [NAME, f"{NAME}@main", "elm-1.5-main"])
def test_a_model_of_the_hub_answers_to_its_names_on_all_routes(server, name):
    def get(path):
        return json.loads(server.ask("GET", path, headers=KEY)[2])

    assert [model["id"] for model in get("/v1/models")["data"]] == [NAME]
    assert ask(server, CHAT, model=name)[1]["model"] == name
    expected = ask(server, COMPLETE, model=name)[1]["choices"][0]["text"]
    inputs = [{"name": "text_input", "datatype": "BYTES", "shape": [1], "data": ["hi"]}]
    for spelled in (name, quote(name, safe="")):
        assert get(f"/v1/models/{spelled}")["id"] == name
        for path in (f"/v2/models/{spelled}", f"/v2/models/{spelled}/versions/3"):
            assert get(path)["name"] == name
            assert get(f"{path}/ready") == {"ready": True}
            assert server.ask("GET", f"{path}/infer", headers=KEY)[0] == 405
            body = server.ask(
                "POST",
                f"{path}/infer",
                headers=KEY,
                inputs=inputs,
                parameters={"seed": 3, "max_tokens": 4},
            )[2]
            assert json.loads(body)["outputs"][0]["data"] == [expected]
    assert b'"/v2/models/{name}/infer"' in server.ask("GET", "/metrics", headers=KEY)[2]


def test_a_name_may_have_an_owner():
    for name in (NAME, "ready", "infer/readying"):
        assert settings.read(["run", "--name", name]).name == name
    for name in ("a/", "/a", "a/b/c", "a/..", "a/ready", "a/infer", "a/versions", "a b"):
        with pytest.raises(UsageError, match="--name"):
            settings.read(["run", "--name", name])


# Large requests.


@pytest.mark.parametrize("path", [CHAT, COMPLETE])
def test_a_long_prompt_is_refused_by_its_beginning_while_others_are_answered(
    server, mailbox, path, monkeypatch
):
    model = mailbox.model
    lengths = []
    entered = threading.Event()
    released = threading.Event()

    def encode(text):
        lengths.append(len(text))
        if len(text) > model.context:
            entered.set()
            released.wait(WAIT_S)
        return model.tokens.encode(text)

    monkeypatch.setattr(
        mailbox, "model", model._replace(tokens=model.tokens._replace(encode=encode))
    )
    long = "word " * 200_000
    fields = {"messages": [{"role": "user", "content": long}]} if path == CHAT else {"prompt": long}
    with ThreadPoolExecutor(1) as pool:
        refusal = pool.submit(ask, server, path, **fields)
        assert entered.wait(WAIT_S)
        assert [ask(server, CHAT)[0], ask(server, COMPLETE)[0], server.is_ready()] == [
            200,
            200,
            True,
        ]
        assert not refusal.done()
        released.set()
    assert refusal.result()[1]["error"]["code"] == "context_length_exceeded"
    assert sum(lengths) < len(long) / 100


def test_a_long_text_of_few_tokens_fits():
    words = BYTES._replace(encode=lambda text: tuple(map(len, text.split())))
    model = texts.LanguageModel("elm", "1", words, 30, None)
    assert texts.encode_prompt(model, "prompt", "a" + " " * 100_000 + "bc") == (1, 2)


@pytest.mark.parametrize(
    "data",
    [
        '"FP32", "data": [1, 2.5e3, null]',
        '"INT8", "data": [[1], [-2], [3]]',
        '"INT8", "data": [1, 2, 3.0]',
        '"INT8", "data": [1, 2, 300]',
        '"FP64", "data": [1, 2, 1e999]',
        '"FP32", "data": [1, 2, 3,]',
        '"FP32", "data": ' + "[" * 100_000,
        r'"BYTES", "data": ["é", "\ud83d\uDE42", "\\ud83d"]',
        r'"BYTES", "data": ["a", "b", "\ud83d"]',
        r'"BYTES", "data": ["a", "b", "\\ud83d\uDE42"]',
        '7, "data": [1, 2, 3]',
    ],
    ids=lambda _: "",
)
def test_a_body_of_many_values_is_read_as_a_small_one(data, monkeypatch):
    def read():
        try:
            return repr(
                tensors.parse_request(
                    f'{{"inputs": [{{"name": "x", "shape": [3], "datatype": {data}}}]}}'.encode(),
                    None,
                )
            )
        except HttpError as error:
            return error.status, str(error).rpartition("Invalid JSON")[1] or str(error)

    expected = read()
    monkeypatch.setattr(parsing, "MANY_VALUES", 0)
    monkeypatch.setattr(tensors, "JSON_CHUNK", 2)
    assert read() == expected


def test_the_parser_of_many_values_returns_to_python_for_each_number(server, monkeypatch):
    fields = {
        "messages": [{"role": "user", "content": [{"type": "text", "text": "hi"}]}],
        "stream_options": {},
        "top_p": 0.5,
    }
    expected = ask(server, CHAT, **fields)[1]["choices"]
    numbers = []
    monkeypatch.setattr(parsing, "MANY_VALUES", 0)
    monkeypatch.setattr(parsing, "_integer", lambda text: numbers.append(text) or int(text))
    assert ask(server, CHAT, **fields)[1]["choices"] == expected
    assert numbers == ["3", "4"]


# The page.


@pytest.mark.skipif(not shutil.which("node"), reason="needs node")
def test_the_page_reads_a_stream_that_cannot_be_iterated():
    page = resources.files("hpcai.tools.serve").joinpath("page.html").read_text()
    events = re.search(r"async function\* events.*?\n  }\n", page, re.DOTALL)[0]
    program = r"""
        delete ReadableStream.prototype[Symbol.asyncIterator];
        const bytes = new TextEncoder().encode('data: "\u732b"\n\ndata: 2\n\ndata: [DONE]\n\n');
        const body = new ReadableStream({ start(to) { bytes.forEach(byte => to.enqueue(Uint8Array.of(byte))); to.close(); } });
        (async () => { for await (const event of events(body)) console.log(event); })();
    """
    done = subprocess.run(
        ["node", "-e", events + program], capture_output=True, timeout=WAIT_S, check=True
    )
    assert done.stdout.decode().split() == ["猫", "2"]

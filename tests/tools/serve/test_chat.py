"""/v1/chat/completions of a real server on two ranks, and the clients that people use."""

import json
import shutil
from importlib import resources

import pytest

from hpcai.tools.registry import changes
from hpcai.tools.registry.folder import Registry
from hpcai.tools.registry.signing import keys
from hpcai.tools.serve.settings import Settings
from tests.support.command import needs_mpirun
from tests.support.registry.policy import MAY, write_policy
from tests.support.serve import trained
from tests.support.serve.access import decisions, token
from tests.support.serve.served import ask_to_end, ended, serving

loading = pytest.importorskip("hpcai.tools.serve.loading", exc_type=ImportError)
pytest.importorskip("jinja2")
pytestmark = [needs_mpirun, pytest.mark.slow]

HI = [{"role": "user", "content": "hi"}]
KEY = {"Authorization": "Bearer secret"}
PATH = "/v1/chat/completions"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    folder = tmp_path_factory.mktemp("chat")
    (folder / "keys").write_text("secret\n")
    options = ("--mesh", "tp=2", "--key-file", folder / "keys")
    with serving(
        folder, 2, *options, checkpoint=trained.chat_model(folder), program=("-m", "hpcai.serve")
    ) as started:
        assert started.is_ready()
        yield started


def ask(server, path=PATH, **fields):
    defaults = {"model": "run", "seed": 3} | ({"messages": HI} if path == PATH else {})
    status, _, body = server.ask("POST", path, headers=KEY, **defaults | fields)
    return status, json.loads(body)


def continued(server, prompt="u:hi\na:", **fields):
    """The first choice of the completion that equals a chat."""
    return ask(
        server, "/v1/completions", prompt=prompt, stop_token_ids=[10], **{"max_tokens": 12} | fields
    )[1]["choices"][0]


def test_an_answer_continues_the_rendered_conversation(server):
    parts = [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]
    sent_back = {
        "role": "assistant",
        "content": "c",
        "refusal": None,
        "annotations": [],
        "tool_calls": None,
    }
    messages = [
        {"role": "developer", "content": "be"},
        {"role": "user", "content": parts},
        sent_back,
        *HI,
    ]
    prompt = "s:be\nu:a\nb\na:c\nu:hi\n!a:"
    status, answer = ask(server, messages=messages, n=8, chat_template_kwargs={"mood": "!"})
    assert (status, answer["object"], answer["usage"]["prompt_tokens"]) == (
        200,
        "chat.completion",
        len(prompt),
    )
    for index, choice in enumerate(answer["choices"]):
        expected = continued(server, prompt, max_tokens=None, seed=3 + index)
        assert (choice["index"], choice["finish_reason"]) == (index, expected["finish_reason"])
        assert choice["message"] == {"role": "assistant", "content": expected["text"]}
    assert {choice["finish_reason"] for choice in answer["choices"]} == {"stop", "length"}


def test_fields_that_change_nothing_are_taken(server):
    neutral = {
        "tools": [],
        "tool_choice": "auto",
        "store": False,
        "metadata": {"a": "b"},
        "user": "u",
        "frequency_penalty": 0,
    }
    neutral |= {
        "response_format": {"type": "text"},
        "parallel_tool_calls": True,
        "reasoning_effort": None,
        "max_tokens": 2,
    }
    assert (
        ask(server, max_completion_tokens=12, **neutral)[1]["choices"][0]["message"]["content"]
        == continued(server)["text"]
    )


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"messages": []}, "messages: List should have at least 1"),
        (
            {"messages": [*HI, {"role": "tool", "content": "a"}]},
            "messages[1].role: Input should be 'system'",
        ),
        ({"messages": [{"role": "user"}]}, "messages[0].content: Field required"),
        (
            {"messages": [{"role": "user", "content": [{"type": "image_url"}]}]},
            "got one of type image_url",
        ),
        ({"messages": [HI[0] | {"tool_calls": [{}]}]}, "messages[0].tool_calls: is not supported"),
        ({"messages": HI * 30}, "messages of 152 tokens exceed this model's context of 96"),
        ({"max_completion_tokens": 91}, "at most 90 new tokens fit"),
        ({"tools": [{"type": "function"}]}, "tools: is not supported"),
        ({"presence_penalty": 0.5}, "presence_penalty: is not supported"),
        ({"prompt": "a"}, "prompt: there is no such field"),
        ({"top_logprobs": 2}, "top_logprobs: needs logprobs"),
        ({"logprobs": True, "top_logprobs": 21}, "top_logprobs: Input should be less"),
        ({"chat_template_kwargs": {"self": 1}}, "self cannot be set"),
        ({"response_format": {"type": "json_schema"}}, "go together"),
        (
            {"response_format": {"type": "json_object"}, "stream": True},
            "need a model with a tokenizer.json",
        ),
    ],
)
def test_a_wrong_field_is_refused_by_name(server, fields, message):
    status, answer = ask(server, **fields)
    assert status == 400
    assert message in answer["error"]["message"]


def test_a_chat_needs_the_key(server):
    assert server.ask("POST", PATH, model="run", messages=HI)[0] == 401


def test_under_a_policy_a_chat_needs_the_same_role_as_a_completion(tmp_path):
    for user in filter(None, MAY):
        keys.make_token(str(tmp_path / user))
    options = ("--policy", write_policy(tmp_path), "--audit", tmp_path / "audit")
    with serving(
        tmp_path,
        1,
        *options,
        checkpoint=trained.chat_model(tmp_path),
        program=("-m", "hpcai.serve"),
    ) as server:
        for user, status in {"viewer": 200, "idle": 403, "stranger": 401, "": 401}.items():
            headers = {"Authorization": f"Bearer {token(tmp_path, user)}"} if user else {}
            for path, fields in ((PATH, {"messages": HI}), ("/v1/completions", {"prompt": "hi"})):
                assert (
                    server.ask("POST", path, headers=headers, model="run", max_tokens=2, **fields)[
                        0
                    ]
                    == status
                )
        ask_to_end(server)
        assert ended(server)[0] == 0
    expected = {
        ("viewer", "predict", True): 2,
        ("idle", "predict", False): 2,
        ("", "predict", False): 4,
    }
    assert decisions(tmp_path / "audit") == expected


def test_a_version_of_a_registry_keeps_its_template(tmp_path):
    registry = Registry(tmp_path / "models")
    changes.register(registry, "ash", trained.chat_model(tmp_path))
    shutil.rmtree(tmp_path / "run")
    _, load = loading.registry_source(Settings(registry=registry.name))
    assert (
        trained.on_mesh("tp=2", lambda mesh: load("ash/1", mesh).about.template.render(HI))
        == ["u:hi\n"] * 2
    )


def test_openais_client_gets_the_same_answers_whole_and_streamed(server):
    with pytest.importorskip("openai").OpenAI(
        base_url=f"{server.url}/v1", api_key="secret", max_retries=0
    ) as client:
        assert client.models.list().data[0].chat is True
        fields = {
            "model": "run",
            "messages": HI,
            "seed": 3,
            "n": 2,
            "max_tokens": 12,
            "logprobs": True,
            "top_logprobs": 3,
        }
        whole = client.chat.completions.create(**fields)
        with client.chat.completions.stream(
            **fields, stream_options={"include_usage": True}
        ) as stream:
            streamed = stream.until_done().current_completion_snapshot
        assert streamed.usage == whole.usage
        for first, second in zip(whole.choices, streamed.choices, strict=True):
            assert (second.message.role, second.message.content) == (
                "assistant",
                first.message.content,
            )
            assert [entry.logprob for entry in second.logprobs.content] == [
                entry.logprob for entry in first.logprobs.content
            ]
        entries = whole.choices[0].logprobs.content
        expected = continued(server, logprobs=0)
        assert [entry.logprob for entry in entries] == expected["logprobs"]["token_logprobs"]
        assert all(
            len(entry.top_logprobs) == 3 and entry.top_logprobs[0].logprob >= entry.logprob
            for entry in entries
        )
        stop = expected["text"][4:6]
        (stopped,) = client.chat.completions.create(**fields | {"n": 1}, stop=stop).choices
        assert (stopped.message.content, stopped.finish_reason) == (
            expected["text"].partition(stop)[0],
            "stop",
        )


def test_the_request_of_vllms_benchmark_gets_as_many_tokens_as_it_asks_for(server):
    fields = {
        "messages": [{"role": "user", "content": [{"type": "text", "text": "hi"}]}],
        "max_completion_tokens": 90,
    }
    fields |= {
        "stream": True,
        "stream_options": {"include_usage": True},
        "ignore_eos": True,
        "n": 8,
        "seed": 3,
    }
    *_, last, done = (
        server.ask("POST", PATH, headers=KEY, model="run", **fields)[2]
        .decode()
        .strip()
        .split("\n\n")
    )
    assert (json.loads(last.removeprefix("data: "))["usage"]["completion_tokens"], done) == (
        8 * 90,
        "data: [DONE]",
    )


def test_langchain_chats_and_gets_structured_output(tmp_path, monkeypatch):
    pytest.importorskip("tokenizers")
    pytest.importorskip("llguidance")
    for name in ("LANGSMITH_TRACING", "LANGCHAIN_TRACING_V2"):
        monkeypatch.setenv(name, "false")
    langchain = pytest.importorskip("langchain_openai")
    from hpcai.tools.export.gpt2 import bytes_tokenizer

    run = trained.chat_model(tmp_path)
    (tmp_path / "run" / "tokenizer.json").write_bytes(bytes_tokenizer())
    schema = {
        "title": "Tree",
        "type": "object",
        "properties": {"tree": {"enum": ["ash", "elm"]}},
        "required": ["tree"],
    }
    with serving(tmp_path, 1, checkpoint=run, program=("-m", "hpcai.serve")) as server:
        assert server.is_ready()
        model = langchain.ChatOpenAI(
            model="run", base_url=f"{server.url}/v1", api_key="none", seed=3, max_tokens=30
        )
        try:
            expected = continued(server, max_tokens=30)["text"]
            assert (
                model.invoke("hi").content
                == "".join(chunk.content for chunk in model.stream("hi"))
                == expected
            )
            structured = model.with_structured_output(schema | {"additionalProperties": False})
            assert structured.invoke("hi") in ({"tree": "ash"}, {"tree": "elm"})
        finally:
            model.root_client.close()


def test_the_page_writes_no_html():
    page = resources.files("hpcai.tools.serve").joinpath("page.html").read_text()
    assert PATH in page
    assert not any(
        name in page for name in ("innerHTML", "outerHTML", "insertAdjacentHTML", "document.write")
    )

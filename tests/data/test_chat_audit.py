"""What a line of training data says appears in its text, or the data set says what is missing."""

import json
import re

import pytest

from hpcai.data.language import chat_audit, conversations
from hpcai.data.language.chat import ChatTemplate
from hpcai.errors import DataError
from tests.support.data.conversations import texts, turns, write

pytest.importorskip("jinja2")


def template(body, head="", end="<end>"):
    turn = "{% for m in messages %}<{{ m.role }}>" + body + end + "{% endfor %}"
    return ChatTemplate(head + turn + "{% if add_generation_prompt %}<assistant>{% endif %}")


def with_calls(call):
    return "{{ m.content }}{% for c in m.tool_calls %}{{ c.function.name }}" + call + "{% endfor %}"


TOOLS = "{% for tool in tools or [] %}{{ tool | tojson(indent=2, ensure_ascii=true) }}{% endfor %}"
CALLS = {
    "objects": template(with_calls("{{ c.function.arguments | tojson }}"), TOOLS),
    "texts": template(with_calls("{{ '' + c.function.arguments }}")),
    "printed": template(with_calls("{{ c.function.arguments }}")),
    "calls need results": template(
        "{% if m.tool_calls and loop.last %}{{ raise_exception('no result') }}{% endif %}"
        + with_calls("{{ c.function.arguments | tojson }}")
    ),
    "either": template(
        with_calls("{% set a = c.function.arguments %}{{ a if a is string else a | tojson }}")
    ),
    "pairs": template(
        with_calls(
            "{% for k, v in c.function.arguments | items %}{{ {k: v} | tojson }}{% endfor %}"
        )
    ),
    "null content": template(
        "{% if m.content is none %}{% for c in m.tool_calls %}{{ c.function.name }}{{ "
        "c.function.arguments | tojson }}{% endfor %}{% else %}{{ m.content }}{% endif %}"
    ),
    "results need calls": template(
        "{% if m.role == 'tool' and not messages[loop.index0 - 1].tool_calls %}{{ "
        "raise_exception('no call') }}{% endif %}"
        + with_calls("{{ c.function.arguments | tojson }}")
    ),
}
TEMPLATES = CALLS | {
    "plain": conversations.plain_template(),
    "no system": template("{{ m.content | trim if m.role != 'system' }}"),
    "no results": template("{% if m.role != 'tool' %}" + with_calls("") + "{% endif %}"),
    "forgets": template(
        "{{ m.reasoning_content if loop.last }}{{ m.content if loop.last else "
        "m.content.split('</think>')[-1] }}"
    ),
    "names": template(
        "{{ m.name | upper }}{{ m.thinking }}{{ m.content }}", "{{ documents | tojson }}{{ mood }}"
    ),
    "tool names": template(
        "{{ m.content }}", "{% for tool in tools or [] %}{{ tool.function.name }}{% endfor %}"
    ),
}


def calling(arguments, content=None, result="sunny"):
    call = {
        "id": "call_1",
        "type": "function",
        "function": {"name": "weather", "arguments": arguments},
    }
    return [
        {"role": "user", "content": "q"},
        {"role": "assistant", "content": content, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "call_1", "name": "weather", "content": result},
        {"role": "assistant", "content": "a"},
    ]


def answering(**fields):
    return [{"role": "user", "content": "q"}, {"role": "assistant", "content": "a"} | fields]


SECRET = "xyzzy"
PAIR = {"prompt": "q", "completion": "a"}
SCHEMA = {"type": "object", "properties": {SECRET: {"type": "string"}}, "required": [SECRET]}
LINES = [
    ("content", PAIR | {"system": SECRET}),
    ("content", {"messages": [{"role": "system", "content": SECRET}, *turns("q", "a")]}),
    (
        "system",
        {"system": SECRET, "messages": [{"role": "system", "content": "s"}, *turns("q", "a")]},
    ),
    (
        "history",
        {
            "history": [[SECRET, "b"]],
            "messages": [{"role": "system", "content": "s"}, *turns("q", "a")],
        },
    ),
    ("content", {"messages": turns("q", f"<think>{SECRET}</think>b", "q", "a")}),
    (
        "content",
        {"messages": turns([{"type": "text", "text": "q"}, {"type": "text", "text": SECRET}], "a")},
    ),
    ("content", {"messages": calling({}, "b", SECRET)}),
    ("tool_calls", {"messages": calling({"town": SECRET}, "b")}),
    ("tool_calls", {"messages": calling(json.dumps({SECRET: 1}), "b")}),
    (
        "tools",
        PAIR
        | {"tools": [{"type": "function", "function": {"name": "zürich", "parameters": SCHEMA}}]},
    ),
    ("documents", PAIR | {"documents": [{"title": "t", "text": SECRET}]}),
    ("mood", PAIR | {"chat_template_kwargs": {"mood": SECRET}}),
    ("name", {"messages": answering(name=SECRET)}),
    ("reasoning_content", {"messages": answering(reasoning_content=SECRET)}),
    ("thinking", {"messages": [*answering(thinking=SECRET), *turns("q", "a")]}),
    ("function_call", {"messages": answering(function_call={"name": SECRET})}),
    (
        "colour",
        {
            "conversations": [
                {"from": "human", "value": "q", "colour": SECRET},
                {"from": "gpt", "value": "a"},
            ]
        },
    ),
    ("rejected", PAIR | {"rejected": SECRET}),
    ("input", {"instruction": "q", "input": [SECRET], "output": "a"}),
    ("question", PAIR | {"question": SECRET, "answer": "a"}),
    ("after the last answer", {"messages": turns("q", "a", SECRET)}),
]


def load(tmp_path, record, chosen, **more):
    data = conversations.load(write(tmp_path, record, record), 512, template=chosen, **more)
    ((text, answers),) = texts(data.x_train, data.y_train)
    return text.decode(), answers.decode(), data.warnings


@pytest.mark.parametrize("name", TEMPLATES)
def test_a_field_is_in_the_text_or_in_a_warning_and_never_in_both(tmp_path, name):
    for field, record in LINES:
        text, _, warnings = load(tmp_path, record, TEMPLATES[name])
        is_named = any(
            re.search(rf"\b{field}\b.*\(2 lines, the first is line 1\)", warning)
            for warning in warnings
        )
        if field == "tool_calls" and SECRET not in text:
            assert is_named, record
        else:
            assert is_named != (SECRET in text.lower()), (record, text, warnings)


@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize(
    "arguments", [{"town": "Zürich"}, '{"town": "Zürich"}'], ids=["object", "text"]
)
def test_calls_train_alike_in_each_spelling(tmp_path, name, arguments):
    _, answers, warnings = load(tmp_path, {"messages": calling(arguments)}, CALLS[name])
    assert (answers, warnings) == ('weather{"town": "Zürich"}<end>a<end>', ())


def test_a_call_may_end_with_its_own_token(tmp_path):
    chosen = template(
        with_calls("{{ c.function.arguments | tojson }}"),
        end="{{ '<call>' if m.tool_calls else '<end>' }}",
    )
    assert load(tmp_path, {"messages": calling("{}")}, chosen)[1:] == ("weather{}<call>a<end>", ())


def test_a_result_within_the_turn_of_its_call_is_not_learned(tmp_path):
    chosen = ChatTemplate(
        "{% for m in messages if m.role != 'tool' %}<{{ m.role }}>{{ m.content }}{% if "
        "m.tool_calls %}{{ m.tool_calls[0].function.name }}!{% for r in messages if r.role == "
        "'tool' %}{{ r.content }}{% endfor %}{% endif %}{% endfor %}{% if add_generation_prompt "
        "%}<assistant>{% endif %}"
    )
    assert load(tmp_path, {"messages": calling({})}, chosen) == (
        "<user>q<assistant>weather!sunny<assistant>a",
        "weather!a",
        (),
    )


def test_calls_without_their_names_get_a_note(tmp_path):
    chosen = template(
        "{{ m.content }}{% for c in m.tool_calls %}{{ c.function.arguments | tojson }}{% endfor %}"
    )
    record = {"messages": calling({"town": "Oslo"})}
    data = conversations.load(write(tmp_path, record, record), 512, template=chosen)
    assert data.warnings == ()
    assert data.notes[1].endswith("leaves out the function's name (2 lines)")


def test_arguments_that_are_no_json_are_named(tmp_path):
    (warning,) = load(tmp_path, {"messages": calling('{"town": ')}, CALLS["objects"])[2]
    assert "'tool_calls' of assistant messages" in warning


@pytest.mark.smoke
def test_calls_never_become_empty_answers(tmp_path):
    with pytest.raises(
        DataError, match=r"line 1: expected a template that writes the tool calls of message 2"
    ):
        load(tmp_path, {"messages": calling({"town": "q"})}, TEMPLATES["plain"])
    _, answers, warnings = load(
        tmp_path, {"messages": calling({"town": "q"})}, TEMPLATES["plain"], verbatim=True
    )
    assert (answers, len(warnings)) == ("\na\n", 1)


def test_a_text_that_appears_by_chance_is_still_missed(tmp_path):
    record = {
        "messages": answering(name="a", train=False),
        "chat_template_kwargs": {"enable_thinking": False},
    }
    warnings = load(tmp_path, record, TEMPLATES["plain"])[2]
    assert [re.search("'(.*)'", warning)[1] for warning in warnings] == [
        "enable_thinking",
        "train",
        "name",
    ]


def test_a_repeated_question_and_empty_fields_are_no_loss(tmp_path):
    record = {"prompt": "q", "messages": turns("q", "a"), "tools": [], "notes": None, "system": ""}
    assert load(tmp_path, record, TEMPLATES["plain"])[2] == ()


def test_many_fields_give_few_warnings(tmp_path):
    warnings = load(tmp_path, PAIR | {f"field{i}": i for i in range(20)}, TEMPLATES["plain"])[2]
    assert (len(warnings), warnings[-1]) == (13, "8 more fields did not reach the model")


def test_an_undefined_special_token_is_named(tmp_path):
    chosen = template("{{ bos_token }}{{ m.content }}", end="{{ eos_token }}")._replace(
        special={"bos_token": "^"}
    )
    (warning,) = load(tmp_path, PAIR, chosen)[2]
    assert "uses eos_token, which is empty" in warning


@pytest.mark.parametrize("completion", ["a", [{"role": "assistant", "content": "a"}]])
def test_only_the_completion_of_a_prompt_is_learned(tmp_path, completion):
    record = {"history": [["p", "c"]], "prompt": turns("q", "b", "q"), "completion": completion}
    assert load(tmp_path, record, TEMPLATES["plain"])[1] == "a\n"
    assert load(tmp_path, record, TEMPLATES["plain"], verbatim=True)[1] == "c\nb\na\n"


def test_lines_of_one_shape_share_their_probes(tmp_path, monkeypatch):
    probes = []
    render = chat_audit.Audit._render_probe
    monkeypatch.setattr(
        chat_audit.Audit, "_render_probe", lambda *arguments: probes.append(1) or render(*arguments)
    )
    records = ({"messages": calling(json.dumps({f"key{i}": i}), result=f"r{i}")} for i in range(30))
    conversations.load(write(tmp_path, *records), 512, template=CALLS["objects"])
    assert len(probes) == 1


@pytest.mark.parametrize(
    "record, words",
    [
        ({"messages": turns([{"type": "image"}], "a")}, "expected parts of content"),
        (PAIR | {"documents": "d"}, "expected a list as documents"),
        (PAIR | {"chat_template_kwargs": [1]}, "expected an object"),
        (
            PAIR | {"chat_template_kwargs": {"messages": []}},
            "expected chat_template_kwargs without messages",
        ),
        (
            PAIR | {"tools": json.loads("[" * 600 + "]" * 600)},
            "expected a conversation, got JSON that is nested",
        ),
    ],
    ids=range(5),
)
def test_what_cannot_be_used_is_refused(tmp_path, record, words):
    with pytest.raises(DataError, match=f"line 1: {words}"):
        load(tmp_path, record, TEMPLATES["plain"])

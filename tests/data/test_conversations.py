"""Conversations become packed windows whose targets are the answers."""

import gzip
import json

import numpy as np
import pytest

from hpcai.common.packing import END
from hpcai.data import sources
from hpcai.data.language import conversations
from hpcai.data.language.chat import ChatTemplate
from hpcai.data.language.conversations import Conversation
from hpcai.data.validation import Validation
from hpcai.errors import DataError
from hpcai.train.options import parser
from tests.support.data.conversations import texts, turns, write

pytest.importorskip("jinja2")


def pair(i):
    return {"prompt": f"q{i}", "completion": "a" * (1 + i % 7)}


def test_each_conversation_is_in_one_part_once(tmp_path):
    data = conversations.load(
        write(tmp_path, *map(pair, range(50))), 70, validation=Validation(0.2, 0)
    )
    parts = [
        texts(data.x_train, data.y_train),
        texts(data.x_test, data.y_test),
        texts(data.x_validation, data.y_validation),
    ]
    assert [len(part) for part in parts] == [36, 5, 9]
    answers = [f"{pair(i)['completion']}\n" for i in range(50)]
    expected = [
        (f"User:\nq{i}\nAssistant:\n{answer}".encode(), answer.encode())
        for i, answer in enumerate(answers)
    ]
    assert sorted(text for part in parts for text in part) == sorted(expected)
    counted = data.y_train[:, :-1] >= 0
    assert np.array_equal(data.y_train[:, :-1][counted], data.x_train[:, 1:][counted])
    assert (data.train_samples, data.test_samples) == (len(data.x_train), len(data.x_test))


@pytest.mark.parametrize(
    "record",
    [
        {
            "messages": [
                {"role": "user", "content": "q\n\nr"},
                {"role": "assistant", "content": "a"},
            ]
        },
        {"conversations": [{"from": "human", "value": "q\n\nr"}, {"from": "gpt", "value": "a"}]},
        {
            "prompt": [{"role": "user", "content": "q\n\nr"}],
            "completion": [{"role": "assistant", "content": "a"}],
        },
        {"instruction": "q", "input": "r", "output": "a"},
        {"question": "q\n\nr", "answer": "a"},
    ],
)
def test_the_usual_forms_of_a_line_are_equal(tmp_path, record):
    path = tmp_path / "chat.jsonl.gz"
    path.write_bytes(
        gzip.compress(
            b"\xef\xbb\xbf"
            + write(tmp_path, record, "", record).read_bytes().replace(b"\n", b"\r\n")
        )
    )
    data = sources.load(f"chat:{path}", context=40)
    assert texts(data.x_train, data.y_train) == [(b"User:\nq\n\nr\nAssistant:\na\n", b"a\n")]


def test_all_answers_of_a_conversation_count(tmp_path):
    roles = ["system", "user", "assistant", "user", "assistant", "user"]
    record = {"messages": [{"role": role, "content": str(i)} for i, role in enumerate(roles)]}
    data = conversations.load(write(tmp_path, record, record), 80)
    assert texts(data.x_train, data.y_train) == [
        (b"System:\n0\nUser:\n1\nAssistant:\n2\nUser:\n3\nAssistant:\n4\n", b"2\n4\n")
    ]


@pytest.mark.parametrize(
    "record, text, answers",
    [
        ({"system": "s", "messages": turns("q", "a")}, b"system s;user q;assistant a;", b"a;"),
        (
            {"system": "s", "messages": [{"role": "developer", "content": "s"}, *turns("q", "a")]},
            b"system s;user q;assistant a;",
            b"a;",
        ),
        (
            {"history": [["p", "b"]], "instruction": "q", "output": "a"},
            b"user p;assistant b;user q;assistant a;",
            b"b;a;",
        ),
        ({"tools": [{"name": "t"}], "messages": turns("q", "a")}, b"t;user q;assistant a;", b"a;"),
        (
            {
                "messages": [
                    *turns("p"),
                    {"role": "assistant", "content": "b", "weight": 0},
                    *turns("q", "a"),
                ]
            },
            b"user p;assistant b;user q;assistant a;",
            b"a;",
        ),
    ],
)
def test_the_other_fields_of_a_line_count(tmp_path, record, text, answers):
    template = ChatTemplate(
        "{% for t in tools or [] %}{{ t.name }};{% endfor %}{% for m in messages %}{{ m.role }} "
        "{{ m.content }};{% endfor %}{% if add_generation_prompt %}assistant {% endif %}"
    )
    data = conversations.load(write(tmp_path, record, record), 40, template=template)
    assert texts(data.x_train, data.y_train) == [(text, answers)]


def test_answers_beyond_the_context_cost_nothing(tmp_path, monkeypatch):
    record = {"messages": turns(*"qa" * 500)}
    render = ChatTemplate.render
    calls = []
    monkeypatch.setattr(
        ChatTemplate,
        "render",
        lambda *arguments, **more: calls.append(1) or render(*arguments, **more),
    )
    data = conversations.load(write(tmp_path, record, record), 42)
    assert texts(data.x_train, data.y_train) == [(b"User:\nq\nAssistant:\na\n" * 2, b"a\n" * 2)]
    assert data.warnings[0].endswith("cut short")
    assert len(calls) < 30


def test_long_conversations_are_cut_or_left_out_with_a_warning(tmp_path):
    long_answer = {"prompt": "q", "completion": "a" * 50}
    long_question = {"prompt": "q" * 50, "completion": "a"}
    data = conversations.load(write(tmp_path, long_answer, long_answer, long_question), 24)
    assert texts(data.x_train, data.y_train) == [(b"User:\nq\nAssistant:\naaaaa", b"aaaaa")]
    assert [warning[:15] for warning in data.warnings] == ["2 conversations", "1 conversation "]


def test_packing_leaves_little_room():
    lengths = np.random.default_rng(0).integers(10, 200, 1000)
    x, y = conversations.pack_conversations(
        [Conversation(np.ones(n), np.r_[np.ones(n - 1), END]) for n in lengths], 512
    )
    assert x.sum() == lengths.sum() > 0.97 * x.size
    assert (y == END).sum() == len(lengths)


@pytest.mark.parametrize(
    "line, words",
    [
        ("{", "line 2: expected JSON"),
        ("3", "line 2: expected .*, got 3"),
        ({"text": "a"}, "line 2: .*got the fields 'text'|line 2: .*got the fields text"),
        ({"messages": []}, "line 2: expected a question and then"),
        ({"messages": ["a"]}, "line 2: expected a message with role"),
        ({"messages": [{"role": [], "content": "a"}]}, "line 2: expected the role"),
        ({"prompt": "q", "completion": 3}, "line 2: expected a text"),
        (pair(1) | {"tools": "[]"}, "line 2: expected a list as tools"),
        (pair(1) | {"history": ["q"]}, "line 2: expected pairs"),
        (
            {"messages": [{"role": "assistant", "content": "a", "weight": 0.5}]},
            "line 2: expected the weight 0 or 1",
        ),
        ("", "expected at least 2 conversations, got 1"),
    ],
)
def test_a_bad_line_is_named(tmp_path, line, words):
    with pytest.raises(DataError, match=words):
        conversations.load(write(tmp_path, pair(0), line), 64)


def test_a_module_named_chat_is_still_the_users():
    options = parser.parse(
        ["--data", "chat:function", "--model", "mlp", "--class-weights", "balanced"]
    )
    assert sources.find(options.data) is None
    assert parser.parse(["--data", "chat:function"]).model == "mlp"
    assert parser.parse(["--data", "chat:function.jsonl"]).model == "gpt"


def test_a_json_list_is_answered_with_the_command_that_converts_it(tmp_path):
    with pytest.raises(
        DataError, match=r"got a JSON list; convert it: jq -c '\.\[\]' .*chat.jsonl"
    ):
        conversations.load(write(tmp_path, [pair(0), pair(1)]), 70)


def test_a_line_beyond_the_limit_is_named(tmp_path, monkeypatch):
    limit = len(json.dumps(pair(0)))
    monkeypatch.setattr("hpcai.data.language.chat_lines.MAX_LINE_BYTES", limit)
    with pytest.raises(DataError, match=f"line 2: expected at most {limit} bytes, got {limit + 1}"):
        conversations.load(write(tmp_path, pair(0), pair(1)), 70)

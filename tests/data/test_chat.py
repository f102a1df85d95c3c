"""Chat templates give transformers' text, mark the answers, and cannot harm their caller."""

import json
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from hpcai.data.language import chat, text
from hpcai.data.language.text import BYTES
from hpcai.errors import CheckpointError, UsageError

pytest.importorskip("jinja2")

TURNS = (
    "{% for m in messages %}<{{ m.role }}>{{ m.content }}{{ eos_token }}{% endfor %}{% if "
    "add_generation_prompt %}<assistant>{% endif %}"
)
SYSTEM_LAST = """{{ bos_token }}
{%- for m in messages if m.role != 'system' -%}
  {%- if m.role == 'user' -%}
    [{% if loop.last and messages[0].role == 'system' %}{{ messages[0].content }}: {% endif %}{{ m.content }}]
  {%- else %}{{ m.content | trim }}{{ eos_token }}{% endif -%}
{%- endfor %}"""
FORGETS = (
    "{% for m in messages %}<{{ m.role }}>{{ m.content if loop.last else m.content.split('|')[-1] "
    "}}{{ eos_token }}{% endfor %}{% if add_generation_prompt %}<assistant>{% endif %}"
)
EVERYTHING = """{% set seen = namespace(count=0) %}
{% macro head(role) %}<{{ role | upper }}>{% endmacro %}
{% for m in messages %}
    {% if m.role == 'system' %}{% continue %}{% endif %}
    {% set seen.count = seen.count + 1 %}
    {{ head(m.role) }}{{ m | tojson }} {{ m | tojson(indent=2, sort_keys=true) }}
    {% generation %}{% set hidden = 1 %}{{ m.content }}{% endgeneration %}{{ hidden }}
{% endfor %}
{{ seen.count }} {{ tools is none }} {{ documents }} {{ strftime_now('%%') }} {{ mood }} {{ unknown }} {{ add_generation_prompt }}
"""
SPECIAL = {"bos_token": "^", "eos_token": "$"}
TALK = [
    {"role": role, "content": content}
    for role, content in [
        ("system", "Be brief."),
        ("user", "Zürich?"),
        ("assistant", "hm|Ja <b>"),
        ("user", "ja"),
        ("assistant", "ja"),
    ]
]


def find(folder, **files):
    for name, content in files.items():
        (
            folder
            / {
                "template": chat.TEMPLATE_FILE,
                "config": chat.CONFIG_FILE,
                "special": chat.SPECIAL_FILE,
            }[name]
        ).write_bytes(content if isinstance(content, bytes) else json.dumps(content).encode())
    return chat.find(str(folder / "checkpoints" / "step-1"))


def test_a_template_is_found_in_each_of_its_forms(tmp_path):
    assert find(tmp_path) is None
    assert find(tmp_path, config={"eos_token": "$"}) is None
    named = [
        {"name": "tool_use", "template": "no"},
        {"name": "default", "template": "{{ bos_token }}{{ eos_token }}"},
    ]
    config = {"chat_template": named, "eos_token": {"content": "$"}, "add_bos_token": True}
    assert find(tmp_path, config=config, special={"bos_token": "^"}).render(TALK) == "^$"
    assert find(tmp_path).render(TALK, tools=[{"name": "add"}]) == "no"
    template = find(tmp_path, template=TURNS.encode())
    assert bytes(template.prompt(BYTES, TALK[3:4])) == b"<user>ja$<assistant>"
    assert template.end_tokens(BYTES) == (ord("$"),)


def test_an_answer_also_ends_at_the_special_token_that_closes_it(tmp_path):
    template = find(
        tmp_path,
        template=TURNS.replace("{{ eos_token }}", " #\n").encode(),
        config={"eos_token": "$"},
    )
    assert bytes(template.end_tokens(BYTES)) == b"$"
    assert bytes(template.end_tokens(BYTES._replace(special=frozenset(b"#$")))) == b"$#"


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"template": b"a\n{% for %}"}, "chat_template.jinja is invalid in line 2"),
        ({"template": b"\xff"}, "is not UTF-8"),
        ({"config": b"{"}, "tokenizer_config.json is not JSON"),
        ({"config": []}, "expected a JSON object"),
        ({"config": {"chat_template": [3]}}, "a template named default"),
    ],
)
def test_damaged_files_are_refused(tmp_path, files, message):
    with pytest.raises(CheckpointError, match=message):
        find(tmp_path, **files)


@pytest.mark.parametrize(
    ("source", "message"),
    [
        (
            "{{ raise_exception('roles must\nalternate') }}",
            "refuses these messages: roles must alternate",
        ),
        ("{{ ''.__class__.__mro__ }}", "unsafe"),
        ("{{ messages.pop() }}", "unsafe"),
        ("{% include 'other' %}", "no loader"),
        ("{% macro f() %}{{ f() }}{% endmacro %}{{ f() }}", "recursion"),
        (
            "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}",
            "takes more than 0.3 s",
        ),
        ("{{ (messages | length) ** (10 ** 9) > 0 }}", "takes more than 0.3 s"),
        ("{{ messages[0].role.center(10 ** 10) }}", "MiB of memory"),
        ("{{ messages[0].role * 3000000 }}", "writes more than"),
    ],
)
def test_a_template_is_confined_and_the_next_one_works(source, message, monkeypatch):
    if "takes" in message:
        monkeypatch.setattr(chat, "MAX_SECONDS", 0.3)
    with pytest.raises(UsageError, match=message):
        chat.ChatTemplate(source).render(TALK)
    assert chat.ChatTemplate("{{ messages[1].content }}").render(TALK) == "Zürich?"


def test_the_time_limit_holds_if_the_caller_ignores_and_blocks_its_signal(monkeypatch):
    monkeypatch.setattr(chat, "MAX_SECONDS", 0.02)
    slow = chat.ChatTemplate(
        "{% for a in range(999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}"
    )
    chat._SANDBOX.release()  # the next process inherits both settings
    handler = signal.signal(signal.SIGPROF, signal.SIG_IGN)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPROF])
    try:
        with pytest.raises(UsageError, match=r"takes more than 0\.02 s"):
            slow.render(TALK)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        signal.signal(signal.SIGPROF, handler)


@pytest.mark.parametrize(
    "messages", [[], ["hello"], [{"content": "a"}], [{"role": "user", "content": object()}]]
)
def test_other_things_than_messages_are_refused(messages):
    with pytest.raises(UsageError, match="expected"):
        chat.ChatTemplate(TURNS).render(messages)


def test_each_thread_gets_its_own_text():
    template = chat.ChatTemplate("{{ number }}")
    with ThreadPoolExecutor(4) as pool:
        assert [*pool.map(lambda number: int(template.render(TALK, number=number)), range(40))] == [
            *range(40)
        ]


@pytest.mark.parametrize(
    ("source", "answers"),
    [(TURNS, "hm|Ja <b>$ja$"), (SYSTEM_LAST, "hm|Ja <b>$ja$"), (FORGETS, "Ja <b>$ja$")],
)
def test_the_mask_has_the_answers_and_their_ends(source, answers):
    template = chat.ChatTemplate(source, SPECIAL)
    tokens, mask = masked(template, BYTES)
    assert BYTES.decode(tokens.tolist()) == template.render(TALK)
    assert BYTES.decode(tokens[mask].tolist()) == answers
    assert mask[-3:].tolist() == [True] * 3  # the last "ja", not the question before it


def masked(template, tokens):
    return template.masked(tokens, template.render(TALK), TALK, float("inf"), {})


def test_a_template_without_the_answers_has_no_mask():
    with pytest.raises(UsageError, match="does not write message 3"):
        masked(chat.ChatTemplate("{{ messages[0].content }}"), BYTES)


def test_texts_and_tokens_equal_those_of_transformers():
    transformers = pytest.importorskip("transformers")
    hub = pytest.importorskip("huggingface_hub")
    try:
        folder = hub.snapshot_download(
            "HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=["*token*.json", "config.json"]
        )
    except Exception as error:
        pytest.skip(f"the hub does not give the tokenizer: {error}")
    theirs = transformers.AutoTokenizer.from_pretrained(folder)
    template = chat.find(folder)
    tokens = text.read_tokenizer(chat.finding.find_file(folder, text.FILE))
    odd = [
        {
            "role": "user",
            "content": ' \t日本 🙂 {{ 1 }} <|im_end|> "a" & \r\n',
            "name": None,
            "reasoning": "so",
        }
    ]
    for messages in (TALK, TALK[1:], TALK[:2], odd):
        assert [*template.prompt(tokens, messages)] == theirs.apply_chat_template(
            messages, add_generation_prompt=True
        )["input_ids"]
        for source in (template.source, TURNS, SYSTEM_LAST, FORGETS, EVERYTHING):
            for opened in (False, True):
                expected = theirs.apply_chat_template(
                    messages,
                    chat_template=source,
                    add_generation_prompt=opened,
                    tokenize=False,
                    mood="calm",
                )
                assert (
                    template._replace(source=source).render(messages, opened, mood="calm")
                    == expected
                )
    encoded, mask = masked(template, tokens)
    assert tokens.decode(encoded[mask].tolist()) == "hm|Ja <b><|im_end|>\nja<|im_end|>\n"

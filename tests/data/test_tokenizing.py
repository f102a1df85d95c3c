"""Ranks share the tokenizing, and find its stored results again; neither changes a token."""

import json
import os
import signal
import threading
from collections import Counter

import numpy as np
import pytest

import hpcai
from hpcai.comm import WorkGroup
from hpcai.data.fingerprint import contents
from hpcai.data.language import chat, chat_lines, conversations, text, token_store, tokenizing
from hpcai.data.validation import Validation
from hpcai.errors import DataError, Preempted
from tests.support.data.conversations import turns, write
from tests.support.nodes import on_nodes

tokenizers = pytest.importorskip("tokenizers")
pytestmark = pytest.mark.slow

TEMPLATE = chat.ChatTemplate(
    "{% for m in messages %}{{ m.role }} {{ m.content }} {{ eos_token }} {% endfor %}",
    {"eos_token": "<end>"},
)
TEXT = "".join(f"w{i % 50} w{i % 7} <end>\n" for i in range(400))


def tokenizer(words=50, config=b"", **more):
    model = tokenizers.models.WordLevel({f"w{i}": i for i in range(words)}, "w0")
    built = tokenizers.Tokenizer(model)
    built.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    built.add_special_tokens(["<end>"])
    return text.parse_tokenizer(built.to_str().encode(), "tokenizer.json", config=config, **more)


def records():
    """Return lines of which some are blank, too long, or have fields that are lost."""
    lines = [{"messages": turns(f"w{i} " * (1 + i % 17), "w3 " * (1 + i % 5))} for i in range(40)]
    for i in (13, 14, 38):
        lines[i]["messages"][0]["name"] = "Ada"
        lines[i][f"field{i % 2}"] = "unused"
    return [*lines[:5], "", *lines[5:]]


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(chat_lines, "CHUNK_BYTES", 300)
    monkeypatch.setattr(text, "PIECE_BYTES", 300)
    monkeypatch.setattr(tokenizing, "RANK_BYTES", 500)
    monkeypatch.setattr(tokenizing, "MIN_BYTES", 1)
    monkeypatch.setattr(tokenizing, "WORKER_BYTES", 1)


class Counting:
    """Counts the chunks of each thread, and is preempted after `limit` of them."""

    calls = []

    def __init__(self, tokenize, limit):
        self.tokenize = tokenize
        self.limit = limit

    def __call__(self, tokens, chunk):
        if len(self.calls) == self.limit:
            raise Preempted("preempted", 75)
        self.calls.append(threading.get_ident())
        return self.tokenize(tokens, chunk)


def run(plan, hosts="a", folder=None, limit=None):
    """Return the data set's summary, and the number of chunks that were tokenized for it."""
    Counting.calls.clear()
    counting = plan._replace(chunks=[*plan.chunks], tokenize=Counting(plan.tokenize, limit))
    store = folder and token_store.TokenStore(folder)
    results = on_nodes(hosts, lambda comm: tokenizing.run(lambda: counting, WorkGroup(comm), store))
    return summary(results[0]), len(Counting.calls)


def summary(dataset):
    return contents(dataset), dataset.warnings, dataset.notes, dataset.bytes_a_token


def text_plan(folder, content=TEXT, **more):
    (folder / "a.txt").write_text(content)
    return text.plan(folder / "a.txt", 8, tokenizer(**more))


def chat_plan(folder, lines=None, context=16, template=TEMPLATE, verbatim=False):
    path = write(folder, *(lines or records()))
    return conversations.plan(path, context, tokenizer(), template, Validation(0.2, 0), verbatim)


@pytest.mark.parametrize("hosts", ["a", "abaab"])
def test_conversations_do_not_depend_on_ranks_or_chunks(tmp_path, monkeypatch, hosts):
    shared, _ = run(chat_plan(tmp_path), hosts)
    monkeypatch.setattr(chat_lines, "CHUNK_BYTES", 1 << 20)
    whole = chat_plan(tmp_path).run()
    assert shared == summary(whole)
    assert len(whole.warnings) == 5
    assert whole.warnings[2].endswith("(3 lines, the first is line 15)")


@pytest.mark.parametrize("config", [b"", b'{"split_special_tokens": true}'])
def test_ranks_take_equal_shares_with_the_same_tokenizer(tmp_path, config):
    plan = text_plan(tmp_path, config=config)
    assert run(plan, "aab") == (summary(plan.run()), len(plan.chunks))
    assert max(Counter(Counting.calls).values()) <= len(plan.chunks) / 3 + 1


def test_with_little_memory_one_rank_of_a_node_tokenizes(tmp_path, monkeypatch):
    monkeypatch.setattr(tokenizing, "WORKER_BYTES", 1 << 60)
    plan = text_plan(tmp_path)
    assert run(plan, "abab")[0] == summary(plan.run())
    assert len(set(Counting.calls)) == 2


def test_all_ranks_raise_the_first_error_of_the_file(tmp_path):
    def program(comm):
        with pytest.raises(DataError, match="line 12: expected JSON"):
            tokenizing.run(lambda: chat_plan(tmp_path, lines), WorkGroup(comm))

    lines = [*records()[:11], *["{" * 200] * 20]
    hpcai.run_threads(4, program)


@pytest.mark.parametrize("make_plan", [text_plan, chat_plan])
def test_a_preempted_job_continues_on_other_ranks(tmp_path, make_plan):
    folder = tmp_path / "store"
    expected, chunks = run(make_plan(tmp_path))
    with pytest.raises(Preempted):
        run(make_plan(tmp_path), "a", folder, limit=7)
    assert run(make_plan(tmp_path), "aab", folder) == (expected, chunks - 6)
    assert run(make_plan(tmp_path), "ab", folder) == (expected, 0)
    assert [path.stat().st_mode & 0o777 for path in folder.iterdir()] == [0o600]


def test_each_change_gives_another_file(tmp_path, monkeypatch):
    def dated(call, now):
        return TEMPLATE._replace(source=TEMPLATE.source + call, now=f"2025-01-{now}")

    day = "{% if strftime_now is defined %}{{ strftime_now('%d') }}{% endif %}"
    hour = "{{ strftime_now('%' + 'H') }}"
    templates = [
        TEMPLATE,
        TEMPLATE._replace(special={"eos_token": "w1"}),
        TEMPLATE._replace(named={"tool_use": "x"}),
        *(dated(day, now) for now in ("01T01", "02T01")),
        *(dated(hour, now) for now in ("01T01", "01T02")),
    ]
    plans = [
        text_plan(tmp_path),
        text_plan(tmp_path, TEXT.replace("w49", "w48", 1)),
        text_plan(tmp_path, words=49),
        text_plan(tmp_path, with_settings=True),
        text_plan(tmp_path, config=json.dumps({"split_special_tokens": True}).encode()),
        chat_plan(tmp_path, context=17),
        chat_plan(tmp_path, verbatim=True),
        *(chat_plan(tmp_path, template=template) for template in templates),
    ]
    store = token_store.TokenStore(tmp_path)
    paths = [store.file_for(plan).path for plan in plans]
    assert store.file_for(chat_plan(tmp_path, template=dated(day, "01T23"))).path in paths
    for module in ("tokenizers", "jinja2", token_store.__name__):
        monkeypatch.setattr(f"{module}.__version__", "99")
        paths.append(store.file_for(plans[-1]).path)
    assert len(set(paths)) == len(paths)


def test_stored_warnings_name_the_present_file_of_the_template(tmp_path):
    run(chat_plan(tmp_path), "a", tmp_path)
    moved = TEMPLATE._replace(origin="run/chat_template.jinja")
    (_, warnings, *_), chunks = run(chat_plan(tmp_path, template=moved), "a", tmp_path)
    assert chunks == 0
    assert warnings[2].startswith("run/chat_template.jinja leaves out")


def test_a_damaged_file_is_repaired(tmp_path):
    plan = text_plan(tmp_path)
    expected, _ = run(plan, "a", tmp_path)
    (path,) = tmp_path.glob("*.tokens")
    good = path.read_bytes()
    flipped = [good[:at] + bytes([good[at] ^ 64]) + good[at + 1 :] for at in (0, 7, 9, 900)]
    without_first = good[24 + int.from_bytes(good[:8], "little") :]
    for damaged in (*flipped, without_first, b"", good[:5], good[:-1], bytes(len(good))):
        path.write_bytes(damaged)
        assert run(plan, "a", tmp_path)[0] == expected
        assert path.read_bytes() == good


def test_a_folder_that_cannot_be_written_costs_one_warning(tmp_path, capsys):
    plan = text_plan(tmp_path)
    assert run(plan, "aa", tmp_path / "a.txt" / "store")[0] == summary(plan.run())
    assert capsys.readouterr().err.count("the tokens cannot be stored") == 1


def test_a_signal_to_all_processes_of_a_job_spares_the_sandbox():
    expected = TEMPLATE.render(turns("a", "b"))
    process = chat._SANDBOX._process
    for number in (signal.SIGUSR1, signal.SIGTERM):
        os.kill(process.pid, number)
    assert TEMPLATE.render(turns("a", "b")) == expected
    assert process.poll() is None


def test_a_conversation_goes_into_the_first_of_the_fullest_windows():
    lengths = np.random.default_rng(0).integers(2, 17, 300)
    windows = []
    for number, length in enumerate(lengths, 1):
        if all(len(window) + length > 16 for window in windows):
            windows.append([])
        fitting = [window for window in windows if len(window) + length <= 16]
        max(fitting, key=len).extend([number] * length)
    numbered = [np.full(length, number) for number, length in enumerate(lengths, 1)]
    x, _ = conversations.pack_conversations([(part, part) for part in numbered], 16)
    assert [row[row > 0].tolist() for row in x] == windows

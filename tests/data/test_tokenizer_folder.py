"""A tokenizer's folder gives the tokens, special tokens and templates of transformers; also as a
run's or an export's copy.
"""

import json
import shutil
import sys
import threading

import pytest

from hpcai.data.language import chat, text
from hpcai.data.tokenizer import folder as tokenizer_folder
from hpcai.errors import CheckpointError
from hpcai.tools.export.pretrained import copy_files

transformers = pytest.importorskip("transformers")
tokenizers = pytest.importorskip("tokenizers")
pytest.importorskip("jinja2")

BLANK = "\u2581"
SPECIAL = [
    "<unk>",
    "<s>",
    "</s>",
    "<|endoftext|>",
    "<|padding|>",
    "<bos>",
    "<eos>",
    "<pad>",
    "<mask>",
]
TEXTS = ["a b", " a  1 12", "<s>a</s> b</s>a", "e\u0301 <x> a<y> <|endoftext|> b", "ba\n\na's"]
TEMPLATE = (
    "{{ bos_token }}|{{ eos_token }}|{{ pad_token }}|{{ unk_token }}|{{ turn_token }}|{{ "
    "messages[0].content }}"
)
QUESTION = [{"role": "user", "content": "a b"}]


def pieces():
    """Return a tokenizer of Llama 2's kind, which puts a blank before each piece of a text."""
    names = [
        *SPECIAL,
        *(f"<0x{byte:02X}>" for byte in range(256)),
        BLANK,
        "a",
        "b",
        BLANK + "a",
        "ba",
    ]
    model = tokenizers.models.BPE(
        {name: i for i, name in enumerate(names)},
        [(BLANK, "a")],
        byte_fallback=True,
        ignore_merges=True,
    )
    raw = tokenizers.Tokenizer(model)
    steps = tokenizers.normalizers
    raw.normalizer = steps.Sequence([steps.Prepend(BLANK), steps.Replace(" ", BLANK)])
    raw.add_special_tokens(SPECIAL)
    return raw


def byte_level():
    """Return a tokenizer of SmolLM2's kind, which isolates digits."""
    steps = tokenizers.pre_tokenizers
    names = [*SPECIAL, *sorted(steps.ByteLevel.alphabet()), "Ġa", "12", "ĠĠ"]
    raw = tokenizers.Tokenizer(
        tokenizers.models.BPE(
            {name: i for i, name in enumerate(names)}, [("Ġ", "a"), ("1", "2"), ("Ġ", "Ġ")]
        )
    )
    raw.pre_tokenizer = steps.Sequence(
        [steps.Digits(True), steps.ByteLevel(add_prefix_space=False)]
    )
    raw.add_special_tokens(SPECIAL[:3] + SPECIAL[4:])
    return raw


def write(folder, raw, model_type, config, files=None):
    folder.mkdir()
    raw.save(str(folder / "tokenizer.json"))
    contents = {
        "config.json": {"model_type": model_type},
        "tokenizer_config.json": {"chat_template": TEMPLATE} | config,
    }
    for name, content in (contents | (files or {})).items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(content if isinstance(content, str) else json.dumps(content))
    return folder


def as_transformers(folder):
    theirs = transformers.AutoTokenizer.from_pretrained(folder)
    chats = [
        theirs.apply_chat_template(QUESTION, tools=tools, tokenize=False)
        for tools in (None, [{"name": "add"}])
    ]
    return [theirs.encode(sample, add_special_tokens=False) for sample in TEXTS], chats


def as_hpcai(folder):
    tokens = text.read_tokenizer(folder / text.FILE)
    template = chat.find(str(folder))
    chats = [template.render(QUESTION, tools=tools) for tools in (None, [{"name": "add"}])]
    return [list(tokens.encode(sample)) for sample in TEXTS], chats


LLAMA = {"tokenizer_class": "LlamaTokenizer"}
PLAIN = {"tokenizer_class": "PreTrainedTokenizerFast"}
STRIPPED = {"2": {"content": "</s>", "rstrip": True, "special": True, "normalized": False}}
TOOL_USE = {
    "additional_chat_templates/tool_use.jinja": "tools{{ eos_token }}",
    "chat_template.jinja": "other",
}

FOLDERS = {
    "llama": (pieces, "llama", LLAMA),
    "legacy": (pieces, "llama", LLAMA | {"legacy": True}),
    "not legacy": (pieces, "llama", {"tokenizer_class": "LlamaTokenizerFast", "legacy": False}),
    "no prefix": (pieces, "llama", LLAMA | {"add_prefix_space": False}),
    "llama without a class": (pieces, "llama", {}),
    "llama of bytes": (byte_level, "llama", LLAMA),
    "mistral": (pieces, "mistral", LLAMA | {"legacy": False, "eos_token": "</s>"}),
    "phi3": (pieces, "phi3", LLAMA | {"legacy": False}),
    **{name: (pieces, name, {}) for name in ("gemma", "gemma2", "gemma3_text")},
    "gpt2": (byte_level, "gpt2", {}),
    "gpt2 with a prefix": (byte_level, "gpt2", {"add_prefix_space": True, "bos_token": None}),
    "gpt2 as it is": (byte_level, "gpt2", PLAIN),
    "smollm2": (byte_level, "llama", {"tokenizer_class": "GPT2Tokenizer"}),
    "neox": (byte_level, "llama", {"tokenizer_class": "GPTNeoXTokenizer"}),
    "qwen2": (byte_level, "qwen2", LLAMA),
    "qwen3": (byte_level, "qwen3", {}),
    "class in config.json": (pieces, "llama", {}, {"config.json": {"model_type": "llama"} | LLAMA}),
    "flags": (pieces, "llama", PLAIN | {"added_tokens_decoder": STRIPPED}),
    "split": (pieces, "llama", PLAIN | {"split_special_tokens": True}),
    "additional": (pieces, "llama", PLAIN | {"additional_special_tokens": ["<x>", "<y>"]}),
    "extra": (pieces, "llama", PLAIN | {"extra_special_tokens": {"turn_token": "<x>"}}),
    "added_tokens.json": (pieces, "llama", PLAIN, {"added_tokens.json": {"<y>": 270}}),
    "map wins": (
        pieces,
        "llama",
        PLAIN | {"eos_token": "<s>"},
        {"special_tokens_map.json": {"eos_token": {"content": "</s>"}}},
    ),
    "map ignored": (
        pieces,
        "llama",
        PLAIN | {"added_tokens_decoder": {}},
        {"special_tokens_map.json": {"eos_token": "</s>"}},
    ),
    "named files": (pieces, "llama", LLAMA, TOOL_USE),
    "named list": (
        pieces,
        "llama",
        {"chat_template": [{"name": name, "template": name} for name in ("tool_use", "default")]},
    ),
    "named object": (pieces, "llama", {"chat_template": {"default": "a", "tool_use": "b"}}),
}


@pytest.mark.parametrize("name", FOLDERS)
def test_a_folder_and_its_copies_equal_transformers(tmp_path, name):
    build, *settings = FOLDERS[name]
    original = write(tmp_path / "original", build(), *settings)
    expected = as_transformers(original)
    assert as_hpcai(original) == expected

    run = tmp_path / "run"
    (run / "checkpoints").mkdir(parents=True)
    copy_files(str(original), run)
    assert as_hpcai(run) == expected

    (run / "checkpoints").rmdir()
    shutil.copy(original / "config.json", run)
    assert as_transformers(run) == expected
    assert tokenizer_folder.read(run) == tokenizer_folder.read(original)


def test_the_files_of_a_run_count_as_they_are(tmp_path):
    run = write(tmp_path / "run", pieces(), "llama", LLAMA | {"legacy": False})
    (run / "config.json").unlink()
    resolved = text.read_tokenizer(run / text.FILE).encode("</s>b")
    literal = tuple(pieces().encode("</s>b").ids)
    assert (
        text.read_tokenizer(run / text.FILE, only_added_tokens=True).encode("</s>b")
        == literal
        != resolved
    )
    (run / "checkpoints").mkdir()
    assert text.read_tokenizer(run / text.FILE).encode("</s>b") == literal


def test_a_vocabulary_with_scores_gets_its_special_tokens(tmp_path):
    raw = tokenizers.Tokenizer(tokenizers.models.Unigram([("a", -1.0), ("</s>", -9.0)], 0))
    folder = write(tmp_path / "model", raw, "llama", {"eos_token": "</s>"})
    assert text.read_tokenizer(folder / text.FILE).special == {1}


@pytest.mark.parametrize(
    "config, files, words",
    [
        ({"added_tokens_decoder": {"x": {}}}, {}, "tokenizer_config.json beside .* is damaged"),
        ({}, {text.FILE: "{"}, "is not a tok"),
    ],
)
def test_damaged_files_are_named(tmp_path, config, files, words):
    folder = write(tmp_path / "model", pieces(), "llama", config, files)
    with pytest.raises(CheckpointError, match=words):
        text.read_tokenizer(folder / text.FILE)


def test_other_threads_run_while_a_long_text_is_tokenized(tmp_path):
    """With so long an interval, this thread gets the GIL back only if the other one releases it or
    ends.
    """
    tokens = text.read_tokenizer(write(tmp_path / "model", byte_level(), "gpt2", {}) / text.FILE)
    long_text = "a 12 " * 60_000
    results = []
    thread = threading.Thread(target=lambda: results.append(tokens.encode(long_text)))
    interval = sys.getswitchinterval()
    sys.setswitchinterval(100)
    try:
        thread.start()
        was_running = not results
        thread.join(60)
    finally:
        sys.setswitchinterval(interval)
    assert was_running
    assert results[0][:3] == tokens.encode("a 12")

"""The tokenizer's words and merges: against plain references, against Hugging Face's trainer, and
on any number of ranks.
"""

import gzip
import json
import random
import re
import unicodedata
from collections import Counter
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.common.arguments import Parser
from hpcai.data.tokenizer import bpe, words
from hpcai.errors import DataError, UsageError

PARTS = [
    *"aaabbst'' \n\t\r019.!é€中文\xa0\x85\u2003\u3000\x1c٣½😀\u0301",
    "  ",
    "'ll",
    "'re",
    "'ve",
    "'S",
    "'d",
    "'m",
    "aaaa",
    "abab",
]


def random_text(seed, length):
    return "".join(random.Random(seed).choices(PARTS, k=length))


def train_on(comm, *arguments):
    parser = Parser("hpcai.data tokenizer", None, bpe.TokenizerOptions)
    bpe.run(parser.parse([*map(str, arguments)]), comm)


def train(ranks, output, *arguments):
    threads.run(ranks, train_on, "--output", output, *arguments)
    return json.loads(output.read_text())["model"]


def plain_words(text):
    """GPT-2's pattern on each line, with classes that list the text's own characters."""
    letter, number, space = (
        "".join(c for c in {*text, *"a0 "} if unicodedata.category(c)[0] == kind) for kind in "LNZ"
    )
    space += "\t\n\v\f\r\x85"
    pattern = (
        f"'s|'t|'re|'ve|'m|'ll|'d| ?[{letter}]+| ?[{number}]+| "
        f"?[^{space}{letter}{number}]+|[{space}]+(?![^{space}])|[{space}]+"
    )
    return [
        word for line in re.findall("[^\n]*\n|[^\n]+", text) for word in re.findall(pattern, line)
    ]


def plain_merges(text, most, min_frequency):
    """Count all pairs anew for each merge."""
    tokens = list(bpe.ALPHABET)
    merges = []
    counts = [
        ([bpe.ALPHABET_BYTES.index(byte) for byte in word.encode()], count)
        for word, count in Counter(plain_words(text)).items()
    ]
    while len(merges) < most:
        pairs = Counter()
        for word, count in counts:
            for pair in pairwise(word):
                pairs[pair] += count
        best = min(pairs, key=lambda pair: (-pairs[pair], pair), default=None)
        if pairs[best] < min_frequency:
            break
        for word, _ in counts:
            for at in range(len(word)):
                if tuple(word[at : at + 2]) == best:
                    word[at : at + 2] = [len(tokens)]
        merges.append([tokens[token] for token in best])
        tokens.append("".join(merges[-1]))
    return merges


def test_words_are_the_matches_of_the_pattern():
    for seed in range(300):
        text = random_text(seed, seed % 60)
        assert words.split(text) == plain_words(text), text


@pytest.mark.parametrize("piece_bytes", [1, 7, 1 << 18])
def test_parts_that_are_cut_at_any_byte_have_each_word_once(piece_bytes, tmp_path, monkeypatch):
    monkeypatch.setattr(words, "PIECE_BYTES", piece_bytes)
    texts = [random_text(1, 60), "", random_text(2, 30), random_text(3, 40)]
    for name, text in zip(("a", "b", "c.gz", "d"), texts, strict=True):
        (tmp_path / name).write_bytes(
            gzip.compress(text.encode()) if name == "c.gz" else text.encode()
        )
    (tmp_path / ".hidden").write_text("not counted")
    sizes = words.listing([tmp_path])
    expected = Counter(word for text in texts for word in plain_words(text))
    total = sum(size for _, size in sizes)
    for cut in range(0, total, 1 if piece_bytes > 1 else 9):
        parts = slice(0, cut), slice(cut, cut + 3), slice(cut + 3, total + 3)
        assert (
            Counter(
                word
                for part in parts
                for text in words.texts(sizes, part)
                for word in words.split(text)
            )
            == expected
        )


@pytest.mark.parametrize("ranks, min_frequency", [(1, 1), (2, 2), (3, 1), (4, 3), (7, 1)])
def test_merges_equal_those_of_counting_anew(ranks, min_frequency, tmp_path):
    for length in (1, 5, 1500):
        (tmp_path / "a.txt").write_text(text := random_text(ranks, length), newline="")
        model = train(
            ranks,
            tmp_path / "t.json",
            tmp_path / "a.txt",
            "--vocab-size=400",
            f"--min-frequency={min_frequency}",
        )
        assert model["merges"] == plain_merges(text, 144, min_frequency)


@pytest.mark.mpi
def test_mpi_ranks_learn_the_same_merges(comm, tmp_path):
    folder = comm.on_root(lambda: tmp_path)
    text = random_text(0, 1500)
    comm.on_root(lambda: (folder / "a.txt").write_text(text, newline=""))
    train_on(comm, folder / "a.txt", "--vocab-size=300", "--output", folder / "t.json")
    assert json.loads((folder / "t.json").read_text())["model"]["merges"] == plain_merges(
        text, 44, 1
    )


@pytest.mark.parametrize(
    "ranks, size, min_frequency, special",
    [(1, 512, 1, []), (3, 4096, 2, ["<s>", "</s>"]), (4, 32768, 1, [])],
)
def test_vocabulary_merges_and_tokens_equal_those_of_hugging_face(
    ranks, size, min_frequency, special, tmp_path
):
    tokenizers = pytest.importorskip("tokenizers")
    (tmp_path / "a.txt").write_text(text := random_text(size, 100_000) + "<s>a</s>" * 9, newline="")
    paths = [
        str(path) for path in (tmp_path / "a.txt", *Path(hpcai.__file__).parent.glob("comm/*.py"))
    ]
    options = [
        f"--vocab-size={size}",
        f"--min-frequency={min_frequency}",
        *(f"--special-token={token}" for token in special),
    ]
    model = train(ranks, tmp_path / "t.json", *paths, *options)
    theirs = tokenizers.ByteLevelBPETokenizer()
    theirs.train(paths, size, min_frequency, show_progress=False, special_tokens=special)
    expected = json.loads(theirs.to_str())["model"]
    assert (model["merges"], model["vocab"]) == (expected["merges"], expected["vocab"])
    ours = tokenizers.Tokenizer.from_file(str(tmp_path / "t.json"))
    sample = text[-3000:] + "unseen: \0ж"
    assert ours.encode(sample).ids == theirs.encode(sample).ids
    assert ours.decode(ours.encode(sample).ids, skip_special_tokens=False) == sample


def test_every_assigned_character_is_of_the_kind_that_hugging_face_knows():
    tokenizers = pytest.importorskip("tokenizers")
    characters = [
        chr(point)
        for point in range(1, 0x20000)
        if unicodedata.category(chr(point)) not in ("Cn", "Cs") and point != 10
    ]
    kinds = words._kinds(np.array([*map(ord, characters)])).tolist()
    splitter = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    for kind, example in {
        words._LETTER: "a",
        words._NUMBER: "0",
        words._SPACE: "\t",
        words._OTHER: "!",
    }.items():
        text = example + "".join(
            character for character, own in zip(characters, kinds, strict=True) if own == kind
        )
        assert len(splitter.pre_tokenize_str(text)) == 1, example


@pytest.mark.parametrize(
    "content, options, error, message",
    [
        (b"", [], DataError, "only empty files"),
        (b"fine words\n" * 50 + b"caf\xe9", [], DataError, "0xe9 at position 553"),
        (b"fine words\n" * 50 + b"\0", [], DataError, "0x00 at position 550"),
        ("text".encode("utf-16"), [], DataError, "got UTF-16"),
        (gzip.compress(b"some words" * 99, mtime=0)[:-9], [], DataError, "damaged or truncated"),
        (b"a" * 3000, [], DataError, "a line break or a blank"),
        (" ".join(map(str, range(999))).encode(), [], DataError, "bytes of distinct words"),
        (b"a", ["absent.txt"], DataError, "cannot be opened"),
        (b"a", ["--output=a.txt"], UsageError, "not among the texts"),
        (b"a", ["--output=."], UsageError, "a folder"),
        (b"a", ["--special-token=the"], UsageError, "letters and punctuation"),
        (b"a", ["--special-token=<s>"] * 2, UsageError, "each token once"),
        (b"a", ["--special-token=<s>", "--vocab-size=256"], UsageError, "at least 257"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_input_is_an_error_on_all_ranks_and_writes_nothing(
    content, options, error, message, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(words, "PIECE_BYTES", 100)
    monkeypatch.setattr(words, "LONGEST_BYTES", 1000)
    monkeypatch.setattr(bpe, "MAX_WORD_BYTES", 4000)
    Path("a.txt").write_bytes(content)

    def program(comm):
        with pytest.raises(error, match=message):
            train_on(comm, "a.txt", *options)

    threads.run(3, program)
    assert [(path.name, path.read_bytes()) for path in tmp_path.iterdir()] == [("a.txt", content)]


def test_a_language_model_trains_and_writes_with_the_file(tmp_path):
    pytest.importorskip("tokenizers")
    (tmp_path / "a.txt").write_text("to be, or not to be: that is the question. " * 300)
    train(2, tmp_path / "t.json", tmp_path / "a.txt", "--vocab-size=300")
    shape = {"layers": 1, "width": 32, "heads": 2, "context": 16, "batch": 8}
    run = {"optimizer": "adamw", "lr": 1e-2, "steps": 80, "run_dir": str(tmp_path / "run")}
    hpcai.fit("gpt", f"text:{tmp_path}/a.txt", tokenizer=str(tmp_path / "t.json"), **shape, **run)
    assert (
        "".join(hpcai.complete(run["run_dir"], " to be, or not", max_tokens=5)) == " to be: that is"
    )


def test_a_folder_means_the_files_below_it_but_not_those_behind_a_link_to_a_folder(tmp_path):
    (tmp_path / "deep").mkdir()
    (tmp_path / "deep/a.txt").write_text("abc")
    (tmp_path / "deep/loop").symlink_to(tmp_path)
    assert words.listing([str(tmp_path)]) == [(tmp_path / "deep/a.txt", 3)]

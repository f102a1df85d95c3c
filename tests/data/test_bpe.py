"""The tokenizer's merges: against a plain reference, and on any number of ranks."""

import gzip
import json
import random
import re
import sys
import time
import unicodedata
from collections import Counter
from itertools import pairwise
from pathlib import Path

import pytest

import hpcai
from hpcai.comm import threads
from hpcai.common.arguments import Parser
from hpcai.data.tokenizer import bpe, text_files
from hpcai.errors import DataError, UsageError

tokenizers = pytest.importorskip("tokenizers")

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


@pytest.mark.parametrize("piece_bytes", [1, 7, 1 << 18])
def test_pieces_of_files_cut_no_word(piece_bytes, tmp_path, monkeypatch):
    monkeypatch.setattr(text_files, "PIECE_BYTES", piece_bytes)
    text = random_text(1, 600)
    for name, content in {"a": text.encode(), "b.gz": gzip.compress(text.encode())}.items():
        (tmp_path / name).write_bytes(content)
        pieces = text_files.pieces(tmp_path / name)
        assert [word for piece in pieces for word in plain_words(piece)] == plain_words(text)


@pytest.mark.parametrize("ranks, min_frequency", [(1, 1), (2, 2), (3, 3)])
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


def test_special_tokens_come_first_and_any_text_is_decoded_as_it_was(tmp_path):
    (tmp_path / "a.txt").write_text(text := random_text(0, 1000) + "<s>a</s>", newline="")
    options = ["--vocab-size=300", "--special-token=<s>", "--special-token=</s>"]
    model = train(2, tmp_path / "t.json", tmp_path / "a.txt", *options)
    assert [*model["vocab"]][:258] == ["<s>", "</s>", *bpe.ALPHABET]
    assert model["merges"] == plain_merges(text, 42, 1)
    tokenizer = tokenizers.Tokenizer.from_file(str(tmp_path / "t.json"))
    sample = text + "unseen: \0ж"
    assert tokenizer.decode(tokenizer.encode(sample).ids, skip_special_tokens=False) == sample


def test_long_training_is_no_stall(tmp_path, monkeypatch):
    learn = tokenizers.ByteLevelBPETokenizer.train_from_iterator

    def learn_slowly(*arguments, **options):
        learn(*arguments, **options)
        time.sleep(2)

    monkeypatch.setattr(tokenizers.ByteLevelBPETokenizer, "train_from_iterator", learn_slowly)
    monkeypatch.setenv("HPCAI_TIMEOUT_S", "0.5")
    (tmp_path / "a.txt").write_text("aa")
    assert train(2, tmp_path / "t.json", tmp_path / "a.txt")["merges"] == [["a", "a"]]


def test_a_missing_package_is_named_before_any_file_is_read(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "tokenizers", None)
    with pytest.raises(UsageError, match="pip install 'tokenizers<1'"):
        train(2, tmp_path / "t.json", tmp_path / "absent.txt")


@pytest.mark.parametrize(
    "content, options, error, message",
    [
        (b"", [], DataError, "only empty files"),
        (b"fine words\n" * 50 + b"caf\xe9", [], DataError, "0xe9 at position 553"),
        (b"fine words\n" * 50 + b"\0", [], DataError, "0x00 at position 550"),
        ("text".encode("utf-16"), [], DataError, "got UTF-16"),
        (gzip.compress(b"some words" * 99, mtime=0)[:-9], [], DataError, "damaged or truncated"),
        (b"a" * 3000, [], DataError, "a line break or a blank"),
        (b"ab\n" * 4001, [], DataError, "no pair of bytes more than 4,000 times"),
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
    monkeypatch.setattr(text_files, "PIECE_BYTES", 100)
    monkeypatch.setattr(text_files, "LONGEST_BYTES", 1000)
    monkeypatch.setattr(bpe, "MAX_PAIR_COUNT", 4000)
    Path("a.txt").write_bytes(content)

    def program(comm):
        with pytest.raises(error, match=message):
            train_on(comm, "a.txt", *options)

    threads.run(3, program)
    assert [(path.name, path.read_bytes()) for path in tmp_path.iterdir()] == [("a.txt", content)]


def test_a_language_model_trains_and_writes_with_the_file(tmp_path):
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
    (tmp_path / ".hidden").write_text("abc")
    (tmp_path / "deep/loop").symlink_to(tmp_path)
    assert text_files.listing([str(tmp_path)]) == [(tmp_path / "deep/a.txt", 3)]


def test_a_very_long_word_is_cut_into_pieces(tmp_path):
    (tmp_path / "dna.txt").write_text("a" * 5000)
    model = train(1, tmp_path / "tokenizer.json", tmp_path / "dna.txt", "--vocab-size", 300)
    assert max(map(len, model["vocab"])) == 2048


def test_a_tokenizer_is_replaced_only_by_its_name_and_keeps_its_mode(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a.txt").write_text(random_text(0, 200))
    Path("tokenizer.json").touch(0o600)
    with pytest.raises(UsageError, match=r"--output tokenizer\.json to replace it"):
        train_on(threads.alone(), "a.txt")
    train_on(threads.alone(), "a.txt", "--output", "tokenizer.json")
    assert "model" in json.loads(Path("tokenizer.json").read_text())
    assert Path("tokenizer.json").stat().st_mode & 0o777 == 0o600

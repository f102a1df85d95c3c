import bz2
import gzip
import lzma
import sys
import tracemalloc
import zipfile

import numpy as np
import pytest

from hpcai.data import dataset, sources
from hpcai.data.language import text
from hpcai.data.language.text import Tokens
from hpcai.errors import DataError, UsageError

TEXT = ("To be, or not to be: that is the question.\n" * 40 + "Être ou ne pas être\n").encode()


def load(path, content, context=16):
    path.write_bytes(content)
    return sources.load(f"text:{path}", context=context)


def zipped(path, *names):
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for name in names:
            archive.writestr(name, TEXT)
    return path.read_bytes()


@pytest.mark.parametrize("name", ["a.txt", "a.gz", "no-ending"])
@pytest.mark.parametrize("pack", [bytes, gzip.compress, bz2.compress, lzma.compress])
def test_a_compressed_file_is_decompressed_whatever_its_name(tmp_path, name, pack):
    data = load(tmp_path / name, pack(TEXT))
    assert data.x_train.tobytes() + data.x_test.tobytes() == TEXT
    assert len(data.x_test) == len(TEXT) // 10


def test_a_zip_of_one_file_is_read(tmp_path):
    content = zipped(tmp_path / "a.zip", "a.txt", "__MACOSX/._a.txt", "folder/")
    data = load(tmp_path / "b.txt", content)
    assert data.x_train.tobytes() + data.x_test.tobytes() == TEXT
    with pytest.raises(DataError, match="holds 2 files"):
        load(tmp_path / "b.txt", zipped(tmp_path / "a.zip", "a.txt", "b.txt"))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "latin-1", "cp1252"])
def test_any_encoding_without_null_bytes_is_text(tmp_path, encoding):
    content = TEXT.decode().encode(encoding)
    assert (
        load(tmp_path / "a.txt", content).x_train.tobytes()
        == content[: len(content) - len(content) // 10]
    )


@pytest.mark.parametrize(
    "content, words",
    [
        (b"%PDF-1.7\n" + TEXT, "is PDF, not plain text"),
        (TEXT.decode().encode("utf-16"), "is UTF-16, not plain text.*UTF-8"),
        (TEXT.decode().encode("utf-32"), "is UTF-32, not plain text"),
        (TEXT.decode().encode("utf-16-le"), "byte 1 is null"),
        (TEXT.decode().encode("utf-16-be"), "byte 0 is null"),
        (TEXT + b"\0", "byte 1,742 is null"),
        (gzip.compress(TEXT.decode().encode("utf-16")), "is UTF-16, not plain text"),
        (gzip.compress(gzip.compress(TEXT)), "is gz, not plain text"),
        (b"\x89PNG\r\n\x1a\n" + TEXT, "is PNG"),
        (b"\x7fELF" + TEXT, "is program"),
        (gzip.compress(TEXT)[:-20], "damaged or truncated"),
        (b"", r"has 0 bytes, 0 of them for testing; --context 16 needs 170 at least"),
        (TEXT[:169], "has 169 bytes"),
        (gzip.compress(bytes(66 << 20)), "expands to more than 200 times"),
    ],
    ids=lambda case: case if isinstance(case, str) else "content",  # compressed bytes hold the time
)
def test_binary_files_are_refused_with_their_format(tmp_path, content, words):
    with pytest.raises(DataError, match=words) as caught:
        load(tmp_path / "a.txt", content)
    assert str(tmp_path / "a.txt") in str(caught.value)


def test_the_shortest_text(tmp_path):
    data = load(tmp_path / "a.txt", TEXT[:170])
    assert (data.train_samples, data.test_samples) == (8, 1)


def test_a_text_becomes_tokens_in_pieces_however_long_its_lines_are(tmp_path, monkeypatch):
    """The tokens are the characters, so that they tell where pieces end."""
    monkeypatch.setattr(text, "PIECE_BYTES", 10)
    pieces = list[str]()
    known = Tokens(
        lambda piece: pieces.append(piece) or tuple(map(ord, piece)), lambda: None, 1 << 17
    )
    for content, lengths in [
        # a piece of 10 bytes at least ends after its line
        ("some\nshort\nlines\n" * 2, [11, 11, 12]),
        # " on and on and on" has less than two pieces
        ("one line that goes on and on and on", [18, 17]),
        ("wordwithoutanyblankswithinitself", [19, 13]),
        ("\u65e5\u672c\u8a9e" * 5, [6, 6, 3]),  # three bytes a character
        ("", []),
    ]:
        pieces.clear()
        tokens = text.tokenize_text(tmp_path, np.frombuffer(content.encode(), np.uint8), known)
        assert "".join(map(chr, tokens)) == "".join(pieces) == content
        assert [*map(len, pieces)] == lengths


def test_the_commonest_byte_is_found_without_a_copy_of_the_text():
    content = np.frombuffer(b"abbcc" * 1_000_000, np.uint8)
    data = dataset.Dataset(
        "t", content, content[:0], content[:1000], content[:0], (8,), 256, context=8
    )
    tracemalloc.start()
    assert dataset.constant_score(data) == 0.4  # of b, the least of two
    most = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert most < 2 * 8 * dataset._COUNT_STEP


def test_the_test_text_of_a_tokenizer_begins_with_a_whole_character():
    content = np.frombuffer(("a" * 35 + "😀b").encode(), np.uint8)
    assert text.first_test_byte(content, text.BYTES) == 36
    assert text.first_test_byte(content, text.BYTES._replace(size=300)) == 39


def test_a_tokenizer_needs_its_package(tmp_path, monkeypatch):
    (tmp_path / "tokenizer.json").write_text("{}")
    monkeypatch.setitem(sys.modules, "tokenizers", None)
    with pytest.raises(
        UsageError, match="tokenizer.json needs the package tokenizers: pip install"
    ):
        text.read_tokenizer(tmp_path / "tokenizer.json")

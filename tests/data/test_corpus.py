"""A tokenizer learns the texts of a data set, and JSON is never taken for text silently."""

import gzip
import io
import json
import tarfile

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from hpcai.comm import threads
from hpcai.comm.work_group import WorkGroup
from hpcai.common import log
from hpcai.data.__main__ import main
from hpcai.data.language import text
from hpcai.data.tokenizer import corpus
from hpcai.errors import UsageError

TEXTS = ['слово "в" кавычках  ', "'s two\nlines ", "", "it'", "s 12", "34"] * 5
ROWS = [{"id": number, "body": cell} for number, cell in enumerate([*TEXTS, None])]
LINES = "".join(json.dumps(row) + "\n" for row in ROWS)


def write_arrow(path):
    table = pa.Table.from_pylist(ROWS)
    with pa.ipc.new_stream(path, table.schema) as writer:
        writer.write_table(table)


def write_tar(path):
    with tarfile.open(path, "w") as archive:
        for number, cell in enumerate(TEXTS):
            member = tarfile.TarInfo(f"{number}.txt")
            member.size = len(cell.encode())
            archive.addfile(member, io.BytesIO(cell.encode()))


WRITERS = {
    "a.jsonl": lambda path: path.write_text(LINES),
    "a.json": lambda path: path.write_text(LINES),
    "a.json.gz": lambda path: path.write_bytes(gzip.compress(LINES.encode())),
    "a.parquet": lambda path: pq.write_table(pa.Table.from_pylist(ROWS), path, 4),
    "a.arrow": write_arrow,
    "a.tar": write_tar,
}


def texts_of(*places, column=None):
    listed = corpus.listing([str(place) for place in places], column, places[0].with_name("absent"))
    texts, _ = threads.run(2, lambda comm: corpus.open_texts(listed, WorkGroup(comm)))[0]
    return [cell for cells in texts for cell in cells.split("\0") if cell]


@pytest.mark.parametrize("name", WRITERS)
def test_each_text_of_a_data_set_is_read_once(name, tmp_path):
    WRITERS[name](tmp_path / name)
    (tmp_path / "README.md").write_text("about " * 1000)
    for place in (tmp_path, tmp_path / name, tmp_path / "a.*"):
        assert texts_of(place) == [cell for cell in TEXTS if cell]


def test_one_of_several_columns_is_named_and_text_files_count_too(tmp_path):
    (tmp_path / "a.jsonl").write_text('{"url": "x", "body": "one two"}\n')
    (tmp_path / "b.txt").write_text("one")
    with pytest.raises(UsageError, match=r"one column of text, got .*url.*--columns"):
        texts_of(tmp_path / "a.jsonl")
    assert texts_of(tmp_path / "a.jsonl", tmp_path / "b.txt", column="body") == ["one two", "one"]
    with pytest.raises(UsageError, match="got text files"):
        texts_of(tmp_path / "b.txt", column="body")


@pytest.mark.parametrize(
    "contents",
    [
        {"a.txt": LINES},
        {"a.json": json.dumps(ROWS, indent=1)},
        {"a.jsonl": LINES, "b.py": "pass\n" * 1000},
    ],
)
def test_json_that_is_read_as_text_is_named(contents, tmp_path, monkeypatch):
    lines = []
    monkeypatch.setattr(log, "warn", lines.append)
    for name, content in contents.items():
        (tmp_path / name).write_text(content)
    assert "".join(texts_of(tmp_path)).count("body") == len(ROWS)
    path = tmp_path / min(contents)
    assert f"{path} holds JSON" in lines[0]
    assert f"{path} holds JSON" in text.load(path, 8).warnings[0]


def test_the_command_learns_one_tokenizer_from_json_lines_and_from_their_texts(tmp_path):
    pytest.importorskip("tokenizers")
    texts = [f"простая проверка слов {number}\n" for number in range(50)]
    (tmp_path / "a.txt").write_text("".join(texts), encoding="utf-8")
    (tmp_path / "a.jsonl").write_text("".join(json.dumps({"text": cell}) + "\n" for cell in texts))
    learned = []
    for name in ("a.txt", "a.jsonl"):
        output = tmp_path / f"{name}.tokenizer"
        assert (
            main(
                ["tokenizer", str(tmp_path / name), "--vocab-size", "300", "--output", str(output)],
                threads.alone(),
            )
            == 0
        )
        learned.append(json.loads(output.read_bytes())["model"])
    assert len(learned[0]["merges"]) == 300 - 256
    assert learned[1] == learned[0]

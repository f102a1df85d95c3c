"""A table's text in blocks, which ranks share."""

import gzip

import pytest

from hpcai.data.files import opened
from hpcai.data.table import csv_text


@pytest.mark.parametrize("packed", [False, True])
def test_blocks_are_the_whole_text_and_get_smaller_towards_the_end_of_a_plain_file(packed, monkeypatch, tmp_path):
    monkeypatch.setattr(csv_text, "BLOCK_CHARS", 1000)
    text = "a,b\n" + "".join(f"{i:04},x\n" for i in range(5000))
    path = tmp_path / "table.csv"
    path.write_bytes(gzip.compress(text.encode()) if packed else text.encode())
    with opened(path) as content, csv_text.open_text(path, content) as (file, _):
        blocks = list(csv_text.read_blocks(path, file, 0))
    assert "".join(block.text for block in blocks) == text
    assert [block.line for block in blocks] == [text[: text.index(block.text)].count("\n") for block in blocks]
    sizes = [len(block.text) for block in blocks[:-1]]
    assert sizes[0] >= 1000
    assert (
        (sizes[-1] >= 1000)
        if packed
        else (sizes == sorted(sizes, reverse=True) and sizes[-1] < 1000 / csv_text.BLOCK_DIVISOR + 7)
    )

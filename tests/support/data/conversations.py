"""What data/test_conversations.py shares with other tests."""

import json

import pytest

from hpcai.common.packing import END, packing_of

pytest.importorskip("jinja2")


def write(tmp_path, *records):
    path = tmp_path / "chat.jsonl"
    path.write_text(
        "".join(
            (record if isinstance(record, str) else json.dumps(record)) + "\n" for record in records
        )
    )
    return path


def texts(x, y):
    """Return each conversation's text, and the text of its targets."""
    tokens = x.reshape(-1)
    targets = y.reshape(-1)
    spans = [rows for rows in packing_of(y).sequences if targets[rows][-1] == END]
    return [
        (bytes(tokens[rows].tolist()), bytes(t for t in targets[rows].tolist() if t >= 0))
        for rows in spans
    ]


def turns(*texts):
    return [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(texts)]

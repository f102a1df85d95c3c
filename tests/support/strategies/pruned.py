"""What strategies/wrappers/test_pruned.py shares with other tests."""

import numpy as np
import pytest

GPT = [
    "--model",
    "gpt",
    "--layers",
    "2",
    "--width",
    "16",
    "--heads",
    "2",
    "--context",
    "8",
    "--batch",
    "8",
]


@pytest.fixture(scope="module")
def text(tmp_path_factory):
    path = tmp_path_factory.mktemp("text") / "text.txt"
    path.write_bytes(
        np.random.default_rng(0).choice(np.frombuffer(b"abcd efgh\n", np.uint8), 3000).tobytes()
    )
    return ["--data", f"text:{path}", *GPT]

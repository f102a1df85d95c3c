"""What train/test_mesh.py shares with other tests."""

import numpy as np
import pytest

TINY = [
    "--layers",
    "2",
    "--width",
    "16",
    "--heads",
    "2",
    "--context",
    "8",
    "--batch",
    "16",
    "--steps",
    "6",
    "--dtype",
    "f64",
]


@pytest.fixture
def text(tmp_path):
    path = tmp_path / "text.txt"
    path.write_bytes(
        bytes(np.random.default_rng(0).choice(np.frombuffer(b"abcd efgh\n", np.uint8), 3000))
    )
    return ["--data", f"text:{path}", *TINY]

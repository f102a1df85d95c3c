"""What train/test_ignored.py shares with other tests."""

import numpy as np
import pytest

import hpcai

MLP = {
    "model": "mlp",
    "data": "digits",
    "hidden": (12, 8),
    "steps": 12,
    "batch": 100,
    "optimizer": "momentum",
}

GPT = {"model": "gpt", "layers": 1, "width": 16, "heads": 2, "context": 8, "steps": 6, "batch": 16}

PRUNED = MLP | {"prune": 0.5, "prune_end": 8}

CODED = MLP | {"compress": "topk:0.1", "compress_smallest": 1}

ROUNDS = MLP | {"strategy": "diloco:4"}


@pytest.fixture(scope="module")
def data_files(tmp_path_factory):
    """Data, and a checkpoint to begin with or to learn from."""
    folder = tmp_path_factory.mktemp("given")
    rng = np.random.default_rng(0)
    (folder / "text").write_bytes(bytes(rng.integers(97, 105, 900, np.uint8)))
    rows = (
        f"{a:.3f},{b},{'xyz'[c]},{'big' if a > b / 3 else 'small'}"
        for a, b, c in zip(rng.random(80), *rng.integers(0, 3, (2, 80)), strict=True)
    )
    (folder / "csv").write_text("\n".join(["a,b,kind,size", *rows]) + "\n")
    (folder / "svmlight").write_text(
        "".join(f"{i % 2} {1 + i % 5}:1 {6 + i % 3}:0.5\n" for i in range(80))
    )
    np.savez(
        folder / "npz.npz", x=rng.integers(0, 255, (60, 4, 4, 4), np.uint8), y=np.arange(60) % 3
    )
    (folder / "npz.npz").rename(folder / "npz")
    run = hpcai.fit(**MLP | {"steps": 1, "seed": 9, "batch": 2000}, run_dir=str(folder / "begin"))
    assert run.summary["steps"] == 1
    return folder

"""What tools/predict/test_predictions.py shares with other tests."""

import numpy as np


def table(folder, rows=400, name="table.csv", seed=0):
    """A table with numbers, categories, a label of names and one that is a quantity."""
    rng = np.random.default_rng(seed)
    lines = ["id,a,b,kind,size,price"]
    for i, (a, b) in enumerate(rng.random((rows, 2))):
        kind = "xyz"[int(rng.integers(3))]
        lines.append(
            f"{i},{a:.3f},{b * 1e6:.1f},{kind},{'big' if a + (kind == 'x') > 0.8 else 'small'},{1000 + 50 * a - b:.4f}"
        )
    (folder / name).write_text("\n".join(lines) + "\n")
    return f"csv:{folder / name}"


def sparse(folder):
    rng = np.random.default_rng(0)
    lines = [
        f"{i % 2 * 2 - 1} {1 + i % 2}:{rng.random():.3f} {3 + int(rng.integers(9))}:1"
        for i in range(80)
    ]
    (folder / "some.svm").write_text("\n".join(lines))
    return f"svmlight:{folder / 'some.svm'}"


SIZE = {
    "label_column": "size",
    "ignore_columns": ("id", "price"),
    "categorical_columns": ("kind",),
    "hidden": (8,),
}

PRICE = SIZE | {"label_column": "price", "ignore_columns": ("id", "size")}

"""Tables: reading against pandas, and the accuracy of the defaults against scikit-learn's.

    python -m bench.training.tables --rows 10000000     # a table that is made here
    python -m bench.training.tables --accuracy FOLDER   # the tables that FOLDER/tables.json lists

Each entry of tables.json has file, label, task and ignore.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
import warnings
from pathlib import Path

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.output import print_header, print_row, silenced
from hpcai.comm import threads
from hpcai.data import sources

READERS = {
    "pandas": ("import pandas", "size = pandas.read_csv(path).memory_usage().sum()"),
    "pandas, then split and standardize": (
        "import pandas",
        "x = pandas.read_csv(path).select_dtypes('number').sample(frac=1); "
        "size = ((x - x.mean()) / x.std()).to_numpy('f4').nbytes",
    ),
    "hpcai": (
        "from hpcai.data import sources; import hpcai.data.table.reader",
        "data = sources.load(f'csv:{path}', label='y'); size = sum(array.nbytes for array in "
        "data[1:5])",
    ),
}
"""By name: the import, and the statement that reads `path`.

hpcai's also splits and standardizes the rows.
"""

_MEASURED = """
import resource, sys, time, numpy
path, began = sys.argv[1], time.perf_counter()
{}
imported = time.perf_counter()
{}
read = time.perf_counter()
peak = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
print(imported - began, read - imported, size, peak)
"""


def write_table(path: Path, rows: int, numbers: int, texts: int) -> None:
    """Write a table whose last column is a regression target.

    Its texts have 10, 500 or as many values as rows.
    """
    rng = np.random.default_rng(0)
    count = min(rows, 50_000)
    columns: list[np.ndarray] = [
        rng.normal(100, 30, count).round(4) if i % 3 else rng.integers(0, 5000, count)
        for i in range(numbers)
    ]
    columns += [
        np.char.add("text ", rng.integers(0, [10, 500, 10**9][i % 3], count).astype(str))
        for i in range(texts)
    ]
    cells = zip(
        *(column.tolist() for column in (*columns, rng.normal(size=count).round(4))), strict=True
    )
    block = "".join(",".join(map(str, row)) + "\n" for row in cells)
    with path.open("w") as file:
        file.write(",".join([*(f"c{i}" for i in range(len(columns))), "y"]) + "\n")
        file.writelines([block] * (rows // count))


def compare_reading(path: Path, repeats: int) -> None:
    """Read a file with each reader in turn, each time in a new process, and print the medians."""
    runs: dict[str, list[list[float]]] = {name: [] for name in READERS}
    for _ in range(repeats):
        for name, statements in READERS.items():
            output = subprocess.run(
                [sys.executable, "-c", _MEASURED.format(*statements), path],
                check=True,
                stdout=subprocess.PIPE,
            )
            runs[name].append([*map(float, output.stdout.split())])
    print(f"{path.stat().st_size / 1e6:,.0f} MB")
    print_header("reader", "import", "reading", "result", "peak memory")
    for name, measured in runs.items():
        import_s, read_s, size, peak = map(statistics.median, zip(*measured, strict=True))
        print_row(
            name,
            f"{import_s:.2f} s",
            f"{read_s:.1f} s",
            f"{size / 1e6:,.0f} MB",
            f"{peak / 1e6:,.0f} MB ({peak / size:.2f}x)",
        )


def compare_accuracy(folder: Path, scratch: Path) -> None:
    """Print the test accuracy or R2 of each table, as the mean of 3 seeds.

    scikit-learn gets hpcai's features and test rows.
    """
    from sklearn import linear_model, neural_network

    print_header("table", "rows", "linear", "MLP", "hpcai", "to the better")
    for table in json.loads((folder / "tables.json").read_text()):
        spec = f"csv:{folder / table['file']}"
        task = table["task"]
        data = sources.load(spec, None, table["label"], table["ignore"], task=task, impute="mean")
        linear = linear_model.LogisticRegression if data.classes else linear_model.Ridge
        mlp = neural_network.MLPClassifier if data.classes else neural_network.MLPRegressor
        options = {
            "label_column": table["label"],
            "ignore_columns": table["ignore"],
            "task": task,
            "impute": "mean",
        }
        ours = []
        theirs = []
        with (
            warnings.catch_warnings(action="ignore"),
            silenced(),
        ):
            for model in (linear(), *(mlp(random_state=seed) for seed in range(3))):
                model.fit(data.x_train, data.y_train.ravel())
                theirs.append(model.score(data.x_test, data.y_test.ravel()))
            for seed in range(3):
                trained = hpcai.fit(
                    "mlp",
                    spec,
                    threads.alone(),
                    **options,
                    seed=seed,
                    run_dir=scratch,
                    checkpoint_steps=0,
                )
                ours.append(trained.summary["test_accuracy" if data.classes else "test_r2"])
        scores = theirs[0], statistics.mean(theirs[1:]), statistics.mean(ours)
        rows = len(data.x_train) + len(data.x_test)
        listed = [f"{score:.3f}" for score in scores]
        print_row(
            Path(table["file"]).stem, f"{rows:,}", *listed, f"{scores[2] - max(scores[:2]):+.3f}"
        )


def main() -> None:
    parser = new_parser("training.tables", __doc__)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument(
        "--numbers", type=int, default=19, help="columns of numbers beside the label"
    )
    parser.add_argument("--texts", type=int, default=0, help="columns of texts")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--accuracy", type=Path, metavar="FOLDER")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        if options.accuracy:
            compare_accuracy(options.accuracy, Path(scratch))
        else:
            write_table(Path(scratch, "table.csv"), options.rows, options.numbers, options.texts)
            compare_reading(Path(scratch, "table.csv"), options.repeats)


if __name__ == "__main__":
    main()

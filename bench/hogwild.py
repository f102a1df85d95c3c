"""How many steps Hogwild! makes, and whether it learns as much as one rank alone.

    mpirun -n 2 python -m bench.hogwild --speed
    mpirun -n 2 python -m bench.hogwild --learn
    python -m bench.hogwild --read
    mpirun -n 2 python -m bench.hogwild --learn --data words:book.txt
    mpirun -n 2 python -m bench.hogwild --learn --data csv:table.csv --label-column salary     # and other options of hpcai.train

Samples are clicks from a seeded generator, unless other data are named: FIELDS categories each,
hashed to 2^20 features, of which some are frequent and most rare. Their log loss cannot fall below
that of the generator's own probabilities. Of a book they are passages, whose groups of one to three
words are hashed; the label says from which half a passage is. Each round times one rank alone, all
ranks, all with parameters of their own and an equal part of the samples each, and scikit-learn's
SGDClassifier if it is installed, on the same samples.
"""

from __future__ import annotations

import argparse
import itertools
import math
import os
import re
import statistics
import tempfile
import zlib
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from bench.harness import interleaved

if TYPE_CHECKING:
    from hpcai.comm.communicator import Communicator
    from hpcai.data.dataset import Dataset
    from hpcai.data.sparse import CsrMatrix, SparseRows

os.environ.setdefault("OMP_NUM_THREADS", "1")

FEATURES, FIELDS, SAMPLES, PASSAGE = 1 << 20, 20, 500_000, 20
"""Features, those of a click, clicks, and words in a passage; a fifth is for testing."""

RATE, EPOCHS, PARTS, SEEDS, ROUNDS, TIMED = 0.02, 3, 20, 5, 15, 1_000_000
"""The learning rate, which falls to 0 over the epochs in so many parts of each; seeds; how often
each way is timed, and for about how many steps.
"""


def clicks(seed: int) -> tuple[CsrMatrix, Any]:
    """Return samples and the probability of each one's label 1."""
    from hpcai.data.sparse import CsrMatrix
    from hpcai.ops.reference.sparse import packed

    rng = np.random.default_rng(seed)
    sizes = np.geomspace(4, 1 << 18, FIELDS)
    # value v about as often as 1 / v
    values = (sizes ** rng.random((SAMPLES, FIELDS))).astype(np.int64)
    features = (values * 2_654_435_761 + np.arange(FIELDS) * 40_503_000_017) % FEATURES
    weight = rng.normal(0, 0.4, FEATURES)
    likely = 1 / (1 + np.exp(1.5 - weight[features].sum(1)))
    cells = packed(features.reshape(-1), np.ones(features.size))
    return CsrMatrix(
        cells, np.arange(0, features.size + 1, FIELDS), (rng.random(SAMPLES) < likely) * 1.0
    ), likely


def passages(path: Path) -> CsrMatrix:
    """Return the passages of a text."""
    from hpcai.data.sparse import CsrMatrix
    from hpcai.ops.reference.sparse import packed

    words = re.findall(r"\w+", path.read_text(encoding="utf-8").lower())
    count = len(words) // PASSAGE
    groups = [
        [zlib.crc32(" ".join(words[i : i + n]).encode()) for i in range(count * PASSAGE)]
        for n in (1, 2, 3)
    ]
    features = np.array(groups).reshape(3, count, PASSAGE).transpose(1, 0, 2).reshape(-1) % FEATURES
    starts = np.arange(0, len(features) + 1, 3 * PASSAGE)
    return CsrMatrix(
        packed(features, np.ones(len(features))), starts, (np.arange(count) >= count // 2) * 1.0
    )


def loaded(data: str, more: list[str], seed: int) -> tuple[Dataset, float]:
    """Return the data, and the log loss of the generator's probabilities on the test samples; NaN
    if there is none.
    """
    from hpcai.data import svmlight
    from hpcai.train.options.parser import parse
    from hpcai.train.planning import files, resolve

    kind, _, path = data.partition(":")
    if kind == "words":
        return svmlight.dataset("words", passages(Path(path))), math.nan
    if kind != "clicks":
        return resolve.load_local(
            files.complete(parse(["--data", data, "--model", "logistic", *more]))
        ), math.nan
    matrix, likely = clicks(seed)
    dataset = svmlight.dataset("clicks", matrix)
    assert dataset.samples is not None
    p = np.where(matrix.labels, likely, 1 - likely)[dataset.samples[1].index]
    return dataset, float(-np.log(p).mean())


def log_loss(replica: Any, rows: SparseRows) -> float:
    """Return the mean log loss of the replica's parameters on these rows."""
    from hpcai.ops.reference.sparse import unpacked

    (own,) = (layer for layer in replica.weights if layer)
    cells, labels = rows.take(np.arange(len(rows)))
    features, values = unpacked(cells)
    z = (own["weight"][features] * values).sum(1, dtype=np.float64) + own["bias"][0]
    return float(np.logaddexp(0, np.where(labels, -z, z)).mean())


def fresh_replica(comm: Communicator, dataset: Any) -> Any:
    """Return a fresh replica."""
    from hpcai.train.options.parser import parse
    from hpcai.train.planning import from_options
    from hpcai.train.replica import new_replica

    options = parse(["--data", "svmlight:clicks", "--strategy", "hogwild", "--optimizer", "sgd"])
    replica = new_replica(from_options.plan_of(options, dataset, comm.size), dataset, comm)
    replica.strategy.restored(replica.state)
    return replica


def learning(
    comm: Communicator, dataset: Any, seed: int = 0, parts: int = 1
) -> tuple[Any, Callable[..., None]]:
    """Return a fresh replica, and a function that learns all samples once, in a drawn order,
    together with the other ranks.

    The function takes the learning rates before and after the epoch. parts: it learns one of so
    many parts of the samples.
    """
    from hpcai.strategies.hogwild import EpochOrders, learn

    replica = fresh_replica(comm, dataset)
    rows = dataset.samples[0]
    ends = np.linspace(0, len(rows) // parts, PARTS + 1).astype(int)[1:]
    orders = EpochOrders(
        comm,
        len(rows),
        lambda number: np.random.default_rng((seed, number)).permutation(rows.index),
    )
    numbers = itertools.count()

    def epoch(begin: float = RATE, end: float = RATE) -> None:
        number = next(numbers)
        learn(
            replica.state,
            rows,
            orders.get(number),
            ends,
            np.linspace(begin, end, PARTS),
            lambda: orders.draw(number + 1),
        )

    return replica, epoch


def scikit(rows: SparseRows) -> dict[str, Callable[[], object]]:
    """Return functions that learn the rows once with scikit-learn; none if it is not installed."""
    try:
        from scipy.sparse import csr_matrix
        from sklearn.linear_model import SGDClassifier
    except ImportError:
        return {}
    from hpcai.ops.reference.sparse import unpacked

    (features, values), starts = unpacked(rows.matrix.cells), rows.matrix.starts
    x = csr_matrix((values, features.astype(np.int32), starts.astype(np.int32)))[rows.index]
    y = rows.matrix.labels[rows.index]

    def learning(shuffle: bool) -> Callable[[], object]:
        model = SGDClassifier(
            loss="log_loss", penalty=None, learning_rate="constant", eta0=RATE, shuffle=shuffle
        )
        return lambda: model.partial_fit(x, y, classes=[0, 1])

    return {"scikit-learn": learning(True), "scikit-learn, rows as they lie": learning(False)}


def speed(comm: Communicator, alone: Communicator, data: str, more: list[str]) -> None:
    """Print the steps a second of each way."""
    dataset, _ = loaded(data, more, 0)
    assert dataset.samples is not None
    rows = dataset.samples[0]
    (_, single), (_, together), (_, apart) = (
        learning(alone, dataset),
        learning(comm, dataset),
        learning(alone, dataset, 0, comm.size),
    )
    all_ranks = {
        f"{comm.size} ranks": together,
        f"{comm.size} ranks, each with parameters of its own": apart,
    }
    only_first = {
        name: side if comm.rank == 0 else lambda: None
        for name, side in ({"1 rank": single} | scikit(rows)).items()
    }
    epochs = -(-TIMED // len(rows))
    times = interleaved(comm, only_first | all_ranks, ROUNDS, epochs, uncounted=epochs)
    if comm.rank == 0:
        for name, seconds in times.items():
            ratios = [a / b for a, b in zip(times["1 rank"], seconds, strict=True)]
            million = len(rows) / statistics.median(seconds) / 1e6
            print(
                f"| {name} | {million:.2f} | {statistics.median(ratios):.2f} | {min(ratios):.2f} "
                f"to {max(ratios):.2f} |"
            )


def quality(comm: Communicator, alone: Communicator, data: str, more: list[str]) -> None:
    """Print the log loss that one rank and all ranks reach in the same number of steps."""
    for seed in range(SEEDS):
        (dataset, best), losses = loaded(data, more, seed), []
        assert dataset.samples is not None
        for group in (alone, comm):
            replica, epoch = learning(group, dataset, seed)
            for number in range(EPOCHS):
                epoch(RATE * (1 - number / EPOCHS), RATE * (1 - (number + 1) / EPOCHS))
            comm.barrier()
            losses.append(log_loss(replica, dataset.samples[1]))
        if comm.rank == 0:
            single, together = losses
            print(
                f"| {seed} | {best:.4f} | {single:.4f} | {together:.4f} | "
                f"{together / single - 1:+.2%} |"
            )


def reading(comm: Communicator) -> None:
    """Print how fast the samples are read from a file, also by scikit-learn if it is installed."""
    from hpcai.data import svmlight
    from hpcai.ops.reference.sparse import unpacked

    matrix, _ = clicks(0)
    features = np.sort(unpacked(matrix.cells)[0].reshape(-1, FIELDS), 1)
    kept = (np.diff(features) > 0).all(1)  # scikit-learn takes each feature once in a sample
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "clicks.svm"
        with path.open("w") as file:
            for label, row in zip(
                matrix.labels[kept].astype(int).tolist(), features[kept].tolist(), strict=True
            ):
                file.write(f"{label} {' '.join(f'{feature}:1' for feature in row)}\n")
        sides: dict[str, Callable[[], object]] = {"hpcai": lambda: svmlight.matrix(path)}
        if find_spec("sklearn"):
            from sklearn.datasets import load_svmlight_file

            sides["scikit-learn"] = lambda: load_svmlight_file(str(path))
        size = path.stat().st_size
        for name, seconds in interleaved(comm, sides, 5, 1).items():
            print(f"| {name} | {size / statistics.median(seconds) / 1e6:.0f} MB/s |")


def main() -> None:
    import hpcai

    parser = argparse.ArgumentParser(prog="bench.hogwild", description=__doc__.splitlines()[0])
    parser.add_argument("--speed", action="store_true", help="steps a second")
    parser.add_argument("--read", action="store_true", help="how fast a file of clicks is read")
    parser.add_argument(
        "--learn", action="store_true", help="log losses after the same number of steps"
    )
    parser.add_argument(
        "--data", default="clicks", help="clicks, words:PATH, or what hpcai.train takes"
    )
    arguments, more = parser.parse_known_args()
    comm = hpcai.init()
    alone = comm.split(comm.rank)
    assert alone is not None
    if arguments.speed:
        speed(comm, alone, arguments.data, more)
    if arguments.read:
        reading(alone)
    if arguments.learn:
        quality(comm, alone, arguments.data, more)


if __name__ == "__main__":
    main()

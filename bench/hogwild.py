"""How many steps Hogwild! makes, and whether it learns as much as one rank alone.

    mpirun -n 2 python -m bench.hogwild --speed
    mpirun -n 2 python -m bench.hogwild --learn
    python -m bench.hogwild --read
    mpirun -n 2 python -m bench.hogwild --learn --data words:book.txt
    mpirun -n 2 python -m bench.hogwild --learn --data csv:table.csv --label-column salary

Further options are those of hpcai.train.

Samples are clicks from a seeded generator, unless other data are named: FIELDS categories each,
hashed to 2^20 features, of which some are frequent and most rare. Their log loss cannot fall below
that of the generator's own probabilities. Of a book they are passages, whose groups of one to three
words are hashed; the label says from which half a passage is. Each round times one rank alone, all
ranks, all with parameters of their own and an equal part of the samples each, and scikit-learn's
SGDClassifier if it is installed, on the same samples.
"""

from __future__ import annotations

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

from bench.harness.cli import new_parser
from bench.harness.output import print_row
from bench.harness.stats import paired_ratios
from bench.harness.timing import interleaved
from hpcai.core.integers import ceil_div

if TYPE_CHECKING:
    from hpcai.comm.communicator import Communicator
    from hpcai.data.dataset import Dataset
    from hpcai.data.sparse import CsrMatrix, SparseRows

os.environ.setdefault("OMP_NUM_THREADS", "1")

FEATURES = 1 << 20

FIELDS = 20
"""The features of a click."""

SAMPLES = 500_000
"""The number of clicks; a fifth is for testing."""

PASSAGE = 20
"""The words in a passage."""

LR = 0.02
"""The initial learning rate. It falls to 0 over the epochs, in PARTS steps per epoch."""

EPOCHS = 3
PARTS = 20
SEEDS = 5
ROUNDS = 15

TIMED_STEPS = 1_000_000
"""About this many steps are timed in a round."""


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
    probability = 1 / (1 + np.exp(1.5 - weight[features].sum(1)))
    cells = packed(features.reshape(-1), np.ones(features.size))
    starts = np.arange(0, features.size + 1, FIELDS)
    labels = (rng.random(SAMPLES) < probability).astype(float)
    return CsrMatrix(cells, starts, labels), probability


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
    labels = (np.arange(count) >= count // 2).astype(float)
    return CsrMatrix(packed(features, np.ones(len(features))), starts, labels)


def load_data(data: str, more: list[str], seed: int) -> tuple[Dataset, float]:
    """Return the data, and the generator's log loss on the test samples (NaN for real data)."""
    from hpcai.data import svmlight
    from hpcai.train.options.parser import parse
    from hpcai.train.planning import files, resolve

    kind, _, path = data.partition(":")
    if kind == "words":
        return svmlight.dataset("words", passages(Path(path))), math.nan
    if kind != "clicks":
        options = files.complete(parse(["--data", data, "--model", "logistic", *more]))
        return resolve.load_local(options), math.nan
    matrix, probability = clicks(seed)
    dataset = svmlight.dataset("clicks", matrix)
    assert dataset.samples is not None
    p = np.where(matrix.labels, probability, 1 - probability)[dataset.samples[1].index]
    return dataset, float(-np.log(p).mean())


def log_loss(replica: Any, rows: SparseRows) -> float:
    """Return the mean log loss of the replica's parameters on these rows."""
    from hpcai.ops.reference.sparse import unpacked

    (params,) = (layer for layer in replica.weights if layer)
    cells, labels = rows.take(np.arange(len(rows)))
    features, values = unpacked(cells)
    z = (params["weight"][features] * values).sum(1, dtype=np.float64) + params["bias"][0]
    return float(np.logaddexp(0, np.where(labels, -z, z)).mean())


def fresh_replica(comm: Communicator, dataset: Any) -> Any:
    """Return a fresh replica."""
    from bench.harness.training import build_replica
    from hpcai.train.options.parser import parse

    options = parse(["--data", "svmlight:clicks", "--strategy", "hogwild", "--optimizer", "sgd"])
    replica = build_replica(options, dataset, comm)
    replica.strategy.restored(replica.state)
    return replica


def learning(
    comm: Communicator, dataset: Any, seed: int = 0, parts: int = 1
) -> tuple[Any, Callable[..., None]]:
    """Return a fresh replica, and a function that trains one shuffled epoch on all ranks.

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

    def epoch(begin: float = LR, end: float = LR) -> None:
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

    features, values = unpacked(rows.matrix.cells)
    starts = rows.matrix.starts
    x = csr_matrix((values, features.astype(np.int32), starts.astype(np.int32)))[rows.index]
    y = rows.matrix.labels[rows.index]

    def learning(shuffle: bool) -> Callable[[], object]:
        model = SGDClassifier(
            loss="log_loss", penalty=None, learning_rate="constant", eta0=LR, shuffle=shuffle
        )
        return lambda: model.partial_fit(x, y, classes=[0, 1])

    return {"scikit-learn": learning(True), "scikit-learn, rows as they lie": learning(False)}


def speed(comm: Communicator, alone: Communicator, data: str, more: list[str]) -> None:
    """Print the steps a second of each way."""
    dataset, _ = load_data(data, more, 0)
    assert dataset.samples is not None
    rows = dataset.samples[0]
    _, single = learning(alone, dataset)
    _, together = learning(comm, dataset)
    _, apart = learning(alone, dataset, 0, comm.size)
    all_ranks = {
        f"{comm.size} ranks": together,
        f"{comm.size} ranks, each with parameters of its own": apart,
    }
    only_first = {
        name: side if comm.rank == 0 else lambda: None
        for name, side in ({"1 rank": single} | scikit(rows)).items()
    }
    epochs = ceil_div(TIMED_STEPS, len(rows))
    times = interleaved(comm, only_first | all_ranks, ROUNDS, epochs, uncounted=epochs)
    if comm.rank == 0:
        for name, seconds in times.items():
            ratios = paired_ratios(times["1 rank"], seconds)
            million = len(rows) / statistics.median(seconds) / 1e6
            print_row(
                name,
                f"{million:.2f}",
                f"{statistics.median(ratios):.2f}",
                f"{min(ratios):.2f} to {max(ratios):.2f}",
            )


def quality(comm: Communicator, alone: Communicator, data: str, more: list[str]) -> None:
    """Print the log loss that one rank and all ranks reach in the same number of steps."""
    for seed in range(SEEDS):
        dataset, best = load_data(data, more, seed)
        losses = []
        assert dataset.samples is not None
        for group in (alone, comm):
            replica, epoch = learning(group, dataset, seed)
            for number in range(EPOCHS):
                epoch(LR * (1 - number / EPOCHS), LR * (1 - (number + 1) / EPOCHS))
            comm.barrier()
            losses.append(log_loss(replica, dataset.samples[1]))
        if comm.rank == 0:
            single, together = losses
            print_row(
                seed,
                f"{best:.4f}",
                f"{single:.4f}",
                f"{together:.4f}",
                f"{together / single - 1:+.2%}",
            )


def print_read_speed(comm: Communicator) -> None:
    """Print how fast the samples are read from a file, also by scikit-learn if it is installed."""
    from hpcai.data import svmlight
    from hpcai.ops.reference.sparse import unpacked

    matrix, _ = clicks(0)
    features = np.sort(unpacked(matrix.cells)[0].reshape(-1, FIELDS), 1)
    kept = (np.diff(features) > 0).all(1)  # scikit-learn takes each feature once in a sample
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "clicks.svm"
        with path.open("w") as file:
            labels = matrix.labels[kept].astype(int).tolist()
            for label, row in zip(labels, features[kept].tolist(), strict=True):
                file.write(f"{label} {' '.join(f'{feature}:1' for feature in row)}\n")
        sides: dict[str, Callable[[], object]] = {"hpcai": lambda: svmlight.matrix(path)}
        if find_spec("sklearn"):
            from sklearn.datasets import load_svmlight_file

            sides["scikit-learn"] = lambda: load_svmlight_file(str(path))
        size = path.stat().st_size
        for name, seconds in interleaved(comm, sides, 5, 1).items():
            print_row(name, f"{size / statistics.median(seconds) / 1e6:.0f} MB/s")


def main() -> None:
    import hpcai

    parser = new_parser("hogwild", __doc__)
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
        print_read_speed(alone)
    if arguments.learn:
        quality(comm, alone, arguments.data, more)


if __name__ == "__main__":
    main()

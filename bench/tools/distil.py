"""How much of the gap between a small and a larger model distillation closes, at equal epochs.

    python -m bench.tools.distil --seeds 3

The teacher learns from all of MNIST, at 14 x 14 pixels. The student has fewer units and 3,000 of
the images, with the labels alone or with the teacher too.
"""

from __future__ import annotations

import statistics
import tempfile
from pathlib import Path
from typing import Any

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.machine import processor
from bench.harness.output import silenced
from hpcai.data import sources

IMAGES = 3000
TEACHER = (300, 300)
STUDENT = (100,)


def halved(x: np.ndarray) -> np.ndarray:
    """Return images of half the height and width."""
    return x.reshape(-1, 14, 2, 14, 2).mean((2, 4)).astype(np.uint8)


def accuracy(hidden: tuple[int, ...], data: str, run: Path, **options: Any) -> float:
    """Train an mlp, and return its accuracy on the test images in percent."""
    with silenced():
        done = hpcai.fit(
            "mlp", data, hidden=hidden, run_dir=str(run), checkpoint_steps=0, **options
        )
    return 100 * done.summary["test_accuracy"]


def main() -> None:
    """Print the accuracies of each seed, and the share of the gap that is closed."""
    parser = new_parser("tools.distil", __doc__)
    parser.add_argument("--seeds", type=int, default=3, help="students of each kind (3)")
    parser.add_argument("--epochs", type=int, default=60, help="of each student (60)")
    parser.add_argument("--data-dir", type=Path, help="folder of MNIST")
    arguments = parser.parse_args()
    mnist = sources.load("mnist", arguments.data_dir)
    kept = np.random.default_rng(0).permutation(60_000)[:IMAGES]
    with tempfile.TemporaryDirectory(prefix="bench-") as temporary:
        folder = Path(temporary)
        test: dict[str, Any] = {"x_test": halved(mnist.x_test), "y_test": mnist.y_test}
        np.savez(folder / "all.npz", x_train=halved(mnist.x_train), y_train=mnist.y_train, **test)
        np.savez(
            folder / "some.npz",
            x_train=halved(mnist.x_train[kept]),
            y_train=mnist.y_train[kept],
            **test,
        )
        teacher = accuracy(TEACHER, f"npz:{folder}/all.npz", folder / "teacher", epochs=5, lr=0.001)
        print(f"{processor()}\nteacher {teacher:.2f} %", flush=True)
        closed = []
        for seed in range(arguments.seeds):
            options: dict[str, Any] = {
                "epochs": arguments.epochs,
                "lr": 0.002,
                "batch": 100,
                "seed": seed,
            }
            alone = accuracy(STUDENT, f"npz:{folder}/some.npz", folder / "alone", **options)
            taught = accuracy(
                STUDENT,
                f"npz:{folder}/some.npz",
                folder / "taught",
                teacher=str(folder / "teacher"),
                **options,
            )
            closed.append((taught - alone) / (teacher - alone))
            print(
                f"seed {seed}: alone {alone:.2f} %, taught {taught:.2f} %: {closed[-1]:.0%} of "
                "the gap closed",
                flush=True,
            )
        print(f"mean {statistics.mean(closed):.0%}")


if __name__ == "__main__":
    main()

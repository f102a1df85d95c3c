"""Which weights to prune: those that are small, or those that gradients drive towards 0.

    python -m bench.movement --seeds 3

An mlp learns from some images of Fashion-MNIST while its weights are pruned. It begins with random
weights, or with those of a model that has learned from MNIST, as when a trained model is tuned for
another task.
"""

from __future__ import annotations

import statistics
import tempfile
from pathlib import Path
from typing import Any

import numpy as np

from bench.distil import accuracy, halved
from bench.harness.cli import new_parser
from bench.harness.machine import processor
from hpcai.data import sources

IMAGES = 10_000
HIDDEN = (300, 300)


def main() -> None:
    """Print the mean accuracy for each beginning, fraction of zeros and kind of importance."""
    parser = new_parser("movement", __doc__)
    parser.add_argument("--seeds", type=int, default=3, help="runs of each kind (3)")
    parser.add_argument("--epochs", type=int, default=10, help="of each run (10)")
    parser.add_argument(
        "--fractions",
        default="0.5,0.9,0.97,0.99",
        help="of the weights that become 0 (0.5,0.9,0.97,0.99)",
    )
    parser.add_argument("--data-dir", type=Path, help="folder of MNIST")
    arguments = parser.parse_args()
    print(processor(), flush=True)
    with tempfile.TemporaryDirectory(prefix="bench-") as temporary:
        folder = Path(temporary)
        for name, source, where, images in (
            ("first", "mnist", arguments.data_dir, None),
            ("second", "fashion-mnist", None, IMAGES),
        ):
            dataset = sources.load(source, where)
            train = (halved(dataset.x_train[:images]), dataset.y_train[:images])
            test = (halved(dataset.x_test), dataset.y_test)
            np.savez(
                folder / f"{name}.npz",
                x_train=train[0],
                y_train=train[1],
                x_test=test[0],
                y_test=test[1],
            )
        first_data = f"npz:{folder}/first.npz"
        pretrained = accuracy(HIDDEN, first_data, folder / "trained", epochs=5, lr=0.001)
        print(f"MNIST {pretrained:.2f} %", flush=True)
        for begin, weights in (("random", {}), ("trained", {"weights": str(folder / "trained")})):
            kinds: list[dict[str, Any]] = [{}]
            for fraction in arguments.fractions.split(","):
                kinds += [
                    {"prune": float(fraction), "prune_importance": importance}
                    for importance in ("magnitude", "movement")
                ]
            for pruning in kinds:
                common: dict[str, Any] = {
                    "epochs": arguments.epochs,
                    "lr": 0.001,
                    "batch": 100,
                    "optimizer": "adam",
                    **weights,
                    **pruning,
                }
                data = f"npz:{folder}/second.npz"
                run = folder / "run"
                accuracies = [
                    accuracy(HIDDEN, data, run, seed=seed, **common)
                    for seed in range(arguments.seeds)
                ]
                spread = f"{min(accuracies):.2f} to {max(accuracies):.2f}"
                print(
                    f"{begin:8} {' '.join(map(str, pruning.values())) or 'dense':16} "
                    f"{statistics.mean(accuracies):.2f} % ({spread})",
                    flush=True,
                )


if __name__ == "__main__":
    main()

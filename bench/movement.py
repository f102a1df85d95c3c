"""Which weights to prune: those that are small, or those that gradients drive towards 0.

    python -m bench.movement --seeds 3

An mlp learns from some images of Fashion-MNIST while its weights are pruned. It begins with random
weights, or with those of a model that has learned from MNIST, as when a trained model is tuned for
another task.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
from pathlib import Path
from typing import Any

import numpy as np

from bench import harness
from bench.distil import accuracy, halved
from hpcai.data import sources

IMAGES = 10_000
HIDDEN = (300, 300)


def main() -> None:
    """Print the mean accuracy for each beginning, fraction of zeros and kind of importance."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", type=int, default=3, help="runs of each kind (3)")
    parser.add_argument("--epochs", type=int, default=10, help="of each run (10)")
    parser.add_argument(
        "--fractions",
        default="0.5,0.9,0.97,0.99",
        help="of the weights that become 0 (0.5,0.9,0.97,0.99)",
    )
    parser.add_argument("--data-dir", type=Path, help="folder of MNIST")
    chosen = parser.parse_args()
    print(harness.processor(), flush=True)
    with tempfile.TemporaryDirectory(prefix="bench-") as place:
        folder = Path(place)
        for name, source, where, images in (
            ("first", "mnist", chosen.data_dir, None),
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
        print(
            "MNIST "
            f"{accuracy(HIDDEN, f'npz:{folder}/first.npz', folder / 'trained', epochs=5, lr=0.001):.2f} "
            "%",
            flush=True,
        )
        for begin, weights in (("random", {}), ("trained", {"weights": str(folder / "trained")})):
            kinds: list[dict[str, Any]] = [{}]
            for fraction in chosen.fractions.split(","):
                kinds += [
                    {"prune": float(fraction), "prune_importance": importance}
                    for importance in ("magnitude", "movement")
                ]
            for how in kinds:
                common: dict[str, Any] = {
                    "epochs": chosen.epochs,
                    "lr": 0.001,
                    "batch": 100,
                    "optimizer": "adam",
                    **weights,
                    **how,
                }
                data = f"npz:{folder}/second.npz"
                run = folder / "run"
                reached = [
                    accuracy(HIDDEN, data, run, seed=seed, **common) for seed in range(chosen.seeds)
                ]
                spread = f"{min(reached):.2f} to {max(reached):.2f}"
                print(
                    f"{begin:8} {' '.join(map(str, how.values())) or 'dense':16} "
                    f"{statistics.mean(reached):.2f} % ({spread})",
                    flush=True,
                )


if __name__ == "__main__":
    main()

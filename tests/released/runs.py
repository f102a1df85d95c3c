"""The small runs that released commits wrote, in stored/COMMIT/NAME, and how they were made.

`python tests/released/runs.py COMMIT` writes them again; its Python has hpcai as of that commit,
and mpirun. Results of the same run two steps later lie beside them, in later.json.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np

HERE = Path(__file__).parent / "stored"

STEPS = 2
LATER = 4
CSV = "--data csv:data/t.csv --model mlp --hidden 4 --batch 16"
GPT = (
    "--data text:data/text.txt --model gpt --width 4 --heads 2 --context 4 --batch 8 --optimizer "
    "sgd --lr 0.1"
)
DIGITS = "--model softmax --batch 64"
CODES = (
    "--data csv:data/codes.csv --label-column y --ignore-columns name --categorical-columns code "
    "--model logistic --hash-bits 6 --batch 16 --lr 0.1"
)
"""5da87d0 kept this table's codes apart and took its last row; c37b5bfc did neither."""
TOWNS = ["größe,town,y\n", *(f"{n * 7 % 11},{('Köln', 'Ulm')[n % 2]},{n % 3}\n" for n in range(60))]
"""The lines of a table in Windows-1252, which fd56414e read without --encoding."""
RUNS = {
    "ebc59ed": {
        "adam-zero3": (2, f"{DIGITS} --zero 3 --bucket-bytes 1000"),
        "f16": (1, f"{DIGITS} --dtype f16"),
        "int8-residuals": (2, f"{DIGITS} --optimizer sgd --compress int8 --compress-smallest 1"),
        "cnn": (
            2,
            "--data npz:data/images.npz --model cnn --channels 1 --optimizer sgd --batch 16",
        ),
        "classes": (1, f"{CSV} --label-column y --ignore-columns c,z"),
        "quantity": (1, f"{CSV} --label-column z --ignore-columns y"),
        "gpt": (1, f"{GPT} --layers 1"),
        "gpt-tp2-pp2": (
            4,
            f"{GPT} --layers 2 --tied --norm rms --mesh tp=2,pp=2 --micro-batches 4",
        ),
    },
    "5da87d0": {
        "best": (2, f"{DIGITS} --validation 0.2 --keep-best validation_loss"),
        "pruned": (1, f"{DIGITS} --prune 0.9 --prune-end 1"),
        "diloco": (2, f"{DIGITS} --strategy diloco:2 --optimizer sgd"),
        "servers": (3, f"{DIGITS} --strategy ps --optimizer sgd"),
        "muon": (1, f"{CSV} --label-column y --ignore-columns z --hidden 4,4 --optimizer muon"),
        "class-weights": (1, f"{CSV} --label-column y --ignore-columns z --class-weights balanced"),
        "hashed": (
            1,
            "--data csv:data/t.csv --label-column y --ignore-columns z --model fm --factors 2 "
            "--hash-bits 6 --batch 16",
        ),
        "gpt": (2, f"{GPT} --layers 1 --mesh tp=2 --gelu tanh --hidden-width 6"),
        "codes": (1, CODES),
    },
    "c37b5bfc": {"codes": (1, CODES)},
    "fd56414e": {"towns": (1, "--data csv:data/towns.csv --model mlp --hidden 4 --batch 16")},
}
"""For each commit and run: the number of ranks, and the options."""

OPTIONS = {"ebc59ed": "--keep 1 --run run"} | dict.fromkeys(
    ("5da87d0", "c37b5bfc", "fd56414e"), "--keep-checkpoints 1 --run-dir run"
)


def data(folder: Path) -> None:
    """Write the data of all runs.

    They follow from integers, so that every version of numpy makes the same.
    """
    (folder / "data").mkdir()
    i = np.arange(60)
    a = i * 37 % 101
    b = i * i * 13 % 97 - 40
    c = i * 7 % 11
    rows = zip(
        a.tolist(),
        b.tolist(),
        c.tolist(),
        (a > b + 50).astype(int).tolist(),
        (2 * a - b).tolist(),
        strict=True,
    )
    lines = [f"{a},{b / 8},{c},{y},{z / 4}" for a, b, c, y, z in rows]
    (folder / "data/t.csv").write_text("\n".join(["a,b,c,y,z", *lines]) + "\n")
    coded = [
        f"{'Somme' if n == 59 else f'n{n}'},{n * 7 % 11},{('007', '7', '1.10')[n % 3]},{n % 3 % 2}"
        for n in range(60)
    ]
    (folder / "data/codes.csv").write_text("\n".join(["name,a,code,y", *coded]) + "\n")
    (folder / "data/towns.csv").write_text("".join(TOWNS), "cp1252")
    pixels = (np.arange(60 * 64) ** 2 * 31 % 251).astype(np.uint8).reshape(60, 8, 8)
    np.savez(folder / "data/images.npz", x=pixels, y=i % 3)
    (folder / "data/text.txt").write_text(" ".join(str(n * n) for n in range(200)))


def write(commit: str, name: str, into: Path) -> float:
    """Write a run's folder, and return the test loss that the same run has LATER."""
    ranks, options = RUNS[commit][name]
    if commit == "ebc59ed":  # which spelled them so
        options = options.replace("--label-column", "--label").replace(
            "--ignore-columns", "--ignore"
        )
    with tempfile.TemporaryDirectory() as scratch:
        data(Path(scratch))

        def train(*more: str) -> dict:
            words = [
                sys.executable,
                "-m",
                "hpcai.train",
                *options.split(),
                *OPTIONS[commit].split(),
                "--checkpoint-steps",
                "0",
                *more,
            ]
            subprocess.run(
                ["mpirun", "-n", str(ranks), *words] if ranks > 1 else words,
                cwd=scratch,
                check=True,
                capture_output=True,
            )
            return json.loads(Path(scratch, "run/summary.json").read_text())

        train("--steps", str(STEPS))
        shutil.rmtree(into, ignore_errors=True)
        shutil.copytree(Path(scratch, "run"), into, ignore=shutil.ignore_patterns(".*"))
        return train("--steps", str(LATER), "--resume", "auto")["test_loss"]


def register(run: Path, into: Path) -> None:
    """Write a registry of two versions, of which the first is signed and in production, and a
    quantized model's folder.
    """
    with tempfile.TemporaryDirectory() as scratch:
        shutil.copytree(run, Path(scratch, "run"))
        for command in (
            "openssl ecparam -name prime256v1 -genkey -noout -out key.pem",
            "openssl ec -in key.pem -pubout -out registry/key.pub",
            "-m hpcai.registry --folder registry/models register digits run --key key.pem",
            "-m hpcai.registry --folder registry/models promote digits/1 production",
            "-m hpcai.shrink run --quantize int8 --data digits --output registry/quantized",
            "-m hpcai.registry --folder registry/models register digits registry/quantized",
        ):
            Path(scratch, "registry").mkdir(exist_ok=True)
            words = [*([sys.executable] if command.startswith("-m") else []), *command.split()]
            subprocess.run(words, cwd=scratch, check=True, capture_output=True)
        shutil.rmtree(into, ignore_errors=True)
        shutil.copytree(Path(scratch, "registry"), into)


if __name__ == "__main__":
    commit = sys.argv[1]
    later = {name: write(commit, name, HERE / commit / name) for name in RUNS[commit]}
    (HERE / commit / "later.json").write_text(json.dumps(later, indent=1) + "\n")
    if commit == "5da87d0":
        register(HERE / commit / "best", HERE / commit / "registry")
    print(
        f"{sum(os.path.getsize(path) for path in (HERE / commit).rglob('*') if path.is_file()):,} "
        "bytes"
    )

"""`python -m bench.tokenizer TEXT...`: training a tokenizer on 2 ranks against Hugging Face's
trainer on 2 threads.

Each round starts each side as a new program. With --compare, the benchmark compares vocabularies
and merges instead.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from time import perf_counter

SIZES = (512, 4096, 32768)

OURS = """
import sys, time, hpcai
from hpcai.core.arguments import Parser
from hpcai.data.tokenizer import bpe
comm, parser = hpcai.init(), Parser("tokenizer", None, bpe.TokenizerOptions)
begin = time.perf_counter()
for text, size, output in zip(*[iter(sys.argv[1:])] * 3):
    bpe.run(parser.parse([text, "--vocab-size", size, "--output", output]), comm)
if comm.rank == 0:
    print(time.perf_counter() - begin)
"""

THEIRS = """
import sys, time, tokenizers
begin = time.perf_counter()
for text, size, output in zip(*[iter(sys.argv[1:])] * 3):
    tokenizer = tokenizers.ByteLevelBPETokenizer()
    tokenizer.train([text], int(size), min_frequency=1, show_progress=False)
    tokenizer.save(output, pretty=False)
print(time.perf_counter() - begin)
"""


def train(ranks: int, cases: list[tuple[Path, int]]) -> tuple[float, float, list[object]]:
    """Return the seconds of training and of the whole program, and each case's vocabulary and
    merges.

    ranks: 0: the rival.
    """
    launcher = (
        ["mpirun", *(["-bind-to", "core"] if ranks == 2 else []), "-n", str(ranks)] if ranks else []
    )
    with tempfile.TemporaryDirectory() as folder:
        arguments = [str(word) for i, case in enumerate(cases) for word in (*case, f"{folder}/{i}")]
        command = [*launcher, sys.executable, "-c", OURS if ranks else THEIRS, *arguments]
        begin = perf_counter()
        output = subprocess.check_output(command, env=os.environ | {"RAYON_NUM_THREADS": "2"})
        seconds = perf_counter() - begin
        models = [json.loads(Path(folder, str(i)).read_bytes())["model"] for i in range(len(cases))]
    return (
        float(output.split()[-1]),
        seconds,
        [(model["vocab"], model["merges"]) for model in models],
    )


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser("python -m bench.tokenizer", description=__doc__)
    parser.add_argument("texts", nargs="+", type=Path)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--compare", action="store_true", help=f"on 1 to 4 ranks, with vocabularies of {SIZES}"
    )
    arguments = parser.parse_args()
    if arguments.compare:
        cases = [(text, size) for text in arguments.texts for size in SIZES]
        expected = train(0, cases)[2]
        for ranks in range(1, 5):
            equal = sum(
                ours == theirs
                for ours, theirs in zip(train(ranks, cases)[2], expected, strict=True)
            )
            print(f"{ranks} ranks: {equal} of {len(cases)} tokenizers are identical", flush=True)
        return
    print(
        "| text | MB | training: hpcai | tokenizers | ratio | whole program: hpcai | tokenizers | "
        "ratio |\n" + "|---" * 8 + "|"
    )
    for text in arguments.texts:
        rounds = [
            [train(ranks, [(text, SIZES[-1])]) for ranks in (2, 0)] for _ in range(arguments.rounds)
        ]
        assert all(ours[2] == theirs[2] for ours, theirs in rounds), (
            f"the tokenizers of {text} differ"
        )
        row = f"| {text.name} | {text.stat().st_size / 1e6:.1f} |"
        for column in (0, 1):
            ours, theirs = (
                statistics.median(sides[side][:2][column] for sides in rounds) for side in (0, 1)
            )
            row += f" {ours:.2f} s | {theirs:.2f} s | {ours / theirs:.2f} |"
        print(row, flush=True)


if __name__ == "__main__":
    main()

"""Training a tokenizer on 2 ranks, against Hugging Face's trainer on 2 threads.

    python -m bench.training.tokenizer TEXT...

Each round starts each side as a new program. With --compare, the benchmark compares vocabularies
and merges instead.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from time import perf_counter
from typing import NamedTuple

from bench.harness.cli import new_parser
from bench.harness.output import print_header, print_row

SIZES = (512, 4096, 32768)

OURS = """
import sys, time, hpcai
from hpcai.common.arguments import Parser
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


class Result(NamedTuple):
    """The seconds of training and of the entire program, and each case's vocabulary and merges."""

    training_s: float
    program_s: float
    tokenizers: list[object]


def train(ranks: int, cases: list[tuple[Path, int]]) -> Result:
    """Train a tokenizer for each text and vocabulary size. With 0 ranks, the rival does."""
    launcher = []
    if ranks:
        binding = ["-bind-to", "core"] if ranks == 2 else []
        launcher = ["mpirun", *binding, "-n", str(ranks)]
    with tempfile.TemporaryDirectory() as folder:
        arguments = [str(word) for i, case in enumerate(cases) for word in (*case, f"{folder}/{i}")]
        command = [*launcher, sys.executable, "-c", OURS if ranks else THEIRS, *arguments]
        begin = perf_counter()
        output = subprocess.check_output(command, env=os.environ | {"RAYON_NUM_THREADS": "2"})
        seconds = perf_counter() - begin
        models = [json.loads(Path(folder, str(i)).read_bytes())["model"] for i in range(len(cases))]
    return Result(
        float(output.split()[-1]),
        seconds,
        [(model["vocab"], model["merges"]) for model in models],
    )


def main() -> None:
    """Print the table."""
    parser = new_parser("training.tokenizer", __doc__)
    parser.add_argument("texts", nargs="+", type=Path)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--compare", action="store_true", help=f"on 1 to 4 ranks, with vocabularies of {SIZES}"
    )
    arguments = parser.parse_args()
    if arguments.compare:
        cases = [(text, size) for text in arguments.texts for size in SIZES]
        expected = train(0, cases).tokenizers
        for ranks in range(1, 5):
            actual = train(ranks, cases).tokenizers
            equal = sum(a == b for a, b in zip(actual, expected, strict=True))
            print(f"{ranks} ranks: {equal} of {len(cases)} tokenizers are identical", flush=True)
        return
    print_header(
        "text",
        "MB",
        "training: hpcai",
        "tokenizers",
        "ratio",
        "whole program: hpcai",
        "tokenizers",
        "ratio",
    )
    for text in arguments.texts:
        ours = []
        theirs = []
        for _ in range(arguments.rounds):
            ours.append(train(2, [(text, SIZES[-1])]))
            theirs.append(train(0, [(text, SIZES[-1])]))
            assert ours[-1].tokenizers == theirs[-1].tokenizers, f"the tokenizers of {text} differ"
        cells = [text.name, f"{text.stat().st_size / 1e6:.1f}"]
        for field in ("training_s", "program_s"):
            our_s = statistics.median(getattr(result, field) for result in ours)
            their_s = statistics.median(getattr(result, field) for result in theirs)
            cells += [f"{our_s:.2f} s", f"{their_s:.2f} s", f"{our_s / their_s:.2f}"]
        print_row(*cells)


if __name__ == "__main__":
    main()

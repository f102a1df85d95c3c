"""How well a small gpt learns a text with each optimizer and strategy, at equal tokens.

    # train
    python -m bench.training.language --data text:input.txt --to FILE "muon 1100" "adamw 1375"
    # report
    python -m bench.training.language --to FILE

Ranks are threads of one process, since the result does not depend on the transport. An existing
file is continued: finished runs are skipped, and an interrupted run resumes from its last
checkpoint, which lies beside the file.
"""

from __future__ import annotations

import itertools
import math
import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from time import process_time
from typing import Any, NamedTuple

from bench.harness.cli import new_parser
from bench.harness.output import silenced, table_header, table_row
from bench.harness.records import append_record, read_records

os.environ.setdefault("OMP_NUM_THREADS", "1")

RECIPE = (
    "--lr-schedule cosine --lr-warmup-steps 50 --clip-norm 1 --weight-decay 0.1 --checkpoint-steps "
    "200 --resume auto"
)
LARGE = f"{RECIPE} --layers 3 --width 128 --heads 4 --context 128 --batch 16"
SMALL = (
    f"{RECIPE} --layers 2 --width 64 --heads 2 --context 64 --batch 64 --optimizer adamw --steps "
    "400"
)
LONG = (
    f"{RECIPE} --layers 1 --width 32 --heads 2 --context 64 --batch 128 --optimizer muon --steps "
    "1200"
)
TUNED = "--strategy diloco:10 --strategy-warmup-steps 300 --outer-lr 0.7 --outer-momentum 0.6"


class Part(NamedTuple):
    """Runs that differ in their learning rates and seeds alone."""

    flags: str
    rates: tuple[float, ...]
    ranks: int = 1
    seeds: tuple[int, ...] = (0,)


PARTS = {
    "muon 250": Part(f"{LARGE} --optimizer muon --steps 250", (0.004, 0.008, 0.016, 0.032)),
    "muon 450": Part(f"{LARGE} --optimizer muon --steps 450", (0.016,)),
    "muon 1100": Part(f"{LARGE} --optimizer muon --steps 1100", (0.016,)),
    "adamw 250": Part(f"{LARGE} --optimizer adamw --steps 250", (0.002, 0.004, 0.008, 0.016)),
    "adamw 600": Part(f"{LARGE} --optimizer adamw --steps 600", (0.004,)),
    "adamw 1375": Part(f"{LARGE} --optimizer adamw --steps 1375", (0.004,)),
    "sync": Part(SMALL, (0.004, 0.008, 0.016)),
    "diloco 2": Part(f"{SMALL} --strategy diloco:20", (0.004, 0.008, 0.016), 2),
    "diloco 4": Part(f"{SMALL} --strategy diloco:20", (0.004, 0.008, 0.016), 4),
    "long sync": Part(LONG, (0.055,), seeds=(1, 2, 3)),
    "long diloco 2": Part(f"{LONG} {TUNED}", (0.055,), 2, seeds=(1, 2, 3)),
    "long diloco 4": Part(f"{LONG} {TUNED}", (0.055,), 4, seeds=(1, 2, 3)),
}


def train(part: Part, rate: float, seed: int, data: str, folder: Path) -> dict[str, Any]:
    """Make or resume a run. Return its tokens, test bits per byte and processor time."""
    from hpcai.comm import threads
    from hpcai.train.loop import fit
    from hpcai.train.options.parser import parse

    flags = ["--lr", str(rate), "--seed", str(seed), "--data", data, "--run-dir", str(folder)]
    options = parse([*part.flags.split(), *flags])
    begin = process_time()
    with silenced():
        summary = threads.run(part.ranks, lambda comm: fit(options, comm))[0]
    shutil.rmtree(folder)
    tokens = summary["steps"] * options.batch * options.context
    return {
        "tokens": tokens,
        "bits": summary["test_loss"] / math.log(2),
        "cpu_s": process_time() - begin,
    }


def table(records: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield a Markdown table of the test bits per byte of all seeds, by learning rate."""
    rates = sorted({record["rate"] for record in records})
    yield table_header("", "tokens", *(f"rate {rate}" for rate in rates))
    for name in PARTS:
        runs = [record for record in records if record["part"] == name]
        if runs:
            bits = (
                ", ".join(f"{record['bits']:.3f}" for record in runs if record["rate"] == rate)
                for rate in rates
            )
            yield table_row(name, f"{max(record['tokens'] for record in runs):,}", *bits)


def main() -> None:
    parser = new_parser("training.language", __doc__)
    parser.add_argument("--to", type=Path, required=True, help="file of JSON lines, one a run")
    parser.add_argument("--data", default="", help="as of hpcai.train")
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"some of: {', '.join(PARTS)}")
    arguments = parser.parse_args()
    records = read_records(arguments.to)
    done = {(record["part"], record["rate"], record["seed"]) for record in records}
    for name in arguments.parts:
        for rate, seed in itertools.product(PARTS[name].rates, PARTS[name].seeds):
            if (name, rate, seed) not in done:
                run_name = f"{arguments.to.name}-{name}-{rate}-{seed}".replace(" ", "-")
                result = train(
                    PARTS[name], rate, seed, arguments.data, arguments.to.with_name(run_name)
                )
                new_record = {"part": name, "rate": rate, "seed": seed} | result
                append_record(arguments.to, new_record)
                records.append(new_record)
    print(*table(records), sep="\n")


if __name__ == "__main__":
    main()

"""A llama of 1.0 billion parameters on one machine: --zero 3, a preemption, and tp=2,pp=2.

    python -m bench.training.large_model --folder /scratch/large

Its state under AdamW has 16 GB, and a checkpoint 12 GB. The job needs 21 GB of memory, and 25 GB in
the folder. Memory is the sum of the PSS of all the job's processes, sampled twice a second.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench.harness.cli import new_parser
from bench.harness.output import print_header, print_row
from bench.harness.processes import launcher_of, python_module
from hpcai.common import linux, strict_json
from hpcai.tools.export.gpt2 import bytes_tokenizer

RANKS = 4
TOKENS = 32_000
MODEL = "--model llama --width 2048 --heads 32 --kv-heads 4 --hidden-width 5632 --context 128"
TRAINING = "--data text:text.txt --tokenizer tokenizer.json --optimizer adamw --lr 1e-4 --batch 4"
PREEMPTED = 85


def main() -> None:
    """Run the three jobs, and print the table."""
    parser = new_parser("training.large_model", __doc__)
    parser.add_argument("--folder", help="where the checkpoints go (default: a temporary one)")
    parser.add_argument("--layers", type=int, default=20)
    parser.add_argument("--dry-run", action="store_true", help="also compare with --dry-run")
    arguments = parser.parse_args()
    flags = [*f"{MODEL} {TRAINING} --layers {arguments.layers} --run-dir run".split()]
    flags += ["--keep-checkpoints", "1", "--resume", "auto"]
    print_header("job", "exit code", "steps", "summed PSS", "account", "wall time")
    with tempfile.TemporaryDirectory(dir=arguments.folder) as name:
        folder = Path(name)
        write_data(folder)
        if arguments.dry_run:
            run(folder, flags, "--zero 3 --dry-run")
        steps = run(folder, flags, "--zero 3 --steps 100", preempts=True)
        run(folder, flags, f"--mesh tp=2,pp=2 --micro-batches 2 --steps {steps + 1}")
        summary = json.loads((folder / "run/summary.json").read_text())
        lines = (folder / "run/metrics.jsonl").read_text().splitlines()
    losses = [f"{record['loss']:.3f}" for record in map(json.loads, lines) if "step_ms" in record]
    print(f"\n{summary['parameters']:,} parameters; losses {', '.join(losses)}")


def write_data(folder: Path) -> None:
    """Write a text, and a tokenizer whose merges are pairs of bytes."""
    tokenizer = json.loads(bytes_tokenizer())
    vocabulary = tokenizer["model"]["vocab"]
    pairs = [*itertools.islice(itertools.product(vocabulary, repeat=2), TOKENS - len(vocabulary))]
    vocabulary |= {a + b: 256 + i for i, (a, b) in enumerate(pairs)}
    tokenizer["model"]["merges"] = [f"{a} {b}" for a, b in pairs]
    (folder / "tokenizer.json").write_text(strict_json.dumps(tokenizer))
    (folder / "text.txt").write_text("to be, or not to be, that is the question\n" * 200)


def run(folder: Path, flags: list[str], more: str, preempts: bool = False) -> int:
    """Run a job, print its row, and return the step of its checkpoint.

    preempts: send SIGUSR1 once the job has made a step.
    """
    launcher, environment = launcher_of(Path(sys.prefix), RANKS, "", {})
    command = [*launcher, *python_module("hpcai.train", *flags, *more.split())]
    began = time.monotonic()
    peak = 0
    metrics = folder / "run/metrics.jsonl"
    with (folder / "output").open("w+") as output:
        job = subprocess.Popen(command, cwd=folder, env=environment, stdout=output)
        while job.poll() is None:
            peak = max(peak, summed_pss(folder))
            if preempts and metrics.exists() and metrics.stat().st_size:
                os.kill(job.pid, signal.SIGUSR1)
                preempts = False
            time.sleep(0.5)
    if job.returncode not in (0, PREEMPTED):
        raise SystemExit(f"{more} ended with exit code {job.returncode}")
    step = max((int(path.name[5:]) for path in folder.glob("run/checkpoints/step-*")), default=0)
    account = re.search(r"([\d,.]+) MiB: param", (folder / "output").read_text())
    account_gb = account and f"{RANKS * float(account[1].replace(',', '')) * 2**20 / 1e9:.1f} GB"
    seconds = time.monotonic() - began
    print_row(
        more, job.returncode, step, f"{peak / 1e9:.1f} GB", account_gb or "", f"{seconds:.0f} s"
    )
    return step


def summed_pss(folder: Path) -> int:
    """Return the bytes of all processes that work in a folder. A shared page counts once."""
    kib = 0
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, ValueError):  # it has ended
            if (process / "cwd").readlink() == folder.resolve():
                kib += int(linux.read_field(process / "smaps_rollup", "Pss").removesuffix("kB"))
    return 1024 * kib


if __name__ == "__main__":
    main()

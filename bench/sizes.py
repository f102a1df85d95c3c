"""Peak memory and time of every command at 1, 3 and 10 times its usual input size.

    python -m bench.sizes --only classes,text     # what grows has one of these words in its name

One thing grows at a time: rows, classes, text, weights, steps, versions. Memory is the peak of the
process less that of a process that only imports hpcai and starts MPI; time is that of processors.
Commands run one after the other, on one rank, below a limit of address space. A command grows
faster than its input if what it takes at 10 times the size lies above the line through what it
takes at 1 and 3 times.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from bench.harness.cli import new_parser
from bench.harness.machine import processor
from bench.harness.output import print_header, print_row
from bench.harness.processes import python_module
from hpcai.core import strict_json

SIZES = (1, 3, 10)

LIMIT = 4 << 30
"""Bytes of address space that a command may take."""

TOLERANCE = 1.25
"""How much steeper the second part of a line may be, since blocks of memory and times vary."""

FLAT_MB = 16.0
FLAT_S = 0.5
"""Growth below these is that of the allocator and the clock."""

MEASURE = """
import os, resource, sys
child = os.fork()
if not child:
    resource.setrlimit(resource.RLIMIT_AS, (int(sys.argv[1]),) * 2)
    out = os.open(sys.argv[2], os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    os.dup2(out, 1), os.dup2(out, 2)
    os.execv(sys.argv[3], sys.argv[3:])
_, status, used = os.wait4(child, 0)
print(os.waitstatus_to_exitcode(status), used.ru_maxrss / 1024, used.ru_utime + used.ru_stime)
"""
"""A small process that starts the command: a child's peak begins with the memory of the process
that started it.
"""


class Usage(NamedTuple):
    """The peak memory of a command, and its processor time."""

    mb: float
    seconds: float


def run_and_measure(command: list[str], log: Path) -> Usage:
    """Run a command and return what it used.

    Raises: RuntimeError, with the end of its output, if it fails.
    """
    measured = [sys.executable, "-S", "-c", MEASURE, str(LIMIT), str(log), sys.executable, *command]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    done = subprocess.run(measured, check=True, capture_output=True, env=environment)
    code, mb, seconds = map(float, done.stdout.split())
    if code:
        raise RuntimeError(f"exit code {code:g}: {log.read_text(errors='replace').strip()[-600:]}")
    return Usage(mb, seconds)


def hpcai(arguments: str) -> None:
    """Run a command of hpcai whose use is not measured: it makes another one's input."""
    subprocess.run(python_module(*f"hpcai.{arguments}".split()), check=True, capture_output=True)


def table(path: Path, rows: int, classes: int = 0) -> None:
    """Write rows of 13 numbers and a label: one of `classes` classes, or a regression target."""
    with path.open("w") as file:
        file.write(",".join([*(f"n{i}" for i in range(13)), "label"]) + "\n")
        for i in range(rows):
            cells = [(i * 7919 + 104729 * j) % 2400 for j in range(13)]
            label = f"c{i % classes}" if classes else f"{cells[0] / 20 - cells[1] / 30:.1f}"
            file.write(f"{','.join(map(str, cells))},{label}\n")


def text(path: Path, nbytes: int, line: int = 12) -> None:
    """Write words, so many in a line."""
    words = [
        f"{a}{b}{c}"
        for a in ("ka", "to", "mi", "re")
        for b in ("na", "lu", "so", "")
        for c in ("n", "r", "s", "")
    ]
    with path.open("w") as file:
        size = 0
        i = 0
        while size < nbytes:
            i += 1
            size += file.write(
                words[(i * i * 31 + i // 7) % len(words)] + ("\n" if i % line == 0 else " ")
            )


def images(path: Path, count: int) -> None:
    """Write images of 28 x 28 bytes in 10 classes."""
    make = "import sys, numpy as np; r = np.random.default_rng(0); n = int(sys.argv[2]); "
    make += (
        "np.savez(sys.argv[1], x=r.integers(0, 256, (n, 28, 28), np.uint8), y=np.arange(n) % 10)"
    )
    subprocess.run([sys.executable, "-c", make, str(path), str(count)], check=True)


def tokenizer(path: Path, size: int) -> None:
    """Write a tokenizer.json of words with so many tokens."""
    known = {"[UNK]": 0} | {f"{i}": i for i in range(1, size)}
    model = {"type": "WordLevel", "vocab": known, "unk_token": "[UNK]"}
    content: dict[str, object] = {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": [],
        "normalizer": None,
        "pre_tokenizer": {"type": "Whitespace"},
        "post_processor": None,
        "decoder": None,
        "model": model,
    }
    path.write_text(strict_json.dumps(content))


def numbers(path: Path, count: int, size: int, line: int = 12) -> None:
    """Write so many numbers below `size` as text, so many in a line."""
    with path.open("w") as file:
        for i in range(count):
            file.write(f"{i * i * 31 % size}" + ("\n" if i % line == line - 1 else " "))


QUICK = "--model mlp --hidden 64 --epochs 1 --batch 256"
GPT = "--model gpt --layers 1 --width 32 --heads 2 --context 64 --batch 8 --steps 20"
CSV = "--data csv:{}/t.csv --label-column label"
NAMES = f"{CSV} --task classification"
TOKENS = "--data text:{}/t.txt --tokenizer {}/tokenizer.json"


def _train(folder: Path, flags: str) -> None:
    hpcai(f"train --run-dir {folder}/run {flags}".replace("{}", str(folder)))


def _rows(folder: Path, times: int) -> None:
    table(folder / "t.csv", 30_000 * times)
    table(folder / "small.csv", 3_000)
    _train(folder, f"--data csv:{folder}/small.csv --label-column label {QUICK}")


def _named_rows(folder: Path, times: int) -> None:
    table(folder / "t.csv", 20_000 * times, 1_000)


def _classes(folder: Path, times: int) -> None:
    table(folder / "t.csv", 10_000, 1_000 * times)
    _train(folder, f"{NAMES} {QUICK} --steps 5")


def _images(folder: Path, times: int) -> None:
    images(folder / "i.npz", 6_000 * times)


def _text(folder: Path, times: int) -> None:
    text(folder / "t.txt", 1_000_000 * times)
    text(folder / "small.txt", 100_000)
    _train(folder, f"--data text:{folder}/small.txt {GPT}")


def _long_line(folder: Path, times: int) -> None:
    tokenizer(folder / "tokenizer.json", 3_000)
    numbers(folder / "t.txt", 100_000 * times, 3_000, line=1 << 60)


def _vocabulary(folder: Path, times: int) -> None:
    tokenizer(folder / "tokenizer.json", 3_000 * times)
    numbers(folder / "t.txt", 30_000, 3_000 * times)
    _train(folder, f"{TOKENS} {GPT}")


def _tokens(folder: Path, times: int) -> None:
    text(folder / "t.txt", 100_000)
    _train(folder, f"--data text:{folder}/t.txt {GPT} --context 2048 --batch 1 --steps 1")


def _weights(folder: Path, times: int) -> None:
    _train(folder, f"--data digits --model mlp --hidden {5_000 * times},200 --steps 1")


def _steps(folder: Path, times: int) -> None:
    """Repeat the steps of a short run under new numbers."""
    _train(folder, "--data digits --model softmax --steps 100")
    metrics = folder / "run" / "metrics.jsonl"
    records = [json.loads(line) for line in metrics.read_text().splitlines()]
    with metrics.open("w") as file:
        for step in range(10_000 * times):
            file.write(strict_json.dumps(records[step % len(records)] | {"step": step + 1}) + "\n")


def _versions(folder: Path, times: int) -> None:
    _train(folder, "--data digits --model softmax --steps 1")
    register = (
        "import sys; from hpcai.registry.__main__ import main; [main(sys.argv[2:]) for _ in "
        "range(int(sys.argv[1]))]"
    )
    arguments = f"--folder {folder}/models register digits {folder}/run".split()
    subprocess.run(
        [sys.executable, "-c", register, str(20 * times), *arguments],
        check=True,
        capture_output=True,
    )


class Group(NamedTuple):
    """Commands on the same input.

    grows: the part of the input that grows; prepare(folder, times) writes the input.

    In a command, {} is the folder, NEW a new path in it, and TIMES the size.
    """

    grows: str
    prepare: Callable[[Path, int], None]
    commands: dict[str, str]


GROUPS = [
    Group(
        "rows of a table",
        _rows,
        {
            "train": f"train --run-dir NEW {CSV} {QUICK}",
            "train --dry-run": f"train --dry-run {CSV} {QUICK}",
            "train --find-lr": f"train --find-lr --run-dir NEW {CSV} {QUICK}",
            "predict": "predict {}/run --data csv:{}/t.csv --output NEW.csv",
            "shrink": "shrink {}/run --structured 0.5 --data csv:{}/t.csv --output NEW",
        },
    ),
    Group(
        "rows of 1,000 classes",
        _named_rows,
        {"train, mostly evaluation": f"train --run-dir NEW {NAMES} {QUICK} --steps 5"},
    ),
    Group(
        "classes",
        _classes,
        {
            "train, mostly evaluation": f"train --run-dir NEW {NAMES} {QUICK} --steps 5",
            "predict": "predict {}/run --data csv:{}/t.csv --output NEW.csv --top 3",
        },
    ),
    Group("images", _images, {"train": f"train --run-dir NEW --data npz:{{}}/i.npz {QUICK}"}),
    Group(
        "bytes of text",
        _text,
        {
            "train": f"train --run-dir NEW --data text:{{}}/t.txt {GPT}",
            "predict": "predict {}/run --data text:{}/t.txt --output NEW.csv",
        },
    ),
    Group("tokens in one line", _long_line, {"train": f"train --run-dir NEW {TOKENS} {GPT}"}),
    Group(
        "vocabulary of a gpt",
        _vocabulary,
        {
            "train": f"train --run-dir NEW {TOKENS} {GPT}",
            "predict": "predict {}/run --data text:{}/t.txt --output NEW.csv",
            "export --to hf-gpt2": "export {}/run --to hf-gpt2 --output NEW",
        },
    ),
    Group("new tokens", _tokens, {"generate": "generate {}/run --prompt ka --most TIMES00"}),
    Group(
        "weights",
        _weights,
        {
            "export --to safetensors": "export {}/run --to safetensors --output NEW",
            "export --to onnx": "export {}/run --to onnx --output NEW",
            "shrink": "shrink {}/run --prune 0.5 --quantize int8 --data digits --output NEW",
            "registry register": "registry --folder {}/models register new {}/run",
        },
    ),
    Group(
        "steps of a run",
        _steps,
        {"report": "report {}/run", "report --text": "report {}/run --text"},
    ),
    Group(
        "versions",
        _versions,
        {
            name: name.replace(" ", " --folder {}/models ")
            for name in ("registry list", "registry audit", "registry gc")
        },
    ),
]


def measured(group: Group, empty: Usage) -> dict[str, list[Usage]]:
    """Return what each command uses at each size, less an empty start."""
    usages: dict[str, list[Usage]] = {name: [] for name in group.commands}
    for times in SIZES:
        with tempfile.TemporaryDirectory(prefix="bench-") as temporary:
            group.prepare(Path(temporary), times)
            for i, (name, command) in enumerate(group.commands.items()):
                filled = (
                    command.replace("{}", temporary)
                    .replace("NEW", f"{temporary}/new{i}")
                    .replace("TIMES", str(times))
                )
                usage = run_and_measure(["-m", *f"hpcai.{filled}".split()], Path(temporary) / "log")
                usages[name].append(
                    Usage(max(0.0, usage.mb - empty.mb), max(0.0, usage.seconds - empty.seconds))
                )
    return usages


def faster(values: list[float], flat: float) -> bool:
    """Return whether the last value is above the line through the others, by more than chance.

    >>> faster([1.0, 3.0, 10.0], 0.1), faster([1.0, 9.0, 100.0], 0.1), faster([0.0, 0.0, 0.05], 0.1)
    (False, True, False)
    """
    small, medium, large = SIZES
    first_slope = max(0.0, values[1] - values[0]) / (medium - small)
    linear_growth = TOLERANCE * max(first_slope, values[1] / medium) * (large - medium)
    return values[2] - values[1] > max(flat, linear_growth)


def main() -> int:
    """Print a row of the table for each command; return 1 if one grows faster than its input."""
    parser = new_parser("sizes", __doc__)
    parser.add_argument(
        "--only",
        default="",
        help="words between commas: what grows has one of them in its name (all)",
    )
    words = parser.parse_args().only.split(",")
    wrong = 0
    with tempfile.TemporaryDirectory(prefix="bench-") as temporary:
        empty = run_and_measure(["-c", "import hpcai; hpcai.init()"], Path(temporary) / "log")
    print(f"{processor()}\nan empty start: {empty.mb:.0f} MB, {empty.seconds:.1f} s\n")
    print_header(
        "what grows", "command", "MB at 1, 3, 10 times", "seconds", "faster than the input"
    )
    for group in (group for group in GROUPS if any(word in group.grows for word in words)):
        try:
            rows = measured(group, empty)
        except (RuntimeError, subprocess.CalledProcessError) as error:
            wrong += 1
            stderr = (getattr(error, "stderr", None) or b"").decode()[-600:]
            print(f"| {group.grows} | {error} {stderr} | | | failed |", flush=True)
            continue
        for command, usages in rows.items():
            mb = [usage.mb for usage in usages]
            seconds = [usage.seconds for usage in usages]
            superlinear = []
            if faster(mb, FLAT_MB):
                superlinear.append("memory")
            if faster(seconds, FLAT_S):
                superlinear.append("time")
            if superlinear:
                wrong += 1
            figures = [
                ", ".join(f"{megabytes:.0f}" for megabytes in mb),
                ", ".join(f"{duration:.1f}" for duration in seconds),
            ]
            print_row(group.grows, command, *figures, " and ".join(superlinear) or "no")
    return int(wrong > 0)


if __name__ == "__main__":
    sys.exit(main())

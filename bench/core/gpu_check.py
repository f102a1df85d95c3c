"""`make gpu-check`: tests, bandwidths, collectives and training on this GPU, within 9 minutes.

    # writes bench/results/gpu.md and gpu.json
    python -m bench.core.gpu_check
    # on a simulated GPU: finds typos, not speeds
    python -m bench.core.gpu_check --rehearse --to /tmp

Each part runs in its own process with a time limit. A part that fails, crashes or times out is
reported as a row, and the next part runs. The exit code is 1 if a law does not hold or was not
tried.
"""

from __future__ import annotations

import contextlib
import json
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, NamedTuple

from bench.harness.cli import new_parser
from bench.harness.machine import processor
from bench.harness.output import table_header, table_row
from bench.harness.processes import MPIRUN
from hpcai.core import strict_json

ROOT = Path(__file__).parents[2]
WHOLE_S = 9 * 60 - 20
"""The total time budget, including the build that make did before (--since)."""

RANKS = "tests/comm/gpu/test_gpu_ranks.py"
LAWS = (
    "tests/ops/gpu/test_device.py",
    *(
        f"tests/cuda/test_{name}.py"
        for name in ("layers", "integers", "orthonormal", "select", "collectives", "products")
    ),
    "tests/comm/gpu/test_device.py",
    RANKS,
    "tests/train/test_device.py",
)
LAWS_OF_TRANSFERS = (
    "tests/comm/gpu/test_executor.py",
    "tests/comm/gpu/test_messages.py",
    "tests/cuda/test_payloads.py",
    "tests/cuda/test_copy.py",
    "tests/reduce/test_gpu.py",
)
LAWS_OF_MODELS = (
    *(f"tests/cuda/test_{name}.py" for name in ("16_bits", "images", "language")),
    *(f"tests/train/test_{name}.py" for name in ("queued", "tensor_cores", "language_on_gpus")),
)
MORE_LAWS = (
    "tests/compress/test_codecs.py",
    "tests/nn/test_layers.py",
    "tests/reduce",
    "tests/optim",
)
PYTEST = "-m", "pytest", "-q", "--timeout", "100", "-m", "not big"
SMALL = "-m", "hpcai.doctor.selfcheck.worker", "CUDA kernels", "--small"
MPS = "nvidia-cuda-mps-control"


class Part(NamedTuple):
    """A part of the check, which runs in its own process.

    Attributes:
        command: the arguments for this Python.
        limit_s: the time limit.
        ranks: the number of processes; 0 for one without a launcher.
        tool: an NVIDIA program without which the part is skipped.
        law: whether a failure of the part fails the check.
    """

    name: str
    command: Sequence[str]
    limit_s: int
    ranks: int = 0
    tool: Sequence[str] = ()
    law: bool = False


PARTS = (
    Part("doctor", ("-m", "hpcai.doctor", "--kernels"), 240, law=True),
    Part("kernels", ("-m", "bench.core.gpu_parts", "kernels"), 90),
    Part("laws", (*PYTEST, "-n", "4", *LAWS), 150, law=True),
    Part("laws on 2 processes", (*PYTEST, RANKS), 40, 2, law=True),
    Part("ranks as threads", ("-m", "bench.core.gpu_parts", "threads"), 40),
    Part("2 processes", ("-m", "bench.core.gpu_parts", "processes"), 50, 2),
    Part("laws of transfers", (*PYTEST, "-n", "4", *LAWS_OF_TRANSFERS), 60, law=True),
    Part("laws of models", (*PYTEST, "-n", "4", *LAWS_OF_MODELS), 90, law=True),
    Part("mlp", ("-m", "bench.core.gpu_parts", "mlp"), 50),
    Part("gpt", ("-m", "bench.core.gpu_parts", "gpt"), 80),
    Part("losses", ("-m", "bench.core.gpu_parts", "training"), 60),
    Part("4 processes", ("-m", "bench.core.gpu_parts", "processes"), 50, 4),
    Part(
        "memcheck",
        SMALL,
        90,
        tool=("compute-sanitizer", "--tool", "memcheck", "--error-exitcode", "9"),
        law=True,
    ),
    Part(
        "racecheck",
        SMALL,
        90,
        tool=("compute-sanitizer", "--tool", "racecheck", "--error-exitcode", "9"),
        law=True,
    ),
    Part("2 processes with MPS", ("-m", "bench.core.gpu_parts", "processes"), 50, 2, tool=(MPS,)),
    Part("more laws", (*PYTEST, "-n", "4", "-k", "device", *MORE_LAWS), 90, law=True),
)
"""Most valuable first: the limits add up to more than the budget."""


def main() -> int:
    """Run the parts, print the table as it grows, and write it. Returns the exit code."""
    parser = new_parser("core.gpu_check", __doc__)
    parser.add_argument(
        "--rehearse", action="store_true", help="on the simulated GPU of tests/standin, in small"
    )
    parser.add_argument("--only", help="a part's name")
    parser.add_argument(
        "--since",
        type=float,
        default=time.time(),
        help="start of the time budget, in seconds since 1970",
    )
    parser.add_argument(
        "--to", type=Path, default=ROOT / "bench/results", help="the folder of gpu.md and gpu.json"
    )
    arguments = parser.parse_args()
    chosen = [part for part in PARTS if arguments.only in (None, part.name)]
    return check(chosen, arguments.since, arguments.rehearse, arguments.to)


def check(parts: Sequence[Part], since: float, rehearse: bool, folder: Path) -> int:
    """Run parts one after the other, and write the table after each.

    Returns 1 if a law does not hold, else 0.
    """
    results = dict[str, list[dict[str, Any]]]()
    broken = False
    about = machine(rehearse)
    for part in parts:
        left_s = WHOLE_S - (time.time() - since)
        if left_s > 5:
            rows, succeeded = run(part, min(part.limit_s, left_s), rehearse)
        else:
            rows = [note_row("no time was left")]
            succeeded = False
        if part.law and not succeeded:
            broken = True
        results[part.name] = rows
        for row in rows:
            label = f"{part.name}: {row['what']}" if row["what"] else part.name
            print(f"{label}: {row['measured']}", flush=True)
        write(folder, results, time.time() - since, about)
    print(f"\n{folder / 'gpu.md'} and gpu.json are written")
    return int(broken)


def run(part: Part, limit_s: float, rehearse: bool) -> tuple[list[dict[str, Any]], bool]:
    """Return the rows of one part, and whether it ended well."""
    if part.tool and shutil.which(part.tool[0]) is None:
        return [note_row(f"{part.tool[0]} is not installed")], True
    command = [sys.executable, *part.command]
    if rehearse:
        command += SHORTER.get(part.command[1], ())
    if part.ranks:
        command = [MPIRUN, "-n", str(part.ranks), *command]
    with contextlib.ExitStack() as stack:
        env = environment(rehearse)
        # so that a hang reports an error before the part is killed
        env["HPCAI_TIMEOUT_S"] = f"{max(5, 0.6 * limit_s):.0f}"
        if part.tool == (MPS,):
            env |= stack.enter_context(sharing())
        else:
            command = [*part.tool, *command]
        code, text = output(command, env, limit_s)
    part_rows = list(rows(text))
    if code is None:
        part_rows.append(note_row(f"ended after {limit_s:.0f} s, its limit"))
    elif code:
        last = next((line for line in reversed(text.splitlines()) if line.strip()), "")
        part_rows.append(note_row(f"ended with exit code {code}: {last[:300]}"))
    if code != 0:
        print(text[-4000:], file=sys.stderr)
    return part_rows, code == 0


SHORTER = {"bench.core.gpu_parts": ("--small",), "pytest": ("-n", "0", "-m", "not long")}
"""Further options of a rehearsal, by module."""


def output(command: Sequence[str], env: dict[str, str], limit_s: float) -> tuple[int | None, str]:
    """Return a command's exit code (None on timeout) and its output."""
    with tempfile.TemporaryFile() as file:
        process = subprocess.Popen(
            command,
            cwd=ROOT,
            env=env,
            stdout=file,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        code = None
        with contextlib.suppress(subprocess.TimeoutExpired):
            code = process.wait(limit_s)
        if code is None:
            for signal_number in (
                signal.SIGTERM,
                signal.SIGKILL,
            ):  # SIGTERM lets mpirun end its ranks
                with contextlib.suppress(subprocess.TimeoutExpired, ProcessLookupError):
                    os.killpg(process.pid, signal_number)
                    process.wait(5)
        file.seek(0)
        return code, file.read().decode(errors="replace")


@contextlib.contextmanager
def sharing() -> Iterator[dict[str, str]]:
    """Run NVIDIA's MPS, and yield the variables with which processes use the GPU concurrently."""
    with tempfile.TemporaryDirectory() as folder:
        variables = {"CUDA_MPS_PIPE_DIRECTORY": folder, "CUDA_MPS_LOG_DIRECTORY": folder}
        subprocess.run([MPS, "-d"], env=os.environ | variables, check=False)
        try:
            yield variables
        finally:
            subprocess.run(
                [MPS],
                input=b"quit\n",
                env=os.environ | variables,
                check=False,
                stdout=subprocess.DEVNULL,
            )


def environment(rehearse: bool) -> dict[str, str]:
    """Return the parts' environment. A rehearsal has a simulated GPU."""
    env = {name: value for name, value in os.environ.items() if name != "OPENBLAS_CORETYPE"}
    env |= {
        "HPCAI_CUPY": "real",
        "OMPI_ALLOW_RUN_AS_ROOT": "1",
        "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
        "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
    }
    paths = [str(ROOT), *env.get("PYTHONPATH", "").split(":")]
    if rehearse:
        paths.insert(0, str(ROOT / "tests/standin"))
    env["PYTHONPATH"] = ":".join(filter(None, paths))
    return env


def note_row(text: str) -> dict[str, Any]:
    """Return a row about a part as a whole."""
    return {"what": "", "measured": text, "target": "", "good": None}


def rows(text: str) -> Iterator[dict[str, Any]]:
    """Yield the rows in a part's output.

    These are the rows of gpu_parts.py, the doctor's results, pytest's failures and last line,
    and compute-sanitizer's summary.
    """
    for line in text.splitlines():
        if line.startswith('{"what"'):
            yield json.loads(line)
        elif re.match(r"(FAILED|ERROR) tests/|  FAILED ", line):
            yield note_row(line[:300]) | {"good": False}
        elif re.search(r"\d cases pass|  not available: ", line):
            yield note_row(line)
        elif re.match(
            r"=* ?\d+ (passed|failed|skipped|error).* in |=+ (ERROR SUMMARY|RACECHECK SUMMARY)",
            line,
        ):
            yield note_row(line.strip("= "))


def write(
    folder: Path, results: dict[str, list[dict[str, Any]]], spent_s: float, about: str
) -> None:
    """Write the table as Markdown and as JSON."""
    folder.mkdir(parents=True, exist_ok=True)
    lines = ["# On a GPU", "", f"`make gpu-check`, {spent_s:.0f} s. {about}", ""]
    lines += [table_header("part", "what", "measured", "target", "")]
    for name, parts in results.items():
        for row in parts:
            mark = {True: "yes", False: "**no**", None: ""}[row["good"]]
            lines.append(
                table_row(name, row["what"], row["measured"].replace("|", "/"), row["target"], mark)
            )
    (folder / "gpu.md").write_text("\n".join(lines) + "\n")
    (folder / "gpu.json").write_text(
        strict_json.dumps({"machine": about, "seconds": round(spent_s), "parts": results}, indent=1)
        + "\n"
    )


def gpu_name() -> str:
    """Return the name, driver and memory of each GPU."""
    query = ["nvidia-smi", "--query-gpu=name,driver_version,memory.total", "--format=csv,noheader"]
    if shutil.which(query[0]):
        done = subprocess.run(query, capture_output=True, text=True, check=False)
        if done.returncode == 0:
            return "; ".join(done.stdout.strip().splitlines())
    return "no nvidia-smi"


def machine(rehearse: bool) -> str:
    """Describe the GPU, its driver, the processor and the versions."""
    gpu = "a simulated GPU: times mean nothing" if rehearse else gpu_name()
    versions = [
        f"{name} {release}"
        for name in ("cupy-cuda13x", "cupy-cuda12x", "torch", "mpi4py")
        if (release := installed(name))
    ]
    return f"{gpu}; {processor()}; {', '.join(versions)}; {platform.system()} {platform.release()}"


def installed(name: str) -> str:
    """Return the version of a package; empty if it is not there."""
    try:
        return version(name)
    except PackageNotFoundError:
        return ""


if __name__ == "__main__":
    sys.exit(main())

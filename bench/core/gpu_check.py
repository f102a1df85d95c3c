"""`make gpu-check`: tests, bandwidths, collectives and training on this GPU, within 30 minutes.

    # writes build/gpu-check/gpu.md and gpu.json
    python -m bench.core.gpu_check
    # on a simulated GPU: finds typos, not speeds
    python -m bench.core.gpu_check --rehearse
    # only your own programs, each under mpirun -n 2
    python -m bench.core.gpu_check --programs FOLDER --program-ranks 2 --only '*.py'

Each part runs in its own process with a time limit. A part that fails, crashes or times out is
reported as a row, and the next part runs. The exit code is 1 if a law does not hold. What could not
be tried, for lack of a package, a GPU or time, is listed and is no failure.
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
from fnmatch import fnmatchcase
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from bench.core import gpu_rehearsal
from bench.core.gpu_kernels import NOT_TRIED
from bench.harness.cli import new_parser
from bench.harness.machine import processor
from bench.harness.output import table_header, table_row
from bench.harness.processes import MPIRUN
from hpcai.common import strict_json

ROOT = Path(__file__).parents[2]
WHOLE_S = 30 * 60
"""The time budget. It leaves out the installation, whose time depends on the network."""

END_S = 10
"""The time that ending a part may take."""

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
# zarr's plugin would import cupy before the tests are set up.
PYTEST = "-m", "pytest", "-v", "-rfEs", "-pno:zarr", "--timeout", "100", "-m", "not big"
SMALL = "-m", "hpcai.doctor.selfcheck.worker", "CUDA kernels", "--small"
HOOK = "-m", "hpcai.torch", "bench/core/gpu_hook.py"
PROGRAMS = "-m", "bench.core.gpu_programs"
PACKAGES = "cupy-cuda13x", "cupy-cuda12x", "nvidia-cudnn-frontend", "torch", "mpi4py"
MPS = "nvidia-cuda-mps-control"

# NCCL refuses two ranks on one GPU of a host. If each has its own NCCL_HOSTID, here its process ID,
# NCCL should take them for two hosts, and connect them by sockets. No GPU has confirmed this yet.
OWN_HOST_ID = "sh", "-c", 'NCCL_HOSTID=host$$ exec "$@"', "sh"
AS_HOSTS = {
    "NCCL_SOCKET_IFNAME": "lo",
    "NCCL_IB_DISABLE": "1",
    "NCCL_P2P_DISABLE": "1",
    "NCCL_SHM_DISABLE": "1",
    "HPCAI_RANKS_PER_NODE": "1",
}

USER_PROGRAM_S = 120
"""The time limit of each program of --programs."""


class Part(NamedTuple):
    """A part of the check, which runs in its own process.

    Attributes:
        command: the arguments for this Python.
        limit_s: its share of the budget. It may also take time that no later part needs.
        ranks: the number of processes; 0 for one without a launcher.
        tool: an NVIDIA program without which the part is skipped.
        law: whether a failure of the part fails the check.
        package: a Python package without which the part is skipped.
        as_hosts: whether each rank acts as a host, so that NCCL lets the ranks share a GPU.
    """

    name: str
    command: Sequence[str]
    limit_s: int
    ranks: int = 0
    tool: Sequence[str] = ()
    law: bool = False
    package: str = ""
    as_hosts: bool = False


FIRST_PARTS = (
    Part("cupy programs", (*PROGRAMS, "cupy"), 80, 2, law=True),
    Part("kernels", ("-m", "bench.core.gpu_parts", "kernels"), 60),
    Part("NCCL by sockets", (*PROGRAMS, "nccl"), 50, 2, law=True, as_hosts=True),
    Part("DDP with the hook", HOOK, 60, 2, law=True, package="torch"),
    Part("2 processes", ("-m", "bench.core.gpu_parts", "processes"), 50, 2),
)
"""The first five minutes: one short look at each thing that a simulated GPU cannot show."""

LATER_PARTS = (
    Part("PyTorch programs", (*PROGRAMS, "torch"), 40, 2, law=True, package="torch"),
    Part("DDP by sockets", HOOK, 50, 2, law=True, package="torch", as_hosts=True),
    Part("cuDNN", ("-m", "bench.core.gpu_parts", "cudnn"), 60, law=True),
    Part("gpt", ("-m", "bench.core.gpu_parts", "gpt"), 80),
    Part("doctor", ("-m", "hpcai.doctor", "--kernels"), 300, law=True),
    Part("laws", (*PYTEST, "-n", "4", *LAWS), 140, law=True),
    Part("laws on 2 processes", (*PYTEST, RANKS), 40, 2, law=True),
    Part("ranks as threads", ("-m", "bench.core.gpu_parts", "threads"), 30),
    Part("laws of transfers", (*PYTEST, "-n", "4", *LAWS_OF_TRANSFERS), 60, law=True),
    Part("laws of models", (*PYTEST, "-n", "4", *LAWS_OF_MODELS), 90, law=True),
    Part("mlp", ("-m", "bench.core.gpu_parts", "mlp"), 40),
    Part("losses", ("-m", "bench.core.gpu_parts", "training"), 50),
    Part("4 processes", ("-m", "bench.core.gpu_parts", "processes"), 40, 4),
    Part(
        "memcheck",
        SMALL,
        70,
        tool=("compute-sanitizer", "--tool", "memcheck", "--error-exitcode", "9"),
        law=True,
    ),
    Part(
        "racecheck",
        SMALL,
        70,
        tool=("compute-sanitizer", "--tool", "racecheck", "--error-exitcode", "9"),
        law=True,
    ),
    Part("2 processes with MPS", ("-m", "bench.core.gpu_parts", "processes"), 40, 2, tool=(MPS,)),
    Part("more laws", (*PYTEST, "-n", "4", "-k", "device", *MORE_LAWS), 80, law=True),
)
"""Most valuable first, since --minutes may leave no time for the last ones."""

PARTS = (*FIRST_PARTS, *LATER_PARTS)


def user_programs(folder: Path, ranks: int) -> list[Part]:
    """Return a part for each Python file of a folder, except helpers, whose names begin with _."""
    parts = []
    for path in sorted(folder.resolve().glob("[!_]*.py")):
        imports_torch = re.search(rb"^\s*(import|from) torch\b", path.read_bytes(), re.MULTILINE)
        package = "torch" if imports_torch else ""
        command = "-u", str(path)  # unbuffered, so that a program that hangs shows how far it got
        parts.append(Part(path.name, command, USER_PROGRAM_S, ranks, law=True, package=package))
    return parts


def main() -> int:
    """Run the parts, print the table as it grows, and write it. Returns the exit code."""
    parser = new_parser("core.gpu_check", __doc__)
    parser.add_argument(
        "--rehearse", action="store_true", help="on the simulated GPU of tests/standin, in small"
    )
    parser.add_argument("--only", default="*", help="a part's name, or a pattern such as 'laws*'")
    parser.add_argument("--programs", type=Path, help="a folder of further programs to run")
    parser.add_argument(
        "--program-ranks", type=int, default=0, help="start them by mpirun on so many ranks"
    )
    parser.add_argument("--minutes", type=float, help="the time budget: 30, or 60 for a rehearsal")
    parser.add_argument(
        "--since",
        type=float,
        default=time.time(),
        help="start of the time budget, in seconds since 1970",
    )
    parser.add_argument(
        "--to",
        type=Path,
        default=ROOT / "build/gpu-check",
        help="the folder of gpu.md and gpu.json",
    )
    arguments = parser.parse_args()
    programs = []
    if arguments.programs:
        programs = user_programs(arguments.programs, arguments.program_ranks)
        if not programs:
            parser.error(f"expected a folder with Python files, got {arguments.programs}")
    parts = [*FIRST_PARTS, *programs, *LATER_PARTS]
    chosen = [part for part in parts if fnmatchcase(part.name, arguments.only)]
    if not chosen:
        names = ", ".join(part.name for part in parts)
        parser.error(f"expected one of the parts {names}; got {arguments.only!r}")
    # A first rehearsal compiles each kernel for the CPU.
    budget_s = WHOLE_S * (1 + arguments.rehearse) + len(programs) * (USER_PROGRAM_S + END_S)
    if arguments.minutes:
        budget_s = 60 * arguments.minutes
    return check(chosen, arguments.since, arguments.rehearse, arguments.to, budget_s)


def check(
    parts: Sequence[Part], since: float, rehearse: bool, folder: Path, budget_s: float = WHOLE_S
) -> int:
    """Run parts one after the other, and write the table after each.

    Returns 1 if a law does not hold, else 0.
    """
    results = dict[str, list[dict[str, Any]]]()
    broken = []
    about = machine(rehearse)
    print(about, flush=True)
    for number, part in enumerate(parts):
        began = time.time()
        left_s = budget_s - END_S - (began - since)
        reserved_s = sum(later.limit_s + END_S for later in parts[number + 1 :])
        limit_s = min(left_s, max(part.limit_s, left_s - reserved_s))
        rows, succeeded = run(part, limit_s, rehearse)
        if part.law and not succeeded:
            broken.append(part.name)
        results[part.name] = rows
        print(f"\n{part.name}, {time.time() - began:.0f} s", flush=True)
        for row in rows:
            print(f"  {text_of(row)}", flush=True)
        write(folder, results, time.time() - since, about, rehearse)
    print("\nNot tried:", *not_tried(results) or ["nothing"], sep="\n  ")
    verdict = f"FAILED: {', '.join(broken)}" if broken else "all laws that were tried hold"
    print(f"\n{title(rehearse)}: {verdict}. {folder / 'gpu.md'} and gpu.json are written")
    return int(bool(broken))


def obstacle(part: Part, limit_s: float, rehearse: bool) -> str:
    """Return why a part cannot be tried; empty if it can."""
    if limit_s < min(part.limit_s, END_S):
        return "no time was left"
    if part.tool and rehearse:
        return f"{part.tool[0]} needs a real GPU"
    if part.tool and shutil.which(part.tool[0]) is None:
        return f"{part.tool[0]} is not installed"
    if part.package and not installed(part.package):
        return f"{part.package} is not installed"
    return ""


def run(part: Part, limit_s: float, rehearse: bool) -> tuple[list[dict[str, Any]], bool]:
    """Return the rows of one part, and False if it failed."""
    if reason := obstacle(part, limit_s, rehearse):
        return [note_row(NOT_TRIED + reason)], True
    command = [sys.executable, *part.command]
    env = environment()
    if rehearse:
        command = [sys.executable, *gpu_rehearsal.shortened(part.command)]
        try:
            env |= gpu_rehearsal.variables(with_torch=part.package == "torch")
        except pytest.skip.Exception as skipped:
            return [note_row(f"{NOT_TRIED}{skipped}")], True
    if part.as_hosts:
        command = [*OWN_HOST_ID, *command]
        env |= AS_HOSTS | (gpu_rehearsal.AS_HOSTS if rehearse else {})
    if part.ranks:
        command = [MPIRUN, "-n", str(part.ranks), *command]
    with contextlib.ExitStack() as stack:
        # so that a hang reports an error before the part is killed
        env["HPCAI_TIMEOUT_S"] = f"{max(5, 0.6 * max(limit_s, part.limit_s)):.0f}"
        if part.tool == (MPS,):
            env |= stack.enter_context(sharing())
        else:
            command = [*part.tool, *command]
        code, text = output(command, env, limit_s)
    part_rows = list({text_of(row): row for row in rows(text)}.values())  # ranks repeat lines
    all_good = all(row["good"] is not False for row in part_rows)
    if code is None and limit_s < part.limit_s:
        return [*part_rows, note_row(f"{NOT_TRIED}no time was left for the rest")], all_good
    last = next((line for line in reversed(text.splitlines()) if line.strip()), "")
    if code is None:
        part_rows.append(note_row(f"ended after {limit_s:.0f} s, its limit"))
    elif code:
        part_rows.append(note_row(f"ended with exit code {code}: {last[:300]}"))
    elif not part_rows:
        part_rows.append(note_row(last[:300] or "ended with exit code 0") | {"good": True})
    if code != 0:
        print(text[-4000:], file=sys.stderr)
    return part_rows, code == 0 and all_good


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
                    process.wait(END_S / 2)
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


def environment() -> dict[str, str]:
    """Return the parts' environment."""
    env = {name: value for name, value in os.environ.items() if name != "OPENBLAS_CORETYPE"}
    env |= {
        "HPCAI_CUPY": "real",
        "OMPI_ALLOW_RUN_AS_ROOT": "1",
        "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
        "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
    }
    paths = [str(ROOT), *env.get("PYTHONPATH", "").split(":")]
    env["PYTHONPATH"] = ":".join(filter(None, paths))
    return env


def note_row(text: str) -> dict[str, Any]:
    """Return a row about a part as a whole."""
    return {"what": "", "measured": text, "target": "", "good": None}


def rows(text: str) -> Iterator[dict[str, Any]]:
    """Yield the rows in a part's output.

    These are the rows of gpu_parts.py, the doctor's results, pytest's failures, skips and last
    line, and compute-sanitizer's summary.
    """
    for line in text.splitlines():
        if line.startswith('{"what"'):
            yield json.loads(line)
        elif re.search(r"(FAILED|ERROR) tests/|^tests/.* (FAILED|ERROR)\b|^  FAILED ", line):
            yield note_row(line[:300]) | {"good": False}
        elif match := re.match(r"(.*?) +not available: (.*)", line):
            yield note_row(NOT_TRIED + match[2]) | {"what": match[1]}
        elif match := re.match(r"SKIPPED \[\d+\] ([^:]+)[:\d]* (.*)", line):
            yield note_row(NOT_TRIED + match[2]) | {"what": f"some of {match[1]}"}
        elif re.search(r"\d cases pass", line):
            yield note_row(line)
        elif re.match(
            r"=* ?\d+ (passed|failed|skipped|error).* in |=+ (ERROR SUMMARY|RACECHECK SUMMARY)",
            line,
        ):
            yield note_row(line.strip("= "))


def text_of(row: dict[str, Any]) -> str:
    """Return a row as one line."""
    return ": ".join(filter(None, (row["what"], row["measured"])))


def not_tried(results: dict[str, list[dict[str, Any]]]) -> list[str]:
    """Return what could not be tried, and why."""
    return [
        f"{name}: {text_of(row).replace(NOT_TRIED, '')}"
        for name, part_rows in results.items()
        for row in part_rows
        if row["measured"].startswith(NOT_TRIED)
    ]


def title(rehearse: bool) -> str:
    return "On a SIMULATED GPU" if rehearse else "On a GPU"


def write(
    folder: Path,
    results: dict[str, list[dict[str, Any]]],
    spent_s: float,
    about: str,
    rehearse: bool,
) -> None:
    """Write the table as Markdown and as JSON."""
    folder.mkdir(parents=True, exist_ok=True)
    lines = [f"# {title(rehearse)}", "", f"`make gpu-check`, {spent_s:.0f} s. {about}", ""]
    lines += [table_header("part", "what", "measured", "target", "")]
    for name, parts in results.items():
        for row in parts:
            mark = {True: "yes", False: "**no**", None: ""}[row["good"]]
            lines.append(
                table_row(name, row["what"], row["measured"].replace("|", "/"), row["target"], mark)
            )
    if left_out := not_tried(results):
        lines += ["", "## Not tried", "", *(f"- {line}" for line in left_out)]
    (folder / "gpu.md").write_text("\n".join(lines) + "\n")
    record = {
        "machine": about,
        "simulated": rehearse,
        "seconds": round(spent_s),
        "parts": results,
        "not_tried": left_out,
    }
    (folder / "gpu.json").write_text(strict_json.dumps(record, indent=1) + "\n")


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
    gpu = (
        "a simulated GPU: a sample of the cases, and times mean nothing" if rehearse else gpu_name()
    )
    versions = [f"{name} {release}" for name in PACKAGES if (release := installed(name))]
    return f"{gpu}; {processor()}; {', '.join(versions)}; {platform.system()} {platform.release()}"


def installed(name: str) -> str:
    """Return the version of a package; empty if it is not there."""
    try:
        return version(name)
    except PackageNotFoundError:
        return ""


if __name__ == "__main__":
    sys.exit(main())

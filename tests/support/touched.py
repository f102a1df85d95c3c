"""Chooses the tests of a change, and runs them.

    python -m tests.support.touched [--slow] [BASE]

For `make check` these are the quick tests of the packages that the change touches, and all tests
of the test files and pages that it touches. For `make test-slow` they are the slow tests of these
packages, and the long checks of `SUBJECTS`.

The change is all that differs from the commit BASE. By default that is the branch's upstream, or
HEAD if it has none. If nothing differs, the change is the last commit.
"""

import argparse
import shlex
import subprocess
import sys
from pathlib import Path

from tests.support import in_turn, pages
from tests.support.pages import ROOT

USERS_OF_KERNELS = {
    "node": ("comm",),
    "network": ("comm",),
    "gpu": ("comm",),
    "fold": ("ops", "comm"),
    "codecs": ("ops", "compress", "reduce"),
    "layers": ("ops", "nn"),
    "inference": ("ops", "tools/inference"),
    "base": ("ops", "comm"),
    "python": ("ops", "common"),
}
"""For each folder of kernels/cpu, the packages whose tests cover it."""

SUBJECTS = {
    "tsan": "kernels/cpu/node kernels/cpu/base",
    "asan": "kernels/cpu kernels/include",
    "gpu-histories": "hpcai/comm/gpu kernels/cpu/gpu",
    "fuzz-inputs": "hpcai/data hpcai/checkpoint hpcai/train/options hpcai/submit",
    "fuzz": "hpcai/comm/algorithms hpcai/comm/executors hpcai/comm/transport/shared_memory "
    "kernels/cpu/node kernels/cpu/network kernels/cpu/fold",
    "resume-checks": "hpcai/torch/resume_check hpcai/torch/frameworks",
    "with-openmpi-torture-kills": "hpcai/comm/jobs hpcai/train/optional/elastic",
    "with-openmpi-torture-freezes": "hpcai/comm/watchdog hpcai/train/optional/elastic",
    "with-openmpi-torture-strategies": "hpcai/strategies",
    "with-openmpi-torture-histories": "hpcai/comm/jobs hpcai/comm/transport/shared_memory "
    "hpcai/checkpoint hpcai/run",
    "with-openmpi-serve-torture": "hpcai/tools/serve",
}
"""For each long check of release.mk, the folders whose change makes it run."""

NO_TESTS = 5
"""The exit code of pytest if it has selected nothing."""

NAMES = ("--name-only", "--no-renames")


def git(root: Path, *words: str) -> list[str]:
    """Return the lines that git prints; none if it fails."""
    done = subprocess.run(["git", *words], cwd=root, capture_output=True, text=True)
    return done.stdout.splitlines() if done.returncode == 0 else []


def files_since(commit: str, root: Path) -> list[str]:
    """Return the paths that differ from a commit, also new, moved and deleted ones."""
    new = git(root, "ls-files", "--others", "--exclude-standard")
    return git(root, "diff", *NAMES, commit) + new


def changed_files(base: str | None, root: Path = ROOT) -> list[str]:
    """Return the paths of the change."""
    if base and not git(root, "rev-parse", "--verify", "--quiet", f"{base}^{{commit}}"):
        sys.exit(f"BASE: expected a commit or a branch, got {base}")
    (since,) = git(root, "merge-base", "HEAD", base or "@{upstream}") or ["HEAD"]
    return files_since(since, root) or ([] if base else git(root, "show", *NAMES, "--format="))


def tests_of(path: str) -> list[str]:
    """Return pytest's names for the tests that cover a file; they need not exist."""
    match Path(path).parts:
        case ("hpcai" | "tests", "tools", package, _, *_) if "/test_" not in path:
            return [f"tests/tools/{package}"]
        case ("tests", "support", package, _, *_) if (ROOT / "tests/tools" / package).is_dir():
            return [f"tests/tools/{package}"]
        case ("hpcai", "checkpoint" | "data" | "train" as package, _, *_):  # they read stored runs
            return [f"tests/{package}", "tests/released"]
        case ("hpcai", package, _, *_) | ("tests", "support", package, _, *_):
            return [f"tests/{package}"]
        case ("hpcai", _):
            return ["tests/test_interface.py", "tests/test_main.py"]
        case ("tests", *_, name) if name.startswith("test_"):
            return [path]
        case ("tests", "standin", *_):
            return ["tests/test_standin.py"]
        case ("tests", package, _, *_):
            return [f"tests/{package}"]
        case ("kernels", "cpu", folder, _):
            return [f"tests/{package}" for package in USERS_OF_KERNELS.get(folder, ["ops"])]
        case ("kernels", "cuda" | "include", *_):
            return ["tests/ops", "tests/cuda"]
        case ("bench", *_) if path.endswith(".py"):
            return ["tests/bench"]
        case ("README.md",):
            return ["tests/test_readme.py", "tests/test_pages.py::test_readme_runs"]
        case ("docs", *_) if ROOT / path in pages.pages() and pages.programs(ROOT / path):
            return [f"tests/test_pages.py::test_a_page_runs[{path}]"]
        case ("examples", *_):
            return ["tests/test_pages.py::test_an_example_runs_on_two_ranks"]
        case ("slurm", *_):
            return ["tests/submit"]
        case ("containers" | "spack" as folder, *_):
            return [f"tests/test_{folder}.py"]
    return []


def existing_tests_of(paths: list[str]) -> set[str]:
    """Return pytest's names for the tests that cover these files."""
    found = {tests for path in paths for tests in tests_of(path)}
    return {name for name in found if (ROOT / name.partition("::")[0]).exists()}


def slow_commands(paths: list[str], jobs: int) -> dict[str, str]:
    """Return the shell commands of `make test-slow` after a change of these files, by name."""
    # One process runs a whole file, since the tests of many files share a costly launch.
    pytest = f"pytest -n {jobs} --dist loadfile"
    ways = {
        "": f"{pytest} -m 'slow and not open_mpi and not big'",
        " on 4 ranks": "mpirun -n 4 pytest -m 'slow and not big'",
        " under Open MPI": f'PATH="$PWD/.venv-openmpi/bin:$PATH" {pytest} -m open_mpi',
    }
    found = existing_tests_of(paths)
    commands = {}
    for tests in sorted(found):
        if any(str(folder) in found for folder in Path(tests).parents):
            continue
        for way, start in ways.items():
            commands[tests + way] = f"{start} -q {shlex.quote(tests)} || [ $? = {NO_TESTS} ]"

    code = [Path(path) for path in paths if not path.endswith(".md")]
    for target, folders in SUBJECTS.items():
        if any(path.is_relative_to(folder) for path in code for folder in folders.split()):
            commands[target] = f"make {target}"
    return commands


def run_quick(paths: list[str]) -> int:
    """Run the tests of `make check`, those marked `mpi` on 2 ranks, and return the exit code."""
    found = existing_tests_of(paths)
    if not found:
        print("The change touches no package.")
    folders = {path for path in found if (ROOT / path).is_dir()}
    levels = {"not slow": folders, "not open_mpi and not big": found - folders}
    for level, tests in levels.items():
        options = ["-q", "-m", level, *sorted(tests)]
        alone = ["pytest", "-n", "2", "--dist", "worksteal", *options]
        launched = ["mpirun", "-n", "2", "pytest", *options]
        for command in (alone, launched) if tests else ():
            print(shlex.join(command), flush=True)
            if (code := subprocess.call(command, cwd=ROOT)) not in (0, NO_TESTS):
                return code
    return 0


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.support.touched")
    parser.add_argument("base", nargs="?", help="the commit after which the change begins")
    parser.add_argument("--slow", action="store_true", help="run the slow tests")
    parser.add_argument("--jobs", type=int, default=3, help="processes of pytest for slow tests")
    options = parser.parse_args()
    paths = changed_files(options.base)
    if not options.slow:
        return run_quick(paths)
    commands = slow_commands(paths, options.jobs)
    print(f"The change calls for: {', '.join(commands) or 'no slow test'}", flush=True)
    return in_turn.run(commands, Path("build/test-slow"))


if __name__ == "__main__":
    sys.exit(main())

"""The last part of `make check`: runs the quick tests of the packages that a change touches, and
all tests of the test files and pages that it touches.

    python -m tests.support.touched [BASE]

The change is all that differs from the commit BASE. By default that is the branch's upstream, or
HEAD if it has none. If nothing differs, the change is the last commit.
"""

import shlex
import subprocess
import sys
from pathlib import Path

from tests.support import pages
from tests.support.record import ROOT, git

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

NO_TESTS = 5
"""The exit code of pytest if it has selected nothing."""

NAMES = ("--name-only", "--no-renames")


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
        case ("hpcai", package, _, *_) | ("tests", "support", package, _, *_):
            return [f"tests/{package}"]
        case ("hpcai", _):
            return ["tests/released", "tests/test_main.py"]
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


def main(base: str | None = None) -> int:
    """Run the tests, those marked `mpi` on 2 ranks, and return the exit code."""
    found = {tests for path in changed_files(base) for tests in tests_of(path)}
    found = {path for path in found if (ROOT / path.partition("::")[0]).exists()}
    if not found:
        print("The change touches no package.")
    folders = {path for path in found if (ROOT / path).is_dir()}
    levels = {"not slow": folders, "not open_mpi and not big": found - folders}
    for level, paths in levels.items():
        options = ["-q", "-m", level, *sorted(paths)]
        alone = ["pytest", "-n", "2", "--dist", "worksteal", *options]
        launched = ["mpirun", "-n", "2", "pytest", *options]
        for command in (alone, launched) if paths else ():
            print(shlex.join(command), flush=True)
            if (code := subprocess.call(command, cwd=ROOT)) not in (0, NO_TESTS):
                return code
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

"""Decides whether a row of the record still speaks of today's code.

A row is *stale* if its tests, the package that they test or the kernels have changed since it
passed. A stale row counts for no release.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable
from pathlib import Path

from tests.support import touched
from tests.support.record import PARTS_FILE, RECORD, Row, git

WRITTEN_BY_REST = {RECORD, "docs/limits.md", "docs/bridges/packages.md"}
"""`make rest` writes them, so they are no change to what it tests."""

_KERNELS = "hpcai/common hpcai/ops hpcai/comm hpcai/compress hpcai/reduce hpcai/optim hpcai/nn"
_RESUMES = "hpcai/torch hpcai/run"
_TORTURE = "hpcai/comm hpcai/train hpcai/strategies hpcai/run hpcai/checkpoint"

SUBJECTS_OF_PARTS = {
    "compilers": f"{_KERNELS} tests/support/compilers.sh",
    "asan": f"{_KERNELS} hpcai/data",
    "tsan": "",
    "volta-test": f"{_KERNELS} tests/cuda/test_nvidia.py",
    "numba-cuda-test": f"{_KERNELS} tests/compress/test_numba_cuda.py",
    "gpu-histories": f"{_KERNELS} tests/support/histories",
    "cudnn-test": f"{_KERNELS} tests/cuda/test_real_cudnn.py",
    "cuda-install-test": f"{_KERNELS} pyproject.toml tests/support/cuda_libraries.py",
    "resolve-test": "pyproject.toml tests/test_install.py",
    "torch-versions": "hpcai/torch hpcai/comm",
    "older-frameworks": _RESUMES,
    "stock-programs": f"{_RESUMES} hpcai/submit",
    "fsdp-packages": "hpcai/torch hpcai/comm tests/torch/test_sharded.py",
    "zoo": "hpcai/torch hpcai/comm tests/zoo",
    "zoo-resumes": f"{_RESUMES} tests/zoo",
    "resume-checks": f"{_RESUMES} tests/torch/test_resume_verdicts.py",
    "requeued-programs": f"{_RESUMES} hpcai/submit tests/zoo",
    "slurm-24": f"{_RESUMES} hpcai/submit tests/submit/test_preemption.py",
    "torch-suite": "hpcai/torch hpcai/comm tests/torch/suite.py",
    "deepspeed-test": "hpcai/torch hpcai/comm tests/torch/test_deepspeed.py",
    "fuzz": "hpcai/comm tests/comm/calls/test_fuzz.py tests/comm/executors/test_executors.py",
    "fuzz-inputs": "hpcai tests/support/fuzz_inputs",
    "dist": "hpcai setup.py pyproject.toml tests/support/dist.py",
    "with-openmpi-serve-torture": "hpcai/comm hpcai/tools tests/tools/serve",
    "with-openmpi-torture-kills": f"{_TORTURE} tests/support/torture.py",
    "with-openmpi-torture-freezes": f"{_TORTURE} tests/support/torture.py",
    "with-openmpi-torture-strategies": f"{_TORTURE} tests/support/torture.py",
    "with-openmpi-torture-histories": _TORTURE,
}
"""The packages that a part tests, and its own tests. The other parts test all of hpcai/, by
files that have their own rows."""


def changes_since(commit: str, root: Path) -> set[str]:
    """Return the files that differ from a commit, also those that are not committed."""
    return set(touched.files_since(commit, root)) - WRITTEN_BY_REST


def subjects(row: Row, root: Path) -> list[str]:
    """Return the files and folders whose change makes a row stale."""
    if row.is_part:
        return [*SUBJECTS_OF_PARTS.get(row.name, "hpcai").split(), "kernels"]
    package = f"hpcai/{Path(row.name).parts[1]}"
    # Tests without a package of their name, such as those of pages or of releases, test them all.
    return [row.name, package if (root / package).is_dir() else "hpcai", "kernels"]


def first_change(row: Row, changes: Iterable[str], root: Path) -> str | None:
    """Return one of these changed paths that makes the row stale, or None."""
    own = tuple(f"{subject}/" for subject in subjects(row, root))
    for path in sorted(changes):
        is_subject = f"{path}/".startswith(own) and not path.endswith(".md")
        # Also a helper of these tests, or a page that they run.
        if is_subject or f"{row.name}/".startswith(_tests_of(path)):
            return path
        if path == PARTS_FILE and row.is_part and row.commit:
            before = "\n".join(git(root, "show", f"{row.commit}:{path}"))
            if _rule(row.name, before) != _rule(row.name, (root / path).read_text()):
                return path
    return None


@functools.cache
def _tests_of(path: str) -> tuple[str, ...]:
    return tuple(f"{name.partition('::')[0]}/" for name in touched.tests_of(path))


def _rule(part: str, makefile: str) -> list[str]:
    """Return the lines of the paragraphs that define a part, without comments."""
    target = re.escape(part.removeprefix("with-openmpi-"))
    is_rule = re.compile(rf"^(?:[\w-]+ )*{target}(?: [\w-]+)*:", re.MULTILINE).search
    paragraphs = filter(is_rule, makefile.split("\n\n"))
    return [line for text in paragraphs for line in text.splitlines() if not line.startswith("#")]

"""Counts a rank's calls on file names with strace."""

import re
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

STRACE = ("strace", "--follow-forks", "--seccomp-bpf", "--trace=%file", "--output")
"""The name of the output file follows."""

CHANGING = (
    "mkdir",
    "rename",
    "unlink",
    "rmdir",
    "link",
    "symlink",
    "chmod",
    "fchmod",
    "utime",
    "creat",
    "truncate",
    "mknod",
)


class FileCall(NamedTuple):
    """A system call and the path that it was given."""

    name: str
    path: str
    writes: bool


def require_strace():
    """Skip the test unless strace is installed and may trace."""
    if (
        not shutil.which("strace")
        or subprocess.run([*STRACE, "/dev/null", "true"], capture_output=True).returncode
    ):
        pytest.skip("strace is not installed, or may not trace")


def calls_below(trace, *folders):
    """Return the calls of a trace whose path is in one of the folders."""
    prefixes = tuple(
        {f"{form}/" for folder in folders for form in (folder, Path(folder).resolve())}
    )
    calls = []
    for line in Path(trace).read_text(errors="replace").splitlines():
        match = re.match(r'\d+ +(\w+)\((?:\w+, )?"([^"]+)"', line)
        if match and f"{match[2]}/".startswith(prefixes):
            writes = match[1].startswith(CHANGING) or bool(
                re.search("O_WRONLY|O_RDWR|O_CREAT", line)
            )
            calls.append(FileCall(match[1], match[2], writes))
    return calls

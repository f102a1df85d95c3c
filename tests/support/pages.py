"""README's and the docs' pages: their blocks of code, and how a page is run."""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from tests.support.command import console_script, environment

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
MARKS = ("not run", "file")


class Block(NamedTuple):
    """A code block of a page.

    mark and value come from a comment above it: "not run: REASON" or "file: NAME".
    """

    language: str
    text: str
    mark: str
    value: str


_BLOCK = re.compile(
    r"(?:<!-- (?P<mark>[a-z ]+): (?P<value>[^\n]+) -->\n+)?^```(?P<language>\w+)\n(?P<text>.*?)^```$",
    re.DOTALL | re.MULTILINE,
)


def pages():
    """README and all pages with code that runs."""
    paths = [ROOT / "README.md", *sorted(DOCS.rglob("*.md"))]
    return [path for path in paths if path.exists()]


def blocks(path):
    """Return the Python and shell blocks of a page, in order."""
    parsed = [
        Block(match["language"], match["text"], match["mark"] or "", match["value"] or "")
        for match in _BLOCK.finditer(path.read_text())
    ]
    return [block for block in parsed if block.language in ("python", "shell")]


def programs(path):
    """Return a page's programs: consecutive Python blocks form one program, and each shell block is
    one.

    A file that the page shows is returned as ("file", (name, text)).
    """
    runnable = []
    for block in blocks(path):
        if block.mark == "not run":
            continue
        if block.mark == "file":
            runnable.append(("file", (block.value, block.text)))
        elif block.language == "python" and runnable and runnable[-1][0] == "python":
            runnable[-1] = ("python", f"{runnable[-1][1]}\n{block.text}")
        else:
            runnable.append((block.language, block.text))
    return runnable


def run_page(path, folder):
    """Run a page in `folder`. Return the program that failed with its output, or ""."""
    for kind, source in programs(path):
        if kind == "file":
            (folder / source[0]).write_text(source[1])
            continue
        (folder / "page.py").write_text(source)
        command = (
            [sys.executable, "page.py"]
            if kind == "python"
            else ["bash", "-euo", "pipefail", "-c", source]
        )
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=250, env=with_this_python(), cwd=folder
        )
        if done.returncode:
            return (
                f"{source}\n"
                f"ended with {done.returncode}\n"
                f"{done.stdout[-2000:]}\n"
                f"{done.stderr[-4000:]}"
            )
    return ""


def with_this_python():
    """Return an environment in which `python`, `hpcai` and `mpirun` are this Python's, and hpcai is
    this tree's, warnings being errors.
    """
    paths = {
        "PATH": f"{Path(sys.executable).parent}:{console_script().parent}:{os.environ['PATH']}",
        "PYTHONPATH": f"{ROOT}:{os.environ.get('PYTHONPATH', '')}",
    }
    return environment(**paths, EXAMPLES=str(ROOT / "examples"))

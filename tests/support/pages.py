"""README's and the docs' pages: their blocks of code, and how a page is run.

A block in the language `output` shows lines that the program before it prints; see `is_printed`.
A program that fails on purpose has the comment "fails: REASON" above it.
"""

import functools
import math
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from tests.support.command import console_script, environment

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
MARKS = ("not run", "file", "fails")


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


def blocks(path, languages=("python", "shell")):
    """Return the Python and shell blocks of a page, in order."""
    parsed = [
        Block(match["language"], match["text"], match["mark"] or "", match["value"] or "")
        for match in _BLOCK.finditer(path.read_text())
    ]
    return [block for block in parsed if block.language in languages]


class Program(NamedTuple):
    """A program or a file of a page, and the lines that the page shows of its output."""

    block: Block
    shown: list[str]


def programs(path):
    """Return a page's programs and files. Consecutive Python blocks form one program."""
    found = []
    for block in blocks(path, ("python", "shell", "output")):
        last = found[-1].block if found else None
        if block.language == "output":
            found[-1].shown.extend(block.text.splitlines())
        elif last and block.language == last.language == "python" and not block.mark + last.mark:
            found[-1] = found[-1]._replace(block=last._replace(text=f"{last.text}\n{block.text}"))
        elif block.mark != "not run":
            found.append(Program(block, []))
    return found


_MEASURED = r"[\d,.]*\d ?(?:[mun]?s|min|\w+/s)\b"
_DECIMAL = r"-?\d+\.\d+(?:e[-+]\d+)?"


def is_printed(line, output):
    """Return whether a line of a page stands in a program's output, with any spaces and breaks.

    "..." stands for any text within a line, and a time or rate for any other. Decimal fractions may
    differ by 5% or by 0.02, since processors round differently.
    """
    pattern = ""
    decimals = []
    for token in re.split(rf"(\.\.\.|\s+|{_MEASURED}|{_DECIMAL})", line.strip()):
        if re.fullmatch(_DECIMAL, token):
            pattern += f"({_DECIMAL})"
            decimals.append(float(token))
        elif re.fullmatch(_MEASURED, token):
            pattern += _MEASURED
        elif token.isspace():
            pattern += r"\s+"
        else:
            pattern += ".*?" if token == "..." else re.escape(token)
    is_close = functools.partial(math.isclose, rel_tol=0.05, abs_tol=0.02)
    return any(
        all(map(is_close, map(float, match.groups()), decimals))
        for match in re.finditer(rf"(?<!\d)(?={pattern}(?!\d))", output)
    )


def run_block(block, folder, variables):
    """Run a program of a page in `folder`, or write its file. Return the finished process."""
    if block.mark == "file":
        (folder / block.value).write_text(block.text)
        return subprocess.CompletedProcess((), 0, "", "")
    (folder / "page.py").write_text(block.text)
    command = ["bash", "-euo", "pipefail", "-c", block.text]
    if block.language == "python":
        command = [sys.executable, "page.py"]
    return subprocess.run(
        command, capture_output=True, text=True, timeout=250, env=variables, cwd=folder
    )


def run_page(path, folder):
    """Run a page in `folder`. Return the program that failed with its output, or ""."""
    for block, shown in programs(path):
        done = run_block(block, folder, with_this_python())
        missing = [line for line in shown if not is_printed(line, done.stdout + done.stderr)]
        if bool(done.returncode) != (block.mark == "fails") or missing:
            return (
                f"{block.text}\n"
                f"ended with {done.returncode}; lines that it did not print: {missing}\n"
                f"{done.stdout[-4000:]}\n"
                f"{done.stderr[-4000:]}"
            )
    return ""


def with_this_python(package_folder=ROOT):
    """Return an environment in which `python`, `hpcai` and `mpirun` are this Python's, and hpcai is
    the one in this folder, warnings being errors.
    """
    paths = {
        "PATH": f"{Path(sys.executable).parent}:{console_script().parent}:{os.environ['PATH']}",
        "PYTHONPATH": f"{package_folder}:{environment()['PYTHONPATH']}",
    }
    return environment(**paths, EXAMPLES=str(ROOT / "examples"))

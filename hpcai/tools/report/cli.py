"""`hpcai report RUN [RUN...]`: how a run went, or how several compare, as one HTML page.

hpcai report runs/digits-mlp              # writes runs/digits-mlp/report.html
hpcai report runs/a runs/b --text         # prints a table
hpcai report runs/sweep                   # all runs of a sweep, the best one first

The page is drawn with matplotlib, and needs no other file and no network.
A run may still be going on.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from hpcai.common import files, plots
from hpcai.common.arguments import Parser, local_file, require_file
from hpcai.common.options import option, positional
from hpcai.common.text import one_line
from hpcai.errors import DataError, HpcaiError, UsageError
from hpcai.tools.report import reading
from hpcai.tools.report.page import PAGE_START, page
from hpcai.tools.report.reading import RunRecord
from hpcai.tools.report.terminal import text


@dataclass(frozen=True, kw_only=True)
class ReportOptions:
    """The options of hpcai.report."""

    run: Sequence[Path] = positional("the folder of a run, or of a sweep", local_file, nargs="+")
    text: bool = option(False, "print the report instead of writing a page")
    output: Path | None = option(
        None,
        "the page to write (default: report.html in the run's folder; for several runs, in the "
        "current folder)",
        local_file,
    )


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return the exit code."""
    try:
        args = Parser("hpcai.report", __doc__, ReportOptions).parse(arguments)
        if not args.text:
            plots.require_matplotlib(instead="pass --text")
        runs = [reading.read(folder) for folder in reading.folders(args.run)]
        if args.text:
            _print(_render(text, runs))
            return 0
        default_folder = args.run[0] if len(args.run) == 1 else Path()
        output = args.output or default_folder / "report.html"
        if not args.output:
            advice = f"give another name as --output, or --output {output} to replace it"
            files.require_own(output, PAGE_START, advice)
        inputs = [(f"the run {run.name}", path) for run in runs for path in run.files]
        files.require_distinct([("--output", output)], inputs)
        _write(output, _render(page, runs))
        _print(f"written: {output}")
    except (HpcaiError, OSError, MemoryError) as error:
        print(f"hpcai.report: error: {one_line(error)}", file=sys.stderr, flush=True)
        return getattr(error, "exit_code", 1)
    return 0


def _render(render: Callable[[Sequence[RunRecord]], str], runs: Sequence[RunRecord]) -> str:
    """Return the report. Raises: DataError for records that hpcai would not write."""
    try:
        return render(runs)
    except (LookupError, TypeError, ValueError, ArithmeticError, AttributeError):
        names = ", ".join(run.name for run in runs[:9])
        raise DataError(
            f"the records of {names} are damaged: fields are missing, or of another kind"
        ) from None


def _write(path: Path, content: str) -> None:
    """Write the page.

    Raises: UsageError, also for a device or a pipe, which the new file would replace.
    """
    try:
        if path.exists() and not path.is_file():
            raise UsageError(
                f"{path} cannot be written: it is not a regular file; give another --output"
            )
        require_file(path)
        target = path.resolve()  # keeps a symbolic link
        with files.atomic_write(target, old=files.predecessor(target)) as temporary:
            # file names need not be valid text
            temporary.write_text(content, encoding="utf-8", errors="replace")
    except OSError as error:
        raise UsageError(
            f"{path} cannot be written: {error.strerror}; give another --output"
        ) from None


def _print(message: str) -> None:
    """Print on stdout, with a question mark for each character that the terminal cannot show."""
    sys.stdout.buffer.write(f"{message}\n".encode(sys.stdout.encoding or "utf-8", "replace"))
    sys.stdout.flush()

"""What a benchmark prints and draws."""

from __future__ import annotations

import contextlib
import io
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hpcai.comm.communicator import Communicator


def table_header(*titles: object) -> str:
    """Return the first two lines of a Markdown table.

    >>> print(table_header("", "time"))
    | | time |
    |---|---|
    """
    cells = [" " if title == "" else f" {title} " for title in titles]
    rule = "|---" * len(titles)
    return f"|{'|'.join(cells)}|\n{rule}|"


def table_row(*cells: object) -> str:
    """Return a row of a Markdown table.

    >>> table_row("ring", 2)
    '| ring | 2 |'
    """
    return f"| {' | '.join(map(str, cells))} |"


def print_header(*titles: object) -> None:
    """Print the header of a Markdown table."""
    print(table_header(*titles), flush=True)


def print_row(*cells: object) -> None:
    """Print a row of a Markdown table at once, since the next one may take long."""
    print(table_row(*cells), flush=True)


def print_on_root(comm: Communicator, text: str = "") -> None:
    """Print and flush on rank 0. Not collective."""
    if comm.rank == 0:
        print(text, flush=True)


@contextlib.contextmanager
def silenced() -> Iterator[None]:
    """Discard what Python code writes to stdout and stderr."""
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        yield


def headless_pyplot() -> Any:
    """Return matplotlib's pyplot, with a backend that needs no display."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    return pyplot

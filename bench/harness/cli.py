"""The command line of a benchmark."""

from __future__ import annotations

import argparse
from collections.abc import Callable


def new_parser(name: str, docstring: str | None) -> argparse.ArgumentParser:
    """Return the parser of bench.NAME, whose --help shows the docstring with its line breaks."""
    return argparse.ArgumentParser(
        prog=f"bench.{name}",
        description=docstring,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )


def some_of(*known: str) -> Callable[[str], str]:
    """Return an argparse type that accepts a comma-separated subset of these names, or none."""

    def checked(text: str) -> str:
        for name in text.split(","):
            if name and name not in known:
                raise argparse.ArgumentTypeError(f"there is no {name}, but {', '.join(known)}")
        return text

    return checked

"""The names that the reference lists."""

import functools
import re
from typing import Any

import hpcai
from tests.support import pages

_DIRECTIVE = re.compile(r"^\.\. (currentmodule|auto\w+):: ([\w.]+)", re.MULTILINE)


def names() -> set[str]:
    """Return them in full, as Sphinx finds them."""
    found = set()
    for path in (pages.DOCS / "reference").glob("*.md"):
        module = ""
        for directive, name in _DIRECTIVE.findall(path.read_text()):
            if directive == "currentmodule":
                module = name
            else:
                found.add(f"{module}.{name}")
    return found


def reached(name: str) -> Any:
    """Return the object that a program gets by this name after `import hpcai`."""
    return functools.reduce(getattr, name.split(".")[1:], hpcai)

"""Each module that deletes, renames or truncates files is named in docs/notes/deletions.md."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "hpcai"
PAGE = ROOT / "docs/notes/deletions.md"

FILE_OPERATIONS = {"rmtree", "unlink", "rmdir", "rename", "truncate", "rm_file"}

QUALIFIED = {"os.remove", "os.replace", "shutil.move"}
"""Lists and strings have methods of these names too."""

RENAME_ARRAYS = {"data/loading/xarray_storage.py", "train/named_inputs.py"}
"""In these modules `rename` is a method of xarray."""


def operations(source: str) -> set[str]:
    """Return the operations on files that some code calls, or passes on as functions."""
    found = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(attr=name) if name in FILE_OPERATIONS:
                found.add(name)
            case ast.Attribute(ast.Name(module), name) if f"{module}.{name}" in QUALIFIED:
                found.add(name)
            case ast.ImportFrom(module="os" | "shutil" as module, names=aliases):
                found |= {
                    alias.name
                    for alias in aliases
                    if alias.name in FILE_OPERATIONS or f"{module}.{alias.name}" in QUALIFIED
                }
            # Path.replace has one argument, and str.replace two.
            case ast.Call(ast.Attribute(owner, "replace"), args=[_], keywords=[]):
                if ast.unparse(owner) != "dataclasses":
                    found.add("replace")
    return found


def named_modules() -> set[str]:
    """Return the modules in the last column of the page's tables."""
    rows = [line for line in PAGE.read_text().splitlines() if line.startswith("|")]
    return {name for row in rows for name in re.findall(r"`(\S+\.py)`", row.split("|")[-2])}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("shutil.rmtree(path)", {"rmtree"}),
        ("atexit.register(os.remove, path)", {"remove"}),
        ("from os import replace, getpid", {"replace"}),
        ("temporary.replace(path)", {"replace"}),
        ("names.remove(name); text.replace('a', 'b'); settings.replace(seed=1)", set()),
        ("dataclasses.replace(record)", set()),
    ],
)
def test_operations_on_files_are_found(source: str, expected: set[str]) -> None:
    assert operations(source) == expected


def test_the_page_names_each_module_that_deletes_or_renames() -> None:
    deleting = set()
    for path in PACKAGE.rglob("*.py"):
        module = path.relative_to(PACKAGE).as_posix()
        harmless = {"rename"} if module in RENAME_ARRAYS else set()
        if operations(path.read_text()) - harmless:
            deleting.add(module)
    missing = sorted(deleting - named_modules())
    assert not missing, f"give each a row in {PAGE.name}, with its fact or option: {missing}"


def test_the_page_names_only_modules_that_exist() -> None:
    assert [name for name in named_modules() if not (PACKAGE / name).is_file()] == []

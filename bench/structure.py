"""`python -m bench.structure [CHECKOUT]` prints the structure of the package in numbers, as a
Markdown table.
"""

from __future__ import annotations

import argparse
import ast
import graphlib
import os
import re
import statistics
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

Modules = dict[str, ast.Module]
"""Syntax trees by dotted module name; a package is named `package.__init__`."""

LAYERS = {
    package: layer
    for layer, packages in enumerate(
        (
            "errors released",
            "core",
            "ops monitor stage",
            "comm compress nn optim",
            "checkpoint",
            "reduce parallel coupling data",
            "run",
            "strategies inference torch embeddings",
            "train rl recommend predict export generate",
            "report shrink submit doctor registry",
            "serve bench __main__",
        ),
        1,
    )
    for package in packages.split()
}
"""A package imports only packages of lower layers."""

MEMBERS = {
    "fused optimizer": "lamb",
    "asynchronous strategy": "push_sum|push-sum",
    "data source": "svmlight",
    "model": "cnn",
    "codec": "randomk|random_k",
}
"""One member of each table. A new member touches about the files whose code names this one."""

WALKS = {
    "files of data/ that one CSV passes": (
        "hpcai/data/",
        "from hpcai.data import sources\n"
        "open('t.csv', 'w').write('a,b,y\\n' + ''.join(f'{i},{\"uv\"[i % 2]},{\"pqr\"[i % 3]}\\n' "
        "for i in range(60)))\n"
        "def call(): sources.load('csv:t.csv', label='y', categorical=('b',))",
    ),
    "files that one int8 gradient passes": (
        "hpcai/",
        "import numpy as np, hpcai\n"
        "from bench import step\n"
        "from hpcai.train.options.parser import parse\n"
        "comm = hpcai.init()\n"
        "options = parse(['--hidden=256', '--compress=int8'])\n"
        "call = step.hpcai_side(options, comm, *step.random_batch(comm, 8, 0))[0]\n"
        "def starts_after(file): return '/hpcai/nn/' in file and not any('/hpcai/reduce/' in seen "
        "for seen in files)",
    ),
}
"""Title -> the folder whose files count, and a program that defines `call`.

A program may define `starts_after(file)`: if it is true when a function of that file returns, the
count starts anew. The gradient's walk starts when the backward pass has written the flat buffer,
and ends with the step, at the updated parameters.
"""

TRACE = """
import sys, threading
files = set()
def starts_after(file): return False
def record(frame, event, argument):
    if event == "call":
        files.add(frame.f_code.co_filename)
    elif event == "return" and starts_after(frame.f_code.co_filename):
        files.clear()
threading.setprofile(record)
{program}
call()
files.clear()
sys.setprofile(record)
call()
sys.setprofile(None)
import hpcai
if hpcai.init().rank == 0:
    print(*files, sep="\\n")
"""
"""Prints the files in which the second `call` runs a function; the first one has done the imports.
"""


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser("python -m bench.structure", description=__doc__)
    parser.add_argument(
        "checkout",
        nargs="?",
        type=Path,
        default=Path(__file__).parents[1],
        help="with its kernels built",
    )
    parser.add_argument("--list", action="store_true", help="print the names behind each count")
    arguments = parser.parse_args()
    checkout = arguments.checkout.resolve()
    print("| | |\n|---|---|")
    for title, value in counts(checkout):
        names = f": {' '.join(value)}" if arguments.list and isinstance(value, list) else ""
        print(f"| {title} | {len(value) if isinstance(value, list) else value}{names} |")


def counts(checkout: Path) -> Iterator[tuple[str, list[str] | str]]:
    """Yield each row's title with its value, or with the names that the row counts."""
    modules = parse(checkout / "hpcai")
    lines = [
        tree.body[-1].end_lineno or 0
        for name, tree in modules.items()
        if not name.endswith("__init__")
    ]
    yield "modules, without `__init__.py`", str(len(lines))
    yield "lines: all, median of a module", f"{sum(lines):,}, {statistics.median(lines):.0f}"
    yield "layers", str(depth(modules))
    yield "imports that go up", upward_imports(modules)
    yield "modules that import a module of hpcai by a string", string_importers(modules)
    yield "class names that stand twice", repeated_classes(modules)
    for kind, words in MEMBERS.items():
        yield (
            f"files that name one {kind} ({words.split('|')[0]})",
            [n for n, tree in modules.items() if mentions(tree, words)],
        )
    for title, (folder, program) in WALKS.items():
        yield title, [file for file in walk(checkout, program) if file.startswith(folder)]
    pages = [
        checkout / "CHANGELOG.md",
        *(checkout / "docs").rglob("*.md"),
        *(checkout / "bench/results").glob("*.md"),
    ]
    yield (
        "bytes of docs, notes, results and changelog",
        f"{sum(page.stat().st_size for page in pages):,}",
    )


def parse(package: Path) -> Modules:
    """Return the syntax trees of all modules in the package's folder."""
    paths = sorted(package.rglob("*.py"))
    return {
        ".".join(path.relative_to(package.parent).with_suffix("").parts): ast.parse(
            path.read_text()
        )
        for path in paths
    }


def imports(modules: Modules, nodes: list[ast.stmt] | list[ast.AST]) -> Iterator[str]:
    """Yield the modules of hpcai that the import statements among the nodes load."""
    for node in nodes:
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            for alias in node.names:
                name = (
                    f"{node.module}.{alias.name}"
                    if isinstance(node, ast.ImportFrom)
                    else alias.name
                )
                parent = name.rpartition(".")[0]
                candidates = (name, f"{name}.__init__", parent, f"{parent}.__init__")
                if name != "hpcai._native":
                    yield from [candidate for candidate in candidates if candidate in modules][:1]


def package_imports(modules: Modules) -> Iterator[tuple[str, str]]:
    """Yield each module with each module of another package that it imports, also inside functions."""
    for name, tree in modules.items():
        for target in sorted(set(imports(modules, list(ast.walk(tree))))):
            if name != "hpcai.__init__" and name.split(".")[1] != target.split(".")[1]:
                yield name, target


def upward_imports(modules: Modules) -> list[str]:
    """Return the imports of `hpcai/__init__.py`, and of packages that are not on a lower layer."""
    layers = LAYERS | {"__init__": max(LAYERS.values()) + 1}
    return [
        f"{name}>{target}"
        for name, target in package_imports(modules)
        if layers.get(target.split(".")[1], 0) >= layers.get(name.split(".")[1], layers["__init__"])
    ]


def depth(modules: Modules) -> int:
    """Return the number of packages in the longest chain of imports."""
    imported: dict[str, set[str]] = {}
    for name, target in package_imports(modules):
        imported.setdefault(name.split(".")[1], set()).update({target.split(".")[1]} - {"__init__"})
    depths: dict[str, int] = {}
    for package in graphlib.TopologicalSorter(imported).static_order():
        depths[package] = 1 + max((depths[other] for other in imported.get(package, ())), default=0)
    return max(depths.values())


def import_cycle(modules: Modules) -> list[str]:
    """Return one cycle of imports outside functions, those for type checkers included; empty if
    there is none.
    """
    graph = {}
    for name, tree in modules.items():
        guarded = [
            inner
            for node in tree.body
            if isinstance(node, ast.If)
            for inner in (*node.body, *node.orelse)
        ]
        graph[name] = set(imports(modules, [*tree.body, *guarded])) - {name}
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        return list(error.args[1])
    return []


def string_importers(modules: Modules) -> list[str]:
    """Return the modules that call `import_module` and build the dotted name of a module of hpcai
    from a string.
    """
    return [
        name
        for name, tree in modules.items()
        if mentions(tree, "import_module")
        and re.search(r"""['"](hpcai|\{__name__\})\.([a-z_]+\.[a-z_]|\{)""", ast.unparse(tree))
    ]


def repeated_classes(modules: Modules) -> list[str]:
    """Return the names that several classes have."""
    names = Counter(
        node.name
        for tree in modules.values()
        for node in ast.walk(tree)
        if isinstance(node, ast.ClassDef)
    )
    return sorted(name for name, count in names.items() if count > 1)


def words_of(tree: ast.Module) -> Iterator[str]:
    """Yield the identifiers and strings of a module, without its docstrings."""
    docstrings = {
        node.value
        for node in ast.walk(tree)
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    }
    for node in ast.walk(tree):
        for field in ("value", "id", "attr", "name"):
            if isinstance(text := getattr(node, field, None), str) and node not in docstrings:
                yield text


def mentions(tree: ast.Module, words: str) -> bool:
    """Return whether an identifier or a string of the module contains one of the words."""
    pattern = re.compile(rf"(?<![a-z0-9])({words})(?![a-z0-9])")
    return any(map(pattern.search, words_of(tree)))


def walk(checkout: Path, program: str) -> list[str]:
    """Return the files of the checkout in which the program's `call` runs a function, on rank 0 of
    two.
    """
    with tempfile.TemporaryDirectory() as folder:
        script = Path(folder, "walk.py")
        script.write_text(
            TRACE.format(
                program=f"import os, tempfile; os.chdir(tempfile.mkdtemp(dir='.'))\n{program}"
            )
        )
        command = ["mpirun", "-n", "2", sys.executable, str(script)]
        environment = os.environ | {"PYTHONPATH": str(checkout)}
        output = subprocess.run(
            command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, check=True
        ).stdout
    return sorted(file.removeprefix(f"{checkout}/") for file in output.splitlines())


if __name__ == "__main__":
    main()

"""Read the package's source, for the tests of its layers and imports."""

from __future__ import annotations

import ast
import functools
import graphlib
import itertools
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

Modules = dict[str, ast.Module]
"""Syntax trees by dotted module name; a package is named `package.__init__`."""

TIERS = {
    "core": ("errors", "common", "ops monitor", "comm compress", "reduce"),
    "training": ("nn optim", "checkpoint", "run data parallel", "strategies embeddings", "train"),
    "bridges": ("torch coupling",),
    "tools for a cluster": ("stage", "submit doctor", "bench __main__"),
    "tools for a model": (
        "tools",
        "tools.inference tools.rl tools.recommend",
        "tools.predict tools.export tools.generate",
        "tools.report tools.shrink tools.registry",
        "tools.serve",
    ),
}
"""The layers of each tier, from the lowest."""

LAYERS = {
    package: layer
    for layer, packages in enumerate(itertools.chain(*TIERS.values()), 1)
    for package in packages.split()
}
"""A package imports only packages of lower layers."""


@functools.cache
def nodes(tree: ast.AST) -> list[ast.AST]:
    """Return all nodes of a tree. Most tests walk the same trees."""
    return list(ast.walk(tree))


def parse(package: Path) -> Modules:
    """Return the syntax trees of all modules in the package's folder."""
    modules = {}
    for path in sorted(package.rglob("*.py")):
        name = ".".join(path.relative_to(package.parent).with_suffix("").parts)
        modules[name] = ast.parse(path.read_text())
        if (stub := path.with_suffix(".pyi")).exists() and name.replace(".tools", "").count(
            "."
        ) <= 2:  # a front
            modules[name].body += ast.parse(stub.read_text()).body
    return modules


def imports(modules: Modules, statements: list[ast.stmt] | list[ast.AST]) -> Iterator[str]:
    """Yield the modules of hpcai that the import statements among these nodes load."""
    for node in statements:
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            for alias in node.names:
                name = alias.name
                if isinstance(node, ast.ImportFrom):
                    name = f"{node.module}.{name}"
                parent = name.rpartition(".")[0]
                candidates = (name, f"{name}.__init__", parent, f"{parent}.__init__")
                if name != "hpcai._native":
                    yield from [candidate for candidate in candidates if candidate in modules][:1]


def package_of(module: str) -> str:
    """Return a module's name in LAYERS."""
    _, package, *inner = module.split(".")
    if f"tools.{package}" in LAYERS:  # a tool's public path, such as hpcai/registry.py
        return f"tools.{package}"
    return f"tools.{inner[0]}" if package == "tools" and inner != ["__init__"] else package


def package_imports(modules: Modules) -> Iterator[tuple[str, str]]:
    """Yield each module with each module of another package that it imports anywhere."""
    for name, tree in modules.items():
        for target in sorted(set(imports(modules, nodes(tree)))):
            if name != "hpcai.__init__" and package_of(name) != package_of(target):
                yield name, target


def upward_imports(modules: Modules) -> list[str]:
    """Return the imports of `hpcai/__init__.py`, and of packages that are not on a lower layer."""
    layers = LAYERS | {"__init__": max(LAYERS.values()) + 1}
    return [
        f"{name}>{target}"
        for name, target in package_imports(modules)
        if layers[package_of(target)] >= layers[package_of(name)]
    ]


def import_cycle(modules: Modules) -> list[str]:
    """Return a cycle of imports, also those in functions and for types; empty if none."""
    graph = {name: set(imports(modules, nodes(tree))) - {name} for name, tree in modules.items()}
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        return list(error.args[1])
    return []


def string_importers(modules: Modules) -> list[str]:
    """Return the modules that call `import_module` on a string that names a module of hpcai."""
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
        for node in nodes(tree)
        if isinstance(node, ast.ClassDef)
    )
    return sorted(name for name, count in names.items() if count > 1)


def foreign_private_members(tree: ast.Module) -> Iterator[str]:
    """Yield the private names that a module imports, or uses on another object than `self`."""
    for node in nodes(tree):
        match node:
            case ast.Attribute(value=ast.Name("self" | "cls") | ast.Call(ast.Name("super"))):
                continue
            case (
                ast.Attribute(attr=name)
                | ast.alias(name=name)
                | ast.Call(
                    ast.Name("getattr" | "setattr" | "hasattr" | "delattr"),
                    [_, ast.Constant(name), *_],
                )
                | ast.Subscript(ast.Call(ast.Name("vars")), ast.Constant(name))
            ) if name.startswith("_") and not name.endswith("__"):
                yield name


def words_of(tree: ast.Module) -> Iterator[str]:
    """Yield the identifiers and strings of a module, without its docstrings."""
    docstrings = {
        node.value
        for node in nodes(tree)
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    }
    for node in nodes(tree):
        for field in ("value", "id", "attr", "name"):
            if isinstance(text := getattr(node, field, None), str) and node not in docstrings:
                yield text


def mentions(tree: ast.Module, words: str) -> bool:
    """Return whether an identifier or a string of the module contains one of the words."""
    pattern = re.compile(rf"(?<![a-z0-9])({words})(?![a-z0-9])")
    return any(map(pattern.search, words_of(tree)))

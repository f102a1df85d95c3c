"""The modules of hpcai.ops form layers."""

import ast
import graphlib
from pathlib import Path

import pytest

import hpcai

ROOT = Path(hpcai.__file__).parents[1]


def import_cycle(sources):
    """Return one cycle among the modules (name -> source); imports inside functions count too."""
    graph = {}
    for name, source in sources.items():
        imported = set()
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                imported.update(alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                assert node.level == 0, f"{name} has a relative import"
                imported.add(node.module)
                imported.update(f"{node.module}.{alias.name}" for alias in node.names)
        graph[name] = imported & sources.keys()
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        return error.args[1]
    return []


def test_no_modules_import_each_other_even_inside_functions():
    sources = {}
    for path in (ROOT / "hpcai" / "ops").rglob("*.py"):
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        sources[name.removesuffix(".__init__")] = path.read_text()
    assert "hpcai.ops.gpu.dispatch" in sources
    assert import_cycle(sources) == []


@pytest.mark.parametrize("statement", ["import p.a", "from p import a", "from p.a import name"])
def test_a_cycle_through_a_function_is_found(statement):
    sources = {"p.a": "from p import b", "p.b": f"def f():\n    {statement}"}
    assert set(import_cycle(sources)) == {"p.a", "p.b"}

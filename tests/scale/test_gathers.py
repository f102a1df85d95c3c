"""The code of training all-gathers Python objects only where docs/notes/scale.md says so, whatever
the options.
"""

import ast
from pathlib import Path

import hpcai

PACKAGE = Path(hpcai.__file__).parent

SEARCHED = ("train", "reduce", "parallel", "strategies", "monitor")

ALLOWED = {
    ("reduce/verify.py", "majority_fault"): "only after ranks have differed",
    ("reduce/verify.py", "_gather_by_part"): "only after ranks have differed",
    ("reduce/verify.py", "_require_intact"): "only after a payload was damaged",
    ("train/optional/guard.py", "_share_of"): "--guard has a limit of ranks",
    ("train/state/untrained.py", "_medians"): "--robust has a limit of ranks",
    ("train/optional/elastic/recover.py", "_rebuild"): "--elastic has a limit of ranks",
    ("train/builders/device.py", "gpu_after_failure"): "among the ranks of a node",
    ("train/rehearsal/dry_run.py", "_account_if_memory_suffices"): "among the ranks of a node",
    ("parallel/pipeline.py", "_settle_messages"): "among the stages of one pipeline, at a stop",
    ("strategies/parameter_server/asynchronous.py", "_hand_over"): "--elastic has a limit of ranks",
}


def gathering_functions(source):
    """Return the names of a module's functions and methods that call `allgather_object` or a
    transport's `exchange`.
    """
    top_level = ast.parse(source).body
    methods = [
        member for node in top_level if isinstance(node, ast.ClassDef) for member in node.body
    ]
    functions = [node for node in top_level + methods if isinstance(node, ast.FunctionDef)]
    return {function.name for function in functions if any(map(is_gather, ast.walk(function)))}


def is_gather(node):
    if not isinstance(node, ast.Attribute):
        return False
    return node.attr == "allgather_object" or (
        node.attr == "exchange" and not ast.unparse(node.value).endswith("backup")
    )


def test_only_the_listed_functions_all_gather_objects():
    paths = [path for package in SEARCHED for path in (PACKAGE / package).rglob("*.py")]
    found = {
        (str(path.relative_to(PACKAGE)), name)
        for path in paths
        for name in gathering_functions(path.read_text())
    }
    assert found == set(ALLOWED)


def test_the_search_finds_both_names_also_in_methods_and_closures():
    source = (
        "def a(c): return lambda: c.allgather_object(1)\n"
        "class B:\n"
        " def b(s): s.transport.exchange(1)\n"
        "def c(c): c.allgather(1)"
    )
    assert gathering_functions(source) == {"a", "b"}

"""Bytecode that notes which blocks of statements run, in all processes of a test.

A probe sets one byte of a mapped file. That costs almost no time and outlives a killed rank,
whereas coverage.py needs hours and gigabytes to tell thousands of cases apart. torch.compile
cannot trace a probe, so its few tests fail here and catch no fault.
"""

from __future__ import annotations

import ast
import importlib.util
import marshal
import struct
from pathlib import Path

MAX_PROBES = 1 << 16

FILE_VARIABLE = "MUTANTS_PROBES"
"""Names the file of the running test's probes."""

PRELUDE = f"""
import builtins, mmap, os
try:
    with open(os.environ["{FILE_VARIABLE}"], "r+b") as file:
        builtins._REACHED_ = mmap.mmap(file.fileno(), 0)
except (KeyError, OSError):
    builtins._REACHED_ = bytearray({MAX_PROBES})
"""

NUMBA_DECORATORS = {"compiled", "native_or_compiled", "inlined"}


class Probes:
    """The probes of all modules, by number.

    Attributes:
        of_lines: for each file, the probe before each line within a function.
        branches: for each file, the probes in the arms of its conditions, loops and handlers.
    """

    def __init__(self, root: Path):
        """Compile the package below `root` with probes."""
        self.of_lines: dict[str, dict[int, int]] = {}
        self.branches: dict[str, list[int]] = {}
        self._code = {}
        self._count = 0
        for path in sorted(root.glob("hpcai/**/*.py")):
            if path.name != "numba_compiler.py":
                self._compile(path, str(path.relative_to(root)))
        assert self._count <= MAX_PROBES

    def install(self) -> None:
        """Write the bytecode where Python looks for it. The sources stay as they are."""
        for path, code in self._code.items():
            status = path.stat()
            header = struct.pack("<3I", 0, int(status.st_mtime), status.st_size)
            cache = Path(importlib.util.cache_from_source(path))
            cache.parent.mkdir(exist_ok=True)
            cache.write_bytes(importlib.util.MAGIC_NUMBER + header + marshal.dumps(code))

    def remove(self) -> None:
        """Delete that bytecode."""
        for path in self._code:
            Path(importlib.util.cache_from_source(path)).unlink(missing_ok=True)

    def _compile(self, path: Path, file: str) -> None:
        self.of_lines[file] = {}
        self.branches[file] = []
        module = ast.parse(path.read_text())
        self._visit(module, file, in_function=False)
        if file == "hpcai/__init__.py":  # after the docstring and `from __future__`
            module.body.insert(2, ast.parse(f"exec({PRELUDE!r}, {{}})").body[0])
        self._code[path] = compile(module, path, "exec", dont_inherit=True)

    def _visit(self, node: ast.AST, file: str, in_function: bool) -> None:
        if _stays_unchanged(node):
            return
        children = list(ast.iter_child_nodes(node))
        is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        in_function |= is_function
        for arm in _arms(node):
            self.branches[file].append(self._count)
            self._add(arm, 0, node.body[0], file if in_function else None)
        # Numba also compiles functions of ops that have no decorator.
        if is_function and not file.startswith("hpcai/ops/"):
            signature = range(node.lineno, node.body[0].lineno)
            self.of_lines[file] |= dict.fromkeys(signature, self._count)
            self._add(node.body, int(ast.get_docstring(node) is not None), node, file)
        for child in children:
            self._visit(child, file, in_function)

    def _add(self, block: list[ast.stmt], start: int, place: ast.AST, file: str | None) -> None:
        """Put a probe at the start of a block, and behind each statement that may leave it."""
        statements = block[start:]
        block[start:] = [self._probe(place)]
        for statement in statements:
            block.append(statement)
            if file is not None:
                lines = range(statement.lineno, statement.end_lineno + 1)
                self.of_lines[file] |= dict.fromkeys(lines, self._count - 1)
            if isinstance(statement, ast.If) and statement is not statements[-1]:
                block.append(self._probe(statement))

    def _probe(self, place: ast.AST) -> ast.stmt:
        statement = ast.parse(f"_REACHED_[{self._count}] = 1").body[0]
        self._count += 1
        return ast.increment_lineno(statement, place.lineno - 1)


def _arms(node: ast.AST) -> list[list[ast.stmt]]:
    """Return the blocks among which a statement chooses. A missing `else` is an empty one."""
    if isinstance(node, ast.ExceptHandler | ast.match_case):
        return [node.body]
    if isinstance(node, ast.If | ast.While) and isinstance(node.test, ast.Constant):
        return [node.body]
    return [node.body, node.orelse] if isinstance(node, ast.If | ast.While | ast.For) else []


def _stays_unchanged(node: ast.AST) -> bool:
    if isinstance(node, ast.If):
        return "TYPE_CHECKING" in ast.unparse(node.test)
    decorators = getattr(node, "decorator_list", ())
    return any(ast.unparse(name).rpartition(".")[2] in NUMBA_DECORATORS for name in decorators)

"""The troubleshooting page quotes real messages, and its cures work.

The comment "source: FILE" above a block in the language `text` names the file that prints its
messages. Empty lines separate them, and "..." or a number stands for a value.
"""

import ast
import re
from pathlib import Path

import pytest

from tests.support import pages
from tests.support.command import needs_mpirun

PAGE = pages.DOCS / "troubleshooting.md"
pytestmark = pytest.mark.skipif(not PAGE.exists(), reason="installed without docs")


def strings_of(source: Path) -> list[str]:
    """Return the string literals of a Python file, or the lines of a shell script."""
    if source.suffix != ".py":
        return source.read_text().splitlines()
    nodes = ast.walk(ast.parse(source.read_text()))
    return [str(node.value) for node in nodes if isinstance(node, ast.Constant)]


def misquoted(quote: str, source: Path) -> list[str]:
    """Return the pieces of a quote that the source does not have."""
    strings = strings_of(source)
    pieces = [" ".join(piece.split()) for piece in re.split(r"\.\.\.|\b\d+\b|\n\n", quote)]
    return [piece for piece in pieces if not any(piece in string for string in strings)]


def block_with(text: str) -> pages.Block:
    (block,) = (block for block in pages.blocks(PAGE) if text in block.text)
    return block


def output_of(block: pages.Block, folder: Path) -> str:
    done = pages.run_block(block, folder, pages.with_this_python())
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_quoted_messages_are_in_their_sources():
    quotes = pages.blocks(PAGE, ("text",))
    assert {quote.mark for quote in quotes} == {"source"}
    outdated = [
        f"{quote.value}: {piece}"
        for quote in quotes
        for piece in misquoted(quote.text, pages.ROOT / quote.value)
    ]
    assert not outdated, "\n".join(outdated)


def test_a_reworded_message_is_noticed(tmp_path):
    source = tmp_path / "source.py"
    source.write_text('warn(f"rank {rank} is " f"late on {host}")  # is slow on')
    assert misquoted("rank 3 is\nlate on ...", source) == []
    assert misquoted("rank 3 is slow on ...", source) == ["is slow on"]


@needs_mpirun
@pytest.mark.slow
def test_the_cure_ends_the_deadlock(tmp_path):
    setup, _ = block_with("comm.recv(").text.split("comm.recv(")
    cure = block_with("comm.irecv(").text
    (tmp_path / "cured.py").write_text(f"{setup}{cure}assert (theirs == 1).all()")
    output_of(pages.Block("shell", "mpirun -n 2 python cured.py", "", ""), tmp_path)


@needs_mpirun
@pytest.mark.slow
def test_the_cure_gives_equal_weights_on_one_and_two_ranks(tmp_path):
    output_of(block_with("--compress reproducible"), tmp_path)
    assert float(output_of(block_with("hpcai.load("), tmp_path)) == 0

"""From the project's docstrings to reStructuredText: sections become fields, and what is no markup
is escaped.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

SECTIONS = (
    "Args",
    "Attributes",
    "Yields",
    "Returns",
    "Raises",
    "Cost",
    "Source",
    "Sources",
    "State",
    "Payload",
)
_BEGINS = re.compile(rf"({'|'.join(SECTIONS)}): *(.*)")
_INLINE = re.compile(rf"(?<=[.)]) +(?=(?:{'|'.join(SECTIONS)}): )")
_ENTRY = re.compile(r"(\w+(?:, \w+)*): (.*)")
_LITERAL = re.compile(r"``(.+?)``|`([^`]+)`")
_EMPHASIS = re.compile(r"(?<![\w*])\*(\w[\w -]*)\*(?![\w*])")


def to_rst(lines: Sequence[str]) -> list[str]:
    """Return a docstring as reStructuredText.

    Sections such as "Cost: ..." become fields; paragraphs and doctests stay.

    >>> to_rst(["Sum `x`, of 2*n.", "", "Args:", "    x: of any", "        dtype.", "Cost: n."])
    ['Sum ``x``, of 2\\\\*n.', '', ':Args:', '    * **x**: of any dtype.', ':Cost: n.', '']
    """
    rst: list[str] = []
    for paragraph in _paragraphs(lines):
        if paragraph[0].lstrip().startswith(">>>"):
            rst += [*paragraph, ""]
            continue
        text, sections = _split_sections(paragraph)
        if text:
            rst += [escaped("\n".join(text)), ""]
        for name, body in sections:
            rst += _field(name, body)
        if sections:
            rst.append("")
    return "\n".join(rst).split("\n")


def _paragraphs(lines: Sequence[str]) -> Iterator[list[str]]:
    """Yield the paragraphs; a doctest is a paragraph of its own."""
    paragraph: list[str] = []
    for line in [*lines, ""]:
        if paragraph and (
            not line.strip() or (line.startswith(">>>") and not paragraph[0].startswith(">>>"))
        ):
            yield paragraph
            paragraph = []
        if line.strip():
            paragraph.append(line)


def _split_sections(paragraph: Sequence[str]) -> tuple[list[str], list[tuple[str, list[str]]]]:
    """Split a paragraph into its text and its sections."""
    text: list[str] = []
    sections: list[tuple[str, list[str]]] = []
    for line in [part for whole in paragraph for part in _INLINE.split(whole)]:
        if begins := _BEGINS.fullmatch(
            line.strip() if sections or not line.startswith(" ") else ""
        ):
            sections.append((begins[1], [begins[2]] if begins[2] else []))
        elif sections:
            sections[-1][1].append(line)
        else:
            text.append(line)
    return text, sections


def _field(name: str, body: Sequence[str]) -> list[str]:
    """Return a section as a field, in which arguments and attributes form a list."""
    if name not in ("Args", "Attributes"):
        words = " ".join(line.strip() for line in body)
        return [f":{name}: {escaped(words)}"]
    lines = [f":{name}:"]
    for item in _items(body):
        if entry := _ENTRY.fullmatch(item):
            lines.append(f"    * **{entry[1]}**: {escaped(entry[2])}")
        else:
            lines += [f"    {escaped(item)}", ""]
    return lines


def _items(body: Sequence[str]) -> list[str]:
    """Join each "name: text" with its continuation lines, since `code` may span two of them."""
    entry_indent = min((_indent(line) for line in body if line.startswith(" ")), default=0)
    items: list[str] = []
    for line in body:
        starts_entry = _ENTRY.fullmatch(line.strip()) and _indent(line) in (0, entry_indent)
        if starts_entry or not items:
            items.append(line.strip())
        else:
            items[-1] += f" {line.strip()}"
    return items


def _indent(line: str) -> int:
    return len(line) - len(line.lstrip())


def escaped(text: str) -> str:
    """Return prose as reStructuredText: `code` becomes a literal, *emphasis* stays, and other
    markup is escaped.

    >>> escaped("`a_` of x_ and *b*, (b, *shape)")
    '``a_`` of x\\\\_ and *b*, (b, \\\\*shape)'
    """
    pieces = []
    at = 0
    for literal in _LITERAL.finditer(text):
        pieces += [_plain(text[at : literal.start()]), f"``{literal[1] or literal[2]}``"]
        at = literal.end()
    return "".join([*pieces, _plain(text[at:])])


def _plain(text: str) -> str:
    kept = _EMPHASIS.sub("\0\\1\0", text)
    marked = re.sub(r"[\\|*`]|_(?!\w)", lambda match: f"\\{match[0]}", kept)
    return marked.replace("\0", "*")

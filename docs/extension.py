"""Sphinx extension for the navigation and the reference."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import docstrings
import navigation
from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx

MEMBER_LIST = re.compile(r"^\.\. autoclass:: (\w+).*\n +:members: (.+)", re.MULTILINE)


def setup(app: Sphinx) -> dict[str, Any]:
    """Called by Sphinx."""
    app.connect("autodoc-process-docstring", _on_docstring)
    app.connect("source-read", _on_source)
    # Members are sorted before Sphinx collects the table of contents, at priority 500.
    app.connect("doctree-read", _sort_members, priority=400)
    return {"parallel_read_safe": True}


def _on_docstring(
    app: Any, kind: str, name: str, member: Any, options: Any, lines: list[str]
) -> None:
    lines[:] = docstrings.to_rst(lines)


def _on_source(app: Sphinx, docname: str, source: list[str]) -> None:
    text = navigation.with_downloads(source[0], Path(app.env.doc2path(docname)))
    source[0] = navigation.with_toctrees(text) if docname == "index" else text


def _sort_members(app: Sphinx, doctree: nodes.document) -> None:
    """Put a class's members in the order of its `:members:` list, which autodoc ignores."""
    page = Path(app.env.doc2path(app.env.docname)).read_text()
    positions = {}
    for class_name, members in MEMBER_LIST.findall(page):
        for position, member in enumerate(members.split(", ")):
            positions[f"{class_name}.{member}"] = position

    def position_of(node: nodes.Node) -> int:
        """Keep the docstring, and members that the page describes itself, in front."""
        if not isinstance(node, addnodes.desc):
            return -1
        return positions.get(node[0].get("fullname"), -1)

    for content in list(doctree.findall(addnodes.desc_content)):
        content.children.sort(key=position_of)

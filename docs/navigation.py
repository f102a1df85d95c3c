"""Adapts the pages' plain Markdown, which also has to read well on GitHub, to the built site."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parent
LINK = re.compile(r"\]\(([^)#:]+\.md)(?:#[^)]*)?\)")


def is_in_site(path: Path) -> bool:
    """Return whether Sphinx builds a page from this Markdown file."""
    path = path.resolve()
    return path.is_relative_to(DOCS) and not path.is_relative_to(DOCS / "notes")


def sections(index: str) -> dict[str, list[str]]:
    """Return the pages that the index links to, by the heading of their section."""
    pages = {}
    for section in index.split("\n## ")[1:]:
        heading, _, text = section.partition("\n")
        pages[heading] = [target for target in LINK.findall(text) if is_in_site(DOCS / target)]
    return pages


def with_toctrees(index: str) -> str:
    """Return the index with a hidden toctree for each section, from which the sidebar is built."""
    parts = [index]
    for heading, pages in sections(index).items():
        entries = "\n".join(pages)
        parts.append(f"```{{toctree}}\n:hidden:\n:caption: {heading}\n\n{entries}\n```\n")
    return "\n".join(parts)


def with_downloads(text: str, page: Path) -> str:
    """Return a page's text in which links to Markdown files outside the site are downloads."""

    def replace(link: re.Match[str]) -> str:
        target = link[1]
        return link[0] if is_in_site(page.parent / target) else f"](path:{target})"

    return LINK.sub(replace, text)

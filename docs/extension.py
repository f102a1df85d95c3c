"""Sphinx extension for the navigation, the reference, and the tables that come from code."""

from __future__ import annotations

import dataclasses
import re
import typing
from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar

import costs
import docstrings
import navigation
from docutils import nodes
from docutils.statemachine import StringList
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

from hpcai import errors
from hpcai.comm.algorithms.table import ALGORITHMS
from hpcai.core.options import declaration_of
from hpcai.data.augment import AUGMENTATIONS
from hpcai.data.sources import SOURCES
from hpcai.monitor import metrics
from hpcai.nn.table import MODELS
from hpcai.optim.optimizers import OPTIMIZERS
from hpcai.reduce.reducers.codec_table import CODECS
from hpcai.reduce.reducers.robust import RULES
from hpcai.strategies.named import STRATEGIES
from hpcai.train.options import parser, readers
from hpcai.train.options.options import GROUPS, Options

MEMBER_LIST = re.compile(r"^\.\. autoclass:: (\w+).*\n +:members: (.+)", re.MULTILINE)


def setup(app: Sphinx) -> dict[str, Any]:
    """Called by Sphinx."""
    app.connect("autodoc-process-docstring", _on_docstring)
    app.connect("source-read", _on_source)
    # Members are sorted before Sphinx collects the table of contents, at priority 500.
    app.connect("doctree-read", _sort_members, priority=400)
    tables = (OptionsTable, EntriesTable, ExitCodesTable, CostsTable, MetricsTable)
    for directive in tables:
        app.add_directive(directive.name_in_page, directive)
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


class Table(SphinxDirective):
    """A table whose cells are Markdown."""

    head: ClassVar[tuple[str, ...]] = ()
    widths: ClassVar[tuple[int, ...]] = ()

    def rows(self) -> list[tuple[str, ...]]:
        """Return the cells by row."""
        raise NotImplementedError

    def run(self) -> list[nodes.Node]:
        """Return the table's nodes."""
        return self.table(self.head, self.rows())

    def table(self, head: tuple[str, ...], rows: list[tuple[str, ...]]) -> list[nodes.Node]:
        """Return the nodes of a table with this header and these rows."""
        cells = [
            [cell.replace("|", "\\|") for cell in row]
            for row in (head, tuple("---" for _ in head), *rows)
        ]
        return self.parsed("\n".join(f"| {' | '.join(row)} |" for row in cells))

    def parsed(self, text: str) -> list[nodes.Node]:
        """Parse Markdown into nodes."""
        holder = nodes.Element()
        self.state.nested_parse(
            StringList(text.split("\n"), source=self.get_location()), self.content_offset, holder
        )
        return holder.children


class OptionsTable(Table):
    """The options of a group, or of all: from the dataclass that also makes --help-all."""

    name_in_page = "options"
    optional_arguments = 1
    head = ("option", "effect", "values", "default")

    def rows(self) -> list[tuple[str, ...]]:
        """Return a row for each option."""
        group = self.arguments[0]
        if group not in GROUPS:
            raise self.error(
                f"there is no group of options {group!r}; there are {', '.join(GROUPS)}"
            )
        return [
            _option_row(field)
            for field in dataclasses.fields(Options)
            if declaration_of(field).group == group
        ]


def _option_row(field: Any) -> tuple[str, ...]:
    reader = parser.readers_of(Options)[field.name]
    return (
        f"`--{field.name.replace('_', '-')}`",
        as_markdown(declaration_of(field).help),
        as_markdown(_values(field, reader)),
        _default(field.default),
    )


def _default(value: Any) -> str:
    """Return a default as one would type it; empty for None and False."""
    text = ",".join(map(str, value)) if isinstance(value, tuple) else str(value)
    return "" if value is None or value is False or not text else f"`{text}`"


def _values(field: Any, reader: Any) -> str:
    if typing.get_type_hints(Options)[field.name] is bool:
        return "true or false"
    return "" if reader in (readers.text, readers.optional_text) else reader.__doc__ or ""


def as_markdown(text: str) -> str:
    """Escape the characters of a help text that Markdown would take for markup.

    >>> as_markdown("a*b <c>")
    'a\\\\*b \\\\<c>'
    """
    return re.sub(r"([*_<`\[])", r"\\\1", text)


ENTRIES: dict[str, Any] = {
    "data": SOURCES,
    "augment": AUGMENTATIONS,
    "model": MODELS,
    "optimizer": OPTIMIZERS,
    "strategy": STRATEGIES,
    "compress": CODECS,
    "robust": RULES,
    "allreduce-algorithm": ALGORITHMS,
}


class EntriesTable(Table):
    """What an option can name: rows of the table that also makes its choices."""

    name_in_page = "entries"
    required_arguments = 1

    def run(self) -> list[nodes.Node]:
        """Columns that are empty in all rows are left out."""
        rows = [_entry_row(name, choice) for name, choice in ENTRIES[self.arguments[0]].items()]
        head = (self.arguments[0], "description", "options and defaults", "source")
        filled = [i for i in range(len(head)) if any(row[i] for row in rows)]
        return self.table(
            tuple(head[i] for i in filled), [tuple(row[i] for i in filled) for row in rows]
        )


def _entry_row(name: str, choice: Any) -> tuple[str, ...]:
    options = getattr(choice, "options", {})  # a data source lists only names
    defaults = options if isinstance(options, Mapping) else dict.fromkeys(options)
    flags = [
        f"--{key.replace('_', '-')} {_default(value).strip('`')}".strip()
        for key, value in defaults.items()
    ]
    return (
        f"`{name}`",
        as_markdown(choice.about),
        ", ".join(f"`{flag}`" for flag in flags),
        as_markdown(getattr(choice, "source", "")),
    )


def _error_types() -> list[type[errors.HpcaiError]]:
    types = [member for member in vars(errors).values() if isinstance(member, type)]
    return [kind for kind in types if issubclass(kind, errors.HpcaiError)]


class ExitCodesTable(Table):
    """The exit codes of programs that end with an error."""

    name_in_page = "exit-codes"
    head = ("exit code", "errors")

    def rows(self) -> list[tuple[str, ...]]:
        """Return a row for each exit code."""
        kinds = [
            kind
            for kind in dict.fromkeys(_error_types())  # an old name repeats its class
            if kind is not errors.Preempted  # its exit code depends on the signal
        ]
        codes = sorted({kind.exit_code for kind in kinds})
        return [
            (str(code), ", ".join(f"`{kind.__name__}`" for kind in kinds if kind.exit_code == code))
            for code in codes
        ]


class CostsTable(Table):
    """Messages and bytes of algorithms, which tests/test_docs.py counts."""

    name_in_page = "costs"
    optional_arguments = 1

    def run(self) -> list[nodes.Node]:
        """Return the table that the argument names."""
        head, rows = costs.table(self.arguments[0])
        return self.table(head, rows)


class MetricsTable(Table):
    """What runs and servers tell Prometheus."""

    name_in_page = "metrics"
    required_arguments = 1
    head = ("metric", "kind", "description", "labels")

    def rows(self) -> list[tuple[str, ...]]:
        """Return a row for each metric."""
        table = {"training": metrics.TRAINING, "serving": metrics.SERVING}[self.arguments[0]]
        return [
            (f"`{name}`", metric.kind, as_markdown(metric.about), ", ".join(metric.labels))
            for name, metric in table.items()
        ]

"""Writes the manual's tables that come from the code: python docs/tables.py

A page asks for one by a comment such as `<!-- table: options data -->`, above the table.
"""

from __future__ import annotations

import dataclasses
import re
import typing
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import costs
import devices

from hpcai import errors
from hpcai.comm.algorithms.table import ALGORITHMS
from hpcai.common import patches
from hpcai.common.options import declaration_of
from hpcai.data.augment import AUGMENTATIONS
from hpcai.data.sources import SOURCES
from hpcai.monitor import metrics
from hpcai.nn.table import MODELS
from hpcai.optim.optimizers import OPTIMIZERS
from hpcai.reduce.reducers.codec_table import CODECS
from hpcai.reduce.robust import RULES
from hpcai.strategies.named import STRATEGIES
from hpcai.train.options import parser, readers
from hpcai.train.options.options import Options

Table = tuple[Sequence[str], Sequence[Sequence[str]]]
"""A header and rows, whose cells are Markdown."""

REQUEST = re.compile(r"^(<!-- table: (.+) -->\n)(?:\|.*\n)*", re.MULTILINE)

PLAIN = re.compile(
    r"an integer from [01]( to [\d,]{6,})?"
    r"|a number (above|from) 0( to 3e\+38)?"
    r"|a text of one line, without control characters"
)
"""Values that need no cell, since only nonsense lies outside of them. --help-all has them."""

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


def options(group: str) -> Table:
    """Return the options of a group, from the dataclass that also makes --help-all."""
    fields = [
        field for field in dataclasses.fields(Options) if declaration_of(field).group == group
    ]
    return ("option", "effect", "values", "default"), [_option_row(field) for field in fields]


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
    if reader in (readers.text, readers.optional_text) or PLAIN.fullmatch(reader.__doc__ or ""):
        return ""
    return reader.__doc__ or ""


def as_markdown(text: str) -> str:
    """Escape the characters of a help text that Markdown would take for markup.

    >>> as_markdown("a*b <c>")
    'a\\\\*b \\\\<c>'
    """
    return re.sub(r"([*_<`\[])", r"\\\1", text)


def entries(option: str) -> Table:
    """Return what an option can name, without the columns that are empty in all rows."""
    rows = [
        (f"`{name}`", as_markdown(choice.about), as_markdown(getattr(choice, "source", "")))
        for name, choice in ENTRIES[option].items()
    ]
    head = (option, "description", "source")
    filled = [i for i in range(len(head)) if any(row[i] for row in rows)]
    return [head[i] for i in filled], [[row[i] for i in filled] for row in rows]


def exit_codes() -> Table:
    """Return the exit codes of programs that end with an error."""
    names: dict[int, list[str]] = {}
    types = (member for member in vars(errors).values() if isinstance(member, type))
    for kind in types:
        # The exit code of Preempted depends on the signal.
        if issubclass(kind, errors.HpcaiError) and kind is not errors.Preempted:
            names.setdefault(kind.exit_code, []).append(f"`{kind.__name__}`")
    return ("exit code", "errors"), [(str(code), ", ".join(names[code])) for code in sorted(names)]


def prometheus_metrics(source: str) -> Table:
    """Return what runs ("training") or servers ("serving") tell Prometheus."""
    table = {"training": metrics.TRAINING, "serving": metrics.SERVING}[source]
    rows = [
        (f"`{name}`", metric.kind, as_markdown(metric.about), ", ".join(metric.labels))
        for name, metric in table.items()
    ]
    return ("metric", "kind", "description", "labels"), rows


def patched_names() -> Table:
    """Return the names of other libraries that hpcai replaces, and what a program can notice."""
    rows = []
    for name, patch in _patches().items():
        targets = (f"`{patches.dotted(path)}`" for path in (*patch.targets, *patch.optional))
        rows.append((as_markdown(name), ", ".join(targets), patch.when, patch.noticed))
    return ("patch", "replaces", "when", "what a program can notice"), rows


def patch_reasons() -> Table:
    """Return why each patch exists, and what happens without it."""
    rows = []
    for name, patch in _patches().items():
        outcome = "error" if patch.refuses else "warning"
        without = f"{outcome}: {as_markdown(patch.without)}" if patch.targets else "it is skipped"
        rows.append((as_markdown(name), patch.reason, patch.written_for.versions, without))
    return ("patch", "why", "written for", "if a name is missing"), rows


def _patches() -> dict[str, patches.Patch]:
    """Return the patches without those of pytorch_lightning, which repeat lightning.pytorch's."""
    return {name: row for name, row in patches.PATCHES.items() if "pytorch_lightning" not in name}


def job_ends(name: str) -> Table:
    """Return the rules or the obstacles by which a batch job is requeued."""
    from hpcai.submit import decision

    answers = {"requeue": "is requeued", "retry": "starts the program again"}
    rows = []
    for rule in getattr(decision, name):
        code = "the program's exit code" if rule.code is None else f"exit code {rule.code}"
        rows.append((rule.when, answers.get(rule.action, f"ends with {code}")))
    return ("when", "the job"), rows


TABLES: dict[str, Callable[..., Table]] = {
    "options": options,
    "entries": entries,
    "exit-codes": exit_codes,
    "metrics": prometheus_metrics,
    "patches": patched_names,
    "patch-reasons": patch_reasons,
    "job-ends": job_ends,
    "costs": costs.table,
    "devices": devices.table,
}


def with_current_tables(page: str) -> str:
    """Return a page's text with today's tables."""

    def line(cells: Sequence[str]) -> str:
        return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |\n"

    def answer(request: re.Match[str]) -> str:
        name, *arguments = request[2].split()
        head, rows = TABLES[name](*arguments)
        return request[1] + line(head) + "|---" * len(head) + "|\n" + "".join(map(line, rows))

    return REQUEST.sub(answer, page)


if __name__ == "__main__":
    for path in Path(__file__).parent.rglob("*.md"):
        text = path.read_text()
        if (current := with_current_tables(text)) != text:
            path.write_text(current)

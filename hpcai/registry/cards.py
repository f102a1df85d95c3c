"""Model cards, which describe a version and its training: as JSON that follows card.schema.json,
and as Markdown for people.
"""

from __future__ import annotations

import html
import json
import math
import re
from pathlib import Path
from typing import Any

from hpcai.checkpoint.described import RunMetadata
from hpcai.core.text import printable
from hpcai.registry import history
from hpcai.registry.state import Version

FILE = "card.json"

_MARKDOWN = re.compile(r"[\\`*|~]|(?<![^\W_])_|_(?![^\W_])|\](?=\()")
"""Characters to escape in a Markdown cell: underscores not between letters, a bracket before a URL,
and the rest anywhere.
"""


def card(name: str, step: int, meta: dict[str, Any], metrics: dict[str, Any]) -> bytes:
    """Return the bytes of card.json for a checkpoint's step and metadata, and evaluation metrics."""
    record = RunMetadata.parse(meta)
    identity = dict(meta["identity"])
    shapes = [
        parameter[1] for parameter in (*identity.pop("parameters"), *(meta.get("levels") or []))
    ]
    return json.dumps(
        {
            "format": history.FORMAT,
            "name": name,
            "model": {
                "parameters": sum(math.prod(shape) for shape in shapes),
                "identity": identity,
            },
            "step": step,
            "figures": metrics,
            "data": record.data,
            "ranks": record.ranks,
            "mesh": record.mesh._asdict(),
            "options": record.options,
            "versions": record.provenance.get("versions"),
            "code": record.provenance.get("code"),
            "machine": record.provenance.get("machine"),
            "by": record.provenance.get("by"),
            "parents": list(record.parents),
        },
        indent=1,
    ).encode()


def schema() -> dict[str, Any]:
    """Return the published JSON Schema of cards."""
    card_schema: dict[str, Any] = json.loads(
        Path(__file__).with_name("card.schema.json").read_bytes()
    )
    return card_schema


def markdown(version: Version, card: dict[str, Any]) -> str:
    """Return the card as a Markdown page."""
    options = card["options"] or {}
    code = card["code"] or {}
    changed = " with changes" if code.get("changes") else ""
    versions = card["versions"] or {}
    sections = {
        "": {
            "stage": "removed" if version.removed else version.stage,
            "registered": f"{version.time} by {version.by}",
            "digest": version.digest,
            "signed by": version.signed or "nobody",
            "gates passed": ", ".join(version.passed) or "none",
        },
        "Model": {
            "kind": card["model"]["identity"]["model"],
            "parameters": f"{card['model']['parameters']:,}",
        },
        "Figures": {
            name.replace("_", " "): f"{value:.6g}" for name, value in card["figures"].items()
        },
        "Training": {
            "steps": f"{card['step']:,}",
            "ranks": (
                f"{card['ranks']} "
                f"({', '.join(f'{axis}={count}' for axis, count in card['mesh'].items())})"
            ),
            "login": card["by"] or "unknown",
            "machine": (card["machine"] or {}).get("host", "unknown"),
            "code": f"{code['commit']}{changed}" if code else "unknown",
            "versions": ", ".join(
                f"{name} {number}" for name, number in versions.items() if name != "kernels"
            )
            or "unknown",
        },
        "Data": {name: _json_text(value) for name, value in (card["data"] or {}).items()},
        "Made from": {
            parent["relation"]: f"{parent['path']} ({parent['digest']})"
            for parent in card["parents"]
        },
        "Options": {name: _json_text(value) for name, value in options.items() if _is_set(value)},
    }
    return "\n".join(
        [f"# {version}", *(_table(title, rows) for title, rows in sections.items() if rows)]
    )


def _table(title: str, rows: dict[str, str]) -> str:
    head = f"\n## {title}\n" if title else ""
    return "\n".join(
        [
            head,
            "| | |",
            "|---|---|",
            *(f"| {_cell(name)} | {_cell(value)} |" for name, value in rows.items()),
        ]
    )


def _cell(text: str) -> str:
    """Escape Markdown and HTML, so that a table cell shows the text literally.

    >>> print(_cell("a_b|c <b>*x*</b> [64, 32] [link](a) _y_"))
    a_b\\|c &lt;b&gt;\\*x\\*&lt;/b&gt; [64, 32] [link\\](a) \\_y\\_
    """
    return _MARKDOWN.sub(r"\\\g<0>", html.escape(printable(text), quote=False))


def _is_set(value: Any) -> bool:
    """Return whether an option has a value; 0 is one, although it equals False."""
    return value is not False and value not in (None, "", [])


def _json_text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)

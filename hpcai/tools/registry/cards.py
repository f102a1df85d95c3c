"""Model cards, which describe a version and its training.

A card is JSON that follows card.schema.json, and can be shown as Markdown.
"""

from __future__ import annotations

import html
import json
import math
import re
from pathlib import Path
from typing import Any

from hpcai.checkpoint.described import RunMetadata
from hpcai.common.text import printable
from hpcai.tools.registry import history
from hpcai.tools.registry.state import Version

FILE = "card.json"

_MARKDOWN = re.compile(r"[\\`*|~]|(?<![^\W_])_|_(?![^\W_])|\](?=\()")
"""Characters to escape in a Markdown cell.

These are underscores that are not between letters, a bracket before a URL, and the others anywhere.
"""


def card(name: str, step: int, meta: dict[str, Any], metrics: dict[str, Any]) -> bytes:
    """Return the bytes of card.json for a checkpoint's step, metadata and evaluation metrics."""
    record = RunMetadata.parse(meta)
    identity = dict(meta["identity"])
    float_arrays = identity.pop("parameters")
    quantized_arrays = meta.get("levels") or []
    parameters = sum(math.prod(shape) for _, shape, *_ in (*float_arrays, *quantized_arrays))
    fields = {
        "format": history.FORMAT,
        "name": name,
        "model": {"parameters": parameters, "identity": identity},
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
    }
    return json.dumps(fields, indent=1).encode()


def schema() -> dict[str, Any]:
    """Return the published JSON Schema of cards."""
    path = Path(__file__).with_name("card.schema.json")
    card_schema: dict[str, Any] = json.loads(path.read_bytes())
    return card_schema


def markdown(version: Version, card: dict[str, Any]) -> str:
    """Return the card as a Markdown page."""
    options = card["options"] or {}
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
        "Training": _training_rows(card),
        "Data": {name: _json_text(value) for name, value in (card["data"] or {}).items()},
        "Made from": {
            parent["relation"]: f"{parent['path']} ({parent['digest']})"
            for parent in card["parents"]
        },
        "Options": {name: _json_text(value) for name, value in options.items() if _is_set(value)},
    }
    tables = [_table(title, rows) for title, rows in sections.items() if rows]
    return "\n".join([f"# {version}", *tables])


def _training_rows(card: dict[str, Any]) -> dict[str, str]:
    """Return the rows of a card's table on how the model was trained."""
    mesh = ", ".join(f"{axis}={size}" for axis, size in card["mesh"].items())
    code = "unknown"
    if card["code"]:
        suffix = " with changes" if card["code"].get("changes") else ""
        code = f"{card['code']['commit']}{suffix}"
    versions = card["versions"] or {}
    packages = [f"{name} {number}" for name, number in versions.items() if name != "kernels"]
    return {
        "steps": f"{card['step']:,}",
        "ranks": f"{card['ranks']} ({mesh})",
        "login": card["by"] or "unknown",
        "machine": (card["machine"] or {}).get("host", "unknown"),
        "code": code,
        "versions": ", ".join(packages) or "unknown",
    }


def _table(title: str, rows: dict[str, str]) -> str:
    heading = f"\n## {title}\n" if title else ""
    lines = [f"| {_cell(name)} | {_cell(value)} |" for name, value in rows.items()]
    return "\n".join([heading, "| | |", "|---|---|", *lines])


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

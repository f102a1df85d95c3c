"""Model cards: what a version is and how it came about, as JSON by card.schema.json, and as Markdown for people."""

from __future__ import annotations

import html
import json
import math
import re
from pathlib import Path
from typing import Any

from hpcai.core.text import printable
from hpcai.registry import history
from hpcai.registry.state import Version

FILE = "card.json"

_MARKDOWN = re.compile(r"[\\`*|~]|(?<![^\W_])_|_(?![^\W_])|\](?=\()")
"""What has a meaning in a cell of Markdown: underscores not between letters, brackets before an address, the others anywhere."""


def card(name: str, manifest: dict[str, Any], figures: dict[str, Any]) -> bytes:
    """Return the card of a checkpoint, by its manifest and the figures of its evaluation, as the bytes of card.json."""
    meta = manifest["meta"]
    identity, told = dict(meta["identity"]), meta.get("provenance") or {}
    shapes = [one[1] for one in (*identity.pop("parameters"), *(meta.get("levels") or []))]
    return json.dumps(
        {
            "format": history.FORMAT,
            "name": name,
            "model": {"parameters": sum(math.prod(shape) for shape in shapes), "identity": identity},
            "step": manifest["step"],
            "figures": figures,
            "data": meta.get("data"),
            "ranks": meta["ranks"],
            "mesh": meta["mesh"],
            "options": told.get("options"),
            "versions": told.get("versions"),
            "code": told.get("code"),
            "machine": told.get("machine"),
            "by": told.get("by"),
            "parents": meta.get("parents") or [],
        },
        indent=1,
    ).encode()


def schema() -> dict[str, Any]:
    """Return the published JSON Schema of cards."""
    found: dict[str, Any] = json.loads(Path(__file__).with_name("card.schema.json").read_bytes())
    return found


def markdown(version: Version, card: dict[str, Any]) -> str:
    """Return the card as a page."""
    options, code = card["options"] or {}, card["code"] or {}
    changed = " with changes" if code.get("changes") else ""
    versions = card["versions"] or {}
    parts = {
        "": {
            "stage": "removed" if version.removed else version.stage,
            "registered": f"{version.time} by {version.by}",
            "digest": version.digest,
            "signed by": version.signed or "nobody",
            "gates passed": ", ".join(version.passed) or "none",
        },
        "Model": {"kind": card["model"]["identity"]["model"], "parameters": f"{card['model']['parameters']:,}"},
        "Figures": {name.replace("_", " "): f"{value:.6g}" for name, value in card["figures"].items()},
        "Training": {
            "steps": f"{card['step']:,}",
            "ranks": f"{card['ranks']} ({', '.join(f'{axis}={count}' for axis, count in card['mesh'].items())})",
            "by": card["by"] or "unknown",
            "machine": (card["machine"] or {}).get("host", "unknown"),
            "code": f"{code['commit']}{changed}" if code else "unknown",
            "versions": ", ".join(f"{name} {found}" for name, found in versions.items() if name != "kernels") or "unknown",
        },
        "Data": {name: _json_text(value) for name, value in (card["data"] or {}).items()},
        "Made from": {one["relation"]: f"{one['path']} ({one['digest']})" for one in card["parents"]},
        "Options": {name: _json_text(value) for name, value in options.items() if value not in (None, "", [], False)},
    }
    return "\n".join([f"# {version}", *(_table(title, rows) for title, rows in parts.items() if rows)])


def _table(title: str, rows: dict[str, str]) -> str:
    head = f"\n## {title}\n" if title else ""
    return "\n".join([head, "| | |", "|---|---|", *(f"| {_cell(name)} | {_cell(value)} |" for name, value in rows.items())])


def _cell(text: str) -> str:
    """Return a text that a page shows as it is, whatever Markdown and HTML it has.

    >>> print(_cell("a_b|c <b>*x*</b> [64, 32] [link](a) _y_"))
    a_b\\|c &lt;b&gt;\\*x\\*&lt;/b&gt; [64, 32] [link\\](a) \\_y\\_
    """
    return _MARKDOWN.sub(r"\\\g<0>", html.escape(printable(text), quote=False))


def _json_text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)

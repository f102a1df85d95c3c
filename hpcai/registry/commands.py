"""The commands of `python -m hpcai.registry`: their options, and what they print."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from typing import Any, NamedTuple

from hpcai.core.arguments import Parser, whole_number
from hpcai.core.text import counted, printable
from hpcai.errors import UsageError
from hpcai.registry import cards, changes, verifying
from hpcai.registry.folder import Registry
from hpcai.registry.state import GATES, STAGES, Version

MANY = 1_000_000

WHICH = "NAME/NUMBER, NAME@STAGE or NAME, its newest version"


class Command(NamedTuple):
    """run(where, options) returns what is printed; where is the registry, or for commands of all ranks the communicator. options:
    names with argparse's settings.
    """

    run: Callable[[Any, argparse.Namespace], str]
    help: str
    options: dict[str, dict[str, Any]]


def parser(commands: dict[str, Command], description: str | None) -> Parser:
    """Return the parser of the command line."""
    made = _Whole("hpcai.registry", description)
    made.add_argument("--folder", help="the registry's folder, which every command wants; a URL can be read")
    kinds = made.add_subparsers(dest="command", required=True, metavar="COMMAND", parser_class=_One)
    for name, command in commands.items():
        one = kinds.add_parser(name, help=command.help, description=command.help)
        one.add_argument("--folder", default=argparse.SUPPRESS, help=argparse.SUPPRESS)
        for option, settings in command.options.items():
            one.add_argument(option, **settings)
    return made


class _Whole(Parser):
    """The parser of the whole command line. --folder may stand before the command or after it."""

    def parse_args(self, args=None, namespace=None):
        """Return the values of options. Raises: UsageError, also if there is no folder."""
        found = super().parse_args(args, namespace)
        if not found.folder:
            self.error("the following arguments are required: --folder")
        return found


class _One(Parser):
    """The parser of one command."""

    def __init__(self, prog: str, description: str | None = None, **_: Any):
        super().__init__(prog, description)


def _register(registry: Registry, chosen: argparse.Namespace) -> str:
    name, slash, number = chosen.name.partition("/")
    if slash and not (number.isdecimal() and len(number) <= 15 and 0 < int(number) <= MANY):
        raise UsageError(f"{chosen.name[:99]}: a version's number is a whole number from 1")
    made = changes.register(registry, name, chosen.checkpoint, chosen.key, int(number) if slash else None)
    signed = "signed" if made.signed else "not signed"
    return f"{made} is registered: step {made.step:,}, {_figures(made) or 'not evaluated'}, {signed}"


def _list(registry: Registry, chosen: argparse.Namespace) -> str:
    found = [registry.find(chosen.name)] if chosen.name else []
    versions = [one for one in registry.read().live() if not found or one.name == found[0].name]
    if chosen.json:
        return json.dumps([_fields(one) for one in versions], indent=1)
    rows = [[str(one), one.stage, f"step {one.step:,}", _figures(one), one.time, one.by] for one in versions]
    rows = [[printable(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows) or "no versions"


def _show(registry: Registry, chosen: argparse.Namespace) -> str:
    version = registry.find(chosen.version)
    card = {} if version.removed else registry.card(version)
    if chosen.json:
        return json.dumps(_fields(version) | {"card": card}, indent=1)
    return cards.markdown(version, card) if card else f"{version} was removed"


def _path(registry: Registry, chosen: argparse.Namespace) -> str:
    return registry.path(changes.present(registry.find(chosen.version)))


def _fields(version: Version) -> dict[str, Any]:
    return vars(version) | {"version": str(version)}


def _figures(version: Version) -> str:
    return ", ".join(f"{name.replace('_', ' ')} {value:.4g}" for name, value in version.figures.items())


def _promote(registry: Registry, chosen: argparse.Namespace) -> str:
    now = {"archived": "archived", "candidate": "a candidate"}.get(chosen.stage, f"in {chosen.stage}")
    return f"{changes.promote(registry, chosen.version, chosen.stage)} is {now} now"


def _rollback(registry: Registry, chosen: argparse.Namespace) -> str:
    return f"{changes.rollback(registry, chosen.name)} is in production again"


def _attest(registry: Registry, chosen: argparse.Namespace) -> str:
    return f"{changes.attest(registry, chosen.version, chosen.gate, chosen.report)} has passed {chosen.gate}"


def _require(registry: Registry, chosen: argparse.Namespace) -> str:
    changes.require(registry, chosen.stage, chosen.gates)
    return f"{chosen.stage} requires {' and '.join(chosen.gates) or 'nothing'} now"


def _collect(registry: Registry, chosen: argparse.Namespace) -> str:
    gone = changes.collect(registry, chosen.keep)
    return f"{counted(len(gone), 'version')} removed{': ' if gone else ''}{', '.join(gone)}"


def _audit(registry: Registry, chosen: argparse.Namespace) -> str:
    head = verifying.verify(registry, chosen.head)
    return f"the history is whole: {head}"


_VERSION = {"metavar": "VERSION", "help": WHICH}
_JSON: dict[str, Any] = {"action": "store_true", "help": "print JSON"}
ALONE = {
    "register": Command(
        _register,
        "copy a checkpoint into the registry, as the next version of a name",
        {
            "name": {"help": "NAME, or NAME/NUMBER if it has to be that version"},
            "checkpoint": {"help": "a run's folder, or one checkpoint (step-N), or its URL"},
            "--key": {"default": "", "metavar": "FILE", "help": "sign the version with this private key"},
        },
    ),
    "list": Command(_list, "list versions", {"name": {"nargs": "?", "help": "of this model (all)"}, "--json": _JSON}),
    "show": Command(_show, "print a version's card", {"version": _VERSION, "--json": _JSON}),
    "path": Command(
        _path,
        "print the path of a version's checkpoint, for other commands",
        {"version": _VERSION},
    ),
    "promote": Command(_promote, "put a version into a stage", {"version": _VERSION, "stage": {"help": ", ".join(STAGES)}}),
    "rollback": Command(_rollback, "return to the version that was in production before", {"name": {"help": "the model's name"}}),
    "attest": Command(
        _attest,
        "note that a version has passed a gate",
        {"version": _VERSION, "gate": {"help": "evaluation or export"}, "report": {"help": "a file that shows it"}},
    ),
    "require": Command(
        _require,
        "set the gates before a stage",
        {
            "stage": {"help": ", ".join(STAGES)},
            "gates": {"nargs": "*", "help": f"any of {', '.join(GATES)}; or none"},
        },
    ),
    "gc": Command(
        _collect,
        "delete what killed writers left, and old versions",
        {"--keep": {"type": whole_number(0, MANY), "help": "also delete archived versions of a model but the newest KEEP"}},
    ),
    "audit": Command(
        _audit,
        "check the whole history",
        {
            "verify": {
                "nargs": "?",
                "choices": ("verify",),
                "help": "check each entry against those before it; print the last one's hash",
            },
            "--head": {"default": "", "metavar": "NUMBER:HASH", "help": "a hash from earlier, which the history has to have"},
        },
    ),
}
"""The commands that one rank does."""

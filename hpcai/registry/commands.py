"""The commands of `python -m hpcai.registry`, with their options and output."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from typing import Any, NamedTuple

from hpcai.core.arguments import Parser, argument, integer_argument, nonempty
from hpcai.core.text import counted, printable
from hpcai.errors import UsageError
from hpcai.registry import cards, changes, verifying
from hpcai.registry.folder import Registry
from hpcai.registry.signing import keys
from hpcai.registry.state import GATES, STAGES, Version

MAX_VERSIONS = 1_000_000

VERSION_HELP = "NAME/NUMBER, NAME@STAGE, or NAME for the newest version"


class Command(NamedTuple):
    """A subcommand.

    run(target, args) returns the text to print; target is the registry, or the communicator for a
    collective command. options: argparse's settings by option name; without a type, an option takes
    a text that is not empty.
    """

    run: Callable[[Any, argparse.Namespace], str]
    help: str
    options: dict[str, dict[str, Any]]


def parser(commands: dict[str, Command], description: str | None) -> Parser:
    """Return the parser of the command line."""
    main_parser = _MainParser("hpcai.registry", description)
    text = argument(nonempty)
    main_parser.add_argument(
        "--folder", help="the registry's folder (required); a URL is read-only"
    )
    main_parser.add_argument(
        "--identity",
        type=text,
        metavar="FILE",
        help="your private key or token, under a policy (default: $HPCAI_IDENTITY)",
    )
    subparsers = main_parser.add_subparsers(
        dest="command", required=True, metavar="COMMAND", parser_class=_SubcommandParser
    )
    for name, command in commands.items():
        subparser = subparsers.add_parser(name, help=command.help, description=command.help)
        for shared, reader in (("--folder", str), ("--identity", text)):
            subparser.add_argument(
                shared, type=reader, default=argparse.SUPPRESS, help=argparse.SUPPRESS
            )
        for option, settings in command.options.items():
            defaults: dict[str, Any] = {} if "action" in settings else {"type": text}
            subparser.add_argument(option, **defaults | settings)
    return main_parser


class _MainParser(Parser):
    """The parser of the whole command line. --folder and --identity may come before or after the
    command.
    """

    def parse_args(self, args=None, namespace=None):
        """Return the values of options. Raises: UsageError, also if there is no folder."""
        parsed = super().parse_args(args, namespace)
        if not parsed.folder and parsed.command != "token":
            self.error("the following arguments are required: --folder")
        return parsed


class _SubcommandParser(Parser):
    """The parser of one command."""

    def __init__(self, prog: str, description: str | None = None, **_: Any):
        super().__init__(prog, description)


def _register(registry: Registry, args: argparse.Namespace) -> str:
    name, slash, number = args.name.partition("/")
    if slash and not (number.isdecimal() and len(number) <= 15 and 0 < int(number) <= MAX_VERSIONS):
        raise UsageError(f"{args.name[:99]}: a version's number is an integer from 1")
    version = changes.register(
        registry, name, args.checkpoint, args.key or "", int(number) if slash else None
    )
    signed = "signed" if version.signed else "not signed"
    return (
        f"{version} is registered: step {version.step:,}, {_figures(version) or 'not evaluated'}, "
        f"{signed}"
    )


def _list(registry: Registry, args: argparse.Namespace) -> str:
    registry.authorize("read", args.name or "")
    selected = [registry.find(args.name)] if args.name else []
    versions = [
        version
        for version in registry.read().live()
        if not selected or version.name == selected[0].name
    ]
    if args.json:
        return json.dumps([_fields(version) for version in versions], indent=1)
    rows = [
        [
            str(version),
            version.stage,
            f"step {version.step:,}",
            _figures(version),
            version.time,
            version.by,
        ]
        for version in versions
    ]
    rows = [[printable(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return (
        "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows) or "no versions"
    )


def _show(registry: Registry, args: argparse.Namespace) -> str:
    registry.authorize("read", args.version)
    version = registry.find(args.version)
    card = {} if version.removed else registry.card(version)
    if args.json:
        return json.dumps(_fields(version) | {"card": card}, indent=1)
    return cards.markdown(version, card) if card else f"{version} was removed"


def _path(registry: Registry, args: argparse.Namespace) -> str:
    registry.authorize("read", args.version)
    return registry.path(changes.require_present(registry.find(args.version)))


def _fields(version: Version) -> dict[str, Any]:
    return vars(version) | {"version": str(version)}


def _figures(version: Version) -> str:
    return ", ".join(
        f"{name.replace('_', ' ')} {value:.4g}" for name, value in version.figures.items()
    )


def _promote(registry: Registry, args: argparse.Namespace) -> str:
    now = {"archived": "archived", "candidate": "a candidate"}.get(args.stage, f"in {args.stage}")
    return f"{changes.promote(registry, args.version, args.stage)} is {now} now"


def _rollback(registry: Registry, args: argparse.Namespace) -> str:
    return f"{changes.rollback(registry, args.name)} is in production again"


def _attest(registry: Registry, args: argparse.Namespace) -> str:
    return (
        f"{changes.attest(registry, args.version, args.gate, args.report)} has passed {args.gate}"
    )


def _require(registry: Registry, args: argparse.Namespace) -> str:
    changes.require(registry, args.stage, args.gates)
    return f"{args.stage} requires {' and '.join(args.gates) or 'nothing'} now"


def _collect(registry: Registry, args: argparse.Namespace) -> str:
    deleted = changes.collect(registry, args.keep)
    return (
        f"{counted(len(deleted), 'version')} removed{': ' if deleted else ''}{', '.join(deleted)}"
    )


def _audit(registry: Registry, args: argparse.Namespace) -> str:
    # first: the record of the decision would extend a truncated history
    verifying.verify(registry, args.head)
    registry.authorize("audit")
    return f"the history is whole: {verifying.head(registry)}"


def _policy(registry: Registry, args: argparse.Namespace) -> str:
    if args.file:
        changes.set_policy(registry, args.file)
        return f"the policy is {args.file} now; each command needs the identity of one of its users"
    registry.authorize("policy")
    present = registry.read().policy
    return (
        "there is no policy" if present is None else json.dumps({"users": present.users}, indent=1)
    )


def _token(registry: Registry, args: argparse.Namespace) -> str:
    return "{} holds the token, which is secret; name {} in the policy".format(
        *keys.make_token(args.name)
    )


_VERSION = {"metavar": "VERSION", "help": VERSION_HELP}
_JSON: dict[str, Any] = {"action": "store_true", "help": "print JSON"}
ROOT_COMMANDS = {
    "register": Command(
        _register,
        "copy a checkpoint into the registry, as the next version of a name",
        {
            "name": {"help": "NAME, or NAME/NUMBER to insist on that version number"},
            "checkpoint": {"help": "a run's folder, or one checkpoint (step-N), or its URL"},
            "--key": {"metavar": "FILE", "help": "sign the version with this private key"},
        },
    ),
    "list": Command(
        _list,
        "list versions",
        {"name": {"nargs": "?", "type": str, "help": "only this model (all)"}, "--json": _JSON},
    ),
    "show": Command(_show, "print a version's card", {"version": _VERSION, "--json": _JSON}),
    "path": Command(
        _path,
        "print the path of a version's checkpoint, for other commands",
        {"version": _VERSION},
    ),
    "promote": Command(
        _promote,
        "put a version into a stage",
        {"version": _VERSION, "stage": {"help": ", ".join(STAGES)}},
    ),
    "rollback": Command(
        _rollback,
        "return to the version that was in production before",
        {"name": {"help": "the model's name"}},
    ),
    "attest": Command(
        _attest,
        "record that a version has passed a gate",
        {
            "version": _VERSION,
            "gate": {"help": "evaluation or export"},
            "report": {"help": "a file as evidence"},
        },
    ),
    "require": Command(
        _require,
        "set the gates that a stage requires",
        {
            "stage": {"help": ", ".join(STAGES)},
            "gates": {"nargs": "*", "help": f"any of {', '.join(GATES)}; or none"},
        },
    ),
    "gc": Command(
        _collect,
        "delete leftovers of killed writers, and old versions",
        {
            "--keep": {
                "type": integer_argument(0, MAX_VERSIONS),
                "help": "also delete a model's archived versions except the newest KEEP",
            }
        },
    ),
    "policy": Command(
        _policy,
        "set who may do what, or print it",
        {"file": {"nargs": "?", "help": "a JSON file of users, roles and keys"}},
    ),
    "token": Command(
        _token,
        "make a user's token; needs no --folder",
        {"name": {"help": "writes NAME.token and NAME.pub"}},
    ),
    "audit": Command(
        _audit,
        "check the whole history",
        {
            "verify": {
                "nargs": "?",
                "choices": ("verify",),
                "help": "check each entry against the earlier entries; print the last hash",
            },
            "--head": {
                "metavar": "NUMBER:HASH",
                "help": "an earlier hash, which the history must contain",
            },
        },
    ),
}
"""The commands that only rank 0 runs."""

"""The commands of `python -m hpcai.registry`, with their options and output."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from hpcai.common.arguments import Parser, integer, nonempty
from hpcai.common.options import option, positional
from hpcai.common.text import counted, printable
from hpcai.errors import UsageError
from hpcai.tools.registry import cards, changes, verifying
from hpcai.tools.registry.folder import Registry
from hpcai.tools.registry.signing import keys
from hpcai.tools.registry.state import GATES, STAGES, Version

MAX_VERSIONS = 1_000_000

VERSION_HELP = "NAME/NUMBER, NAME@STAGE, or NAME for the newest version"


class Command(NamedTuple):
    """A subcommand.

    Attributes:
        run: takes the registry, or the communicator for a collective command, and the options.
            It returns the text to print.
        help: the summary in --help.
        options: the dataclass of its options.
    """

    run: Callable[[Any, Any], str]
    help: str
    options: type[RegistryOptions]


@dataclass(frozen=True, kw_only=True)
class RegistryOptions:
    """The options of every subcommand. They may come before or after its name."""

    folder: str = option("", "the registry's folder (required); a URL is read-only")
    identity: str | None = option(
        None,
        "your private key or token, under a policy (default: $HPCAI_IDENTITY)",
        nonempty,
        metavar="FILE",
    )


def parser(commands: dict[str, Command], description: str | None) -> Parser[RegistryOptions]:
    """Return the parser of the command line."""
    main_parser = Parser("hpcai.registry", description, RegistryOptions)
    for name, command in commands.items():
        main_parser.add_command(name, command.help, command.options)
    return main_parser


@dataclass(frozen=True, kw_only=True)
class _RegisterOptions(RegistryOptions):
    name: str = positional("NAME, or NAME/NUMBER to insist on that version number", nonempty)
    checkpoint: str = positional("a run's folder, or one checkpoint (step-N), or its URL", nonempty)
    key: str | None = option(
        None, "sign the version with this private key", nonempty, metavar="FILE"
    )


def _register(registry: Registry, args: _RegisterOptions) -> str:
    """Run `register` for NAME or NAME/NUMBER, and return the line that confirms it."""
    name, slash, digits = args.name.partition("/")
    number = None
    if slash:
        if not (digits.isdecimal() and len(digits) <= 15 and 0 < int(digits) <= MAX_VERSIONS):
            raise UsageError(f"{args.name[:99]}: a version's number is an integer from 1")
        number = int(digits)
    version = changes.register(registry, name, args.checkpoint, args.key, number)
    metrics = _metrics(version) or "not evaluated"
    signed = "signed" if version.signed else "not signed"
    return f"{version} is registered: step {version.step:,}, {metrics}, {signed}"


@dataclass(frozen=True, kw_only=True)
class _ListOptions(RegistryOptions):
    name: str = positional("only this model (default: all)", default="", nargs="?")
    json: bool = option(False, "print JSON")


def _list(registry: Registry, args: _ListOptions) -> str:
    """Run `list`: return the versions that still have files, as an aligned table or as JSON."""
    registry.authorize("read", args.name)
    model_name = registry.find(args.name).name if args.name else None
    versions = [version for version in registry.read().live() if model_name in (None, version.name)]
    if args.json:
        return json.dumps([_fields(version) for version in versions], indent=1)
    rows = [_row(version) for version in versions]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    return "\n".join(lines) or "no versions"


def _row(version: Version) -> list[str]:
    step = f"step {version.step:,}"
    cells = [str(version), version.stage, step, _metrics(version), version.time, version.by]
    return [printable(cell) for cell in cells]


@dataclass(frozen=True, kw_only=True)
class VersionOptions(RegistryOptions):
    """The options of a subcommand that takes one version."""

    version: str = positional(VERSION_HELP, nonempty, metavar="VERSION")


@dataclass(frozen=True, kw_only=True)
class _ShowOptions(VersionOptions):
    json: bool = option(False, "print JSON")


def _show(registry: Registry, args: _ShowOptions) -> str:
    """Run `show`: return a version's card as Markdown or as JSON."""
    registry.authorize("read", args.version)
    version = registry.find(args.version)
    card = {} if version.removed else registry.card(version)
    if args.json:
        return json.dumps(_fields(version) | {"card": card}, indent=1)
    return cards.markdown(version, card) if card else f"{version} was removed"


def _path(registry: Registry, args: VersionOptions) -> str:
    registry.authorize("read", args.version)
    return registry.path(changes.require_present(registry.find(args.version)))


def _fields(version: Version) -> dict[str, Any]:
    return vars(version) | {"version": str(version)}


def _metrics(version: Version) -> str:
    return ", ".join(
        f"{name.replace('_', ' ')} {value:.4g}" for name, value in version.figures.items()
    )


@dataclass(frozen=True, kw_only=True)
class _PromoteOptions(VersionOptions):
    stage: str = positional(", ".join(STAGES), nonempty)


def _promote(registry: Registry, args: _PromoteOptions) -> str:
    version = changes.promote(registry, args.version, args.stage)
    phrases = {"archived": "archived", "candidate": "a candidate"}
    phrase = phrases.get(args.stage, f"in {args.stage}")
    return f"{version} is {phrase} now"


@dataclass(frozen=True, kw_only=True)
class _RollbackOptions(RegistryOptions):
    name: str = positional("the model's name", nonempty)


def _rollback(registry: Registry, args: _RollbackOptions) -> str:
    version = changes.rollback(registry, args.name)
    return f"{version} is in production again"


@dataclass(frozen=True, kw_only=True)
class _AttestOptions(VersionOptions):
    gate: str = positional("evaluation or export", nonempty)
    report: str = positional("a file as evidence", nonempty)


def _attest(registry: Registry, args: _AttestOptions) -> str:
    version = changes.attest(registry, args.version, args.gate, args.report)
    return f"{version} has passed {args.gate}"


@dataclass(frozen=True, kw_only=True)
class _RequireOptions(RegistryOptions):
    stage: str = positional(", ".join(STAGES), nonempty)
    gates: Sequence[str] = positional(f"any of {', '.join(GATES)}; or none", nonempty, nargs="*")


def _require(registry: Registry, args: _RequireOptions) -> str:
    changes.require(registry, args.stage, args.gates)
    gates = " and ".join(args.gates) or "nothing"
    return f"{args.stage} requires {gates} now"


@dataclass(frozen=True, kw_only=True)
class _CollectOptions(RegistryOptions):
    keep: int | None = option(
        None,
        "also delete a model's archived versions except the newest KEEP",
        integer(0, MAX_VERSIONS),
    )


def _collect(registry: Registry, args: _CollectOptions) -> str:
    deleted = changes.collect(registry, args.keep)
    summary = f"{counted(len(deleted), 'version')} removed"
    return f"{summary}: {', '.join(deleted)}" if deleted else summary


@dataclass(frozen=True, kw_only=True)
class _AuditOptions(RegistryOptions):
    verify: str = positional(
        "check each entry against the earlier entries; print the last hash",
        nonempty,
        default="",
        nargs="?",
        choices=("verify",),
    )
    head: str | None = option(
        None, "an earlier hash, which the history must contain", nonempty, metavar="NUMBER:HASH"
    )


def _audit(registry: Registry, args: _AuditOptions) -> str:
    # Verify first: authorizing appends an entry, which would extend a truncated history.
    verifying.verify(registry, args.head)
    registry.authorize("audit")
    return f"the history is whole: {verifying.head(registry)}"


@dataclass(frozen=True, kw_only=True)
class _PolicyOptions(RegistryOptions):
    file: str = positional("a JSON file of users, roles and keys", nonempty, default="", nargs="?")


def _policy(registry: Registry, args: _PolicyOptions) -> str:
    """Run `policy`: set the policy from a file, or return the current one as JSON."""
    if args.file:
        changes.set_policy(registry, args.file)
        return f"the policy is {args.file} now; each command needs the identity of one of its users"
    registry.authorize("policy")
    policy = registry.read().policy
    if policy is None:
        return "there is no policy"
    return json.dumps({"users": policy.users}, indent=1)


@dataclass(frozen=True, kw_only=True)
class _TokenOptions(RegistryOptions):
    name: str = positional("writes NAME.token and NAME.pub", nonempty)


def _token(registry: Registry, args: _TokenOptions) -> str:
    token_file, public_file = keys.make_token(args.name)
    return f"{token_file} holds the token, which is secret; name {public_file} in the policy"


ROOT_COMMANDS = {
    "register": Command(
        _register,
        "copy a checkpoint into the registry, as the next version of a name",
        _RegisterOptions,
    ),
    "list": Command(_list, "list versions", _ListOptions),
    "show": Command(_show, "print a version's card", _ShowOptions),
    "path": Command(
        _path, "print the path of a version's checkpoint, for other commands", VersionOptions
    ),
    "promote": Command(_promote, "put a version into a stage", _PromoteOptions),
    "rollback": Command(
        _rollback, "return to the version that was in production before", _RollbackOptions
    ),
    "attest": Command(_attest, "record that a version has passed a gate", _AttestOptions),
    "require": Command(_require, "set the gates that a stage requires", _RequireOptions),
    "gc": Command(
        _collect, "delete leftovers of killed writers, and old versions", _CollectOptions
    ),
    "policy": Command(_policy, "set who may do what, or print it", _PolicyOptions),
    "token": Command(_token, "make a user's token; needs no --folder", _TokenOptions),
    "audit": Command(_audit, "check the whole history", _AuditOptions),
}
"""The commands that only rank 0 runs."""

"""The options of hpcai.serve."""

from __future__ import annotations

import re
from argparse import SUPPRESS
from collections.abc import Sequence
from typing import Any, NamedTuple

from hpcai.core.arguments import Parser, argument, number, whole
from hpcai.errors import UsageError

MAX_SECONDS = 1e6


class Settings(NamedTuple):
    """The options, with their defaults."""

    checkpoint: str = ""
    registry: str = ""
    model: str = ""
    public_key: str = ""
    audit: str = ""
    host: str = "127.0.0.1"
    port: int = 8000
    mesh: str = ""
    name: str = ""
    most_requests: int = 256
    most_mib: int = 32
    most_answer_mib: int = 128
    answer_s: float = 300.0
    stall_s: float = 5.0
    grace_s: float = 25.0
    key_file: str = ""
    ssl_certfile: str = ""
    ssl_keyfile: str = ""
    ssl_keyfile_password: str = ""


HELP = {
    "checkpoint": "a run's folder, for its newest checkpoint, also one that comes later; or one checkpoint (step-N)",
    "registry": "a registry's folder, in place of a checkpoint",
    "model": "with --registry: NAME@STAGE, whose version is followed, or NAME/NUMBER",
    "public_key": "with --registry: a file with the key that has to have signed each version",
    "audit": "with --registry: a folder for a history of the versions that were served, such as that registry",
    "host": "the address to listen on",
    "port": "the port; 0 takes a free one",
    "mesh": "how ranks share the model, as in tp=2; without it each rank has all of it and answers requests of its own",
    "name": "the model's name for clients; default: that of the run's folder",
    "most_requests": "texts and predictions that may be under way; more get status 429",
    "most_mib": "MiB of the longest body; a longer one gets status 413",
    "most_answer_mib": "MiB of the arrays of the longest answer; a request for more gets status 413",
    "answer_s": "seconds that an answer may take; then it ends with status 504",
    "stall_s": "seconds within which all ranks have to show that they compute, else the server is not ready",
    "grace_s": "seconds that answers may still take after TERM",
    "key_file": "a file with keys, one a line, of which clients have to send one",
    "ssl_certfile": "the certificate, for HTTPS",
    "ssl_keyfile": "its key",
    "ssl_keyfile_password": "the password of that key",
}


def _name(value: Any) -> str:
    """letters, digits, dots, dashes and underscores, 80 at most"""
    if not re.fullmatch(r"[A-Za-z0-9_][\w.-]{0,79}", value, re.ASCII):
        raise ValueError
    return value


_seconds = number(above=0, most=MAX_SECONDS, what="a number of seconds")
READERS = {
    "port": whole(0, 65535),
    "name": _name,
    "most_requests": whole(1, 1_000_000),
    "most_mib": whole(1, 4096),
    "most_answer_mib": whole(1, 1 << 20),
    "answer_s": _seconds,
    "stall_s": number(least=1, most=MAX_SECONDS, what="a number of seconds"),
    "grace_s": _seconds,
}


def parser() -> Parser:
    """Return the parser of the command line."""
    made = Parser("hpcai.serve", __doc__)
    made.add_argument("checkpoint", nargs="?", default="", help=HELP["checkpoint"])
    for name, default in Settings._field_defaults.items():
        if name != "checkpoint":
            shown = f" ({default})" if default != "" else ""
            flag = f"--{name.replace('_', '-')}"
            made.add_argument(flag, default=SUPPRESS, type=argument(READERS.get(name, str)), help=HELP[name] + shown)
    return made


def read(arguments: Sequence[str]) -> Settings:
    """Return the settings that these arguments give. Raises: UsageError."""
    found = Settings(**vars(parser().parse_args(arguments)))
    if bool(found.checkpoint) == bool(found.registry):
        raise UsageError("give either a checkpoint, or --registry DIR with --model NAME@STAGE")
    if bool(found.registry) != bool(found.model) or (found.public_key + found.audit and not found.registry):
        raise UsageError("--registry DIR and --model NAME@STAGE are given together, and --public-key and --audit only with them")
    if (found.ssl_keyfile or found.ssl_keyfile_password) and not found.ssl_certfile:
        raise UsageError("--ssl-keyfile and its password serve nothing without the certificate: give --ssl-certfile as well")
    return found

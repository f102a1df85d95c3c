"""The options of hpcai.serve."""

from __future__ import annotations

import re
from argparse import SUPPRESS
from collections.abc import Sequence
from typing import Any, NamedTuple

from hpcai.core.arguments import Parser, argument, integer, nonempty, number
from hpcai.errors import UsageError
from hpcai.inference import weights
from hpcai.inference.scheduler import MAX_GUESSES, SPECULATE_HELP

MAX_SECONDS = 1e6

NAME_IN_PATH = "[^/]+(?:/(?!(?:ready|infer|versions)(?:/|$))[^/]+)?"
"""A model's name in a URL: NAME or OWNER/NAME.

The words that follow a name in the routes are no part of it.
"""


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
    policy: str = ""
    identity: str = ""
    quantize: str = ""
    speculate: int = 0

    @property
    def speed(self) -> dict[str, Any]:
        """The options of a language model's Engine."""
        return {"quantize": self.quantize, "speculate": self.speculate}


HELP = {
    "checkpoint": (
        "a run's folder, for its newest checkpoint, followed as it changes; one checkpoint "
        "(step-N); a folder of transformers; or a name on Hugging Face's hub (OWNER/MODEL)"
    ),
    "registry": "a registry's folder, in place of a checkpoint",
    "model": "with --registry: NAME@STAGE, whose version is followed, or NAME/NUMBER",
    "public_key": "with --registry: a file with the public key that must have signed each version",
    "audit": (
        "with --registry or --policy: a folder for a history of the versions served and of a "
        "policy's decisions"
    ),
    "host": "the address to listen on",
    "port": "the port; 0 takes a free one",
    "mesh": (
        "how ranks share the model, as in tp=2; by default each rank has the whole model and "
        "answers its own requests"
    ),
    "name": (
        "the model's name for clients; default: that on the hub (OWNER/MODEL), or of the run's "
        "folder"
    ),
    "most_requests": "maximum number of open texts and predictions; more get status 429",
    "most_mib": "maximum size of a body in MiB; a larger one gets status 413",
    "most_answer_mib": (
        "maximum size of a response's arrays in MiB; a request for more gets status 413"
    ),
    "answer_s": "seconds that an answer may take; then it ends with status 504",
    "stall_s": "seconds within which all ranks must respond, else the server is not ready",
    "grace_s": "seconds that answers may still take after TERM",
    "key_file": "a file with keys, one a line, of which clients must send one",
    "ssl_certfile": "the certificate, for HTTPS",
    "ssl_keyfile": "its key",
    "ssl_keyfile_password": "the password of that key",
    "policy": (
        "a JSON file of users and roles, which decides on each request; default: the registry's "
        "policy, if it has one"
    ),
    "identity": (
        "the server's own private key or token, for a registry with a policy (default: "
        "$HPCAI_IDENTITY)"
    ),
    "quantize": weights.HELP,
    "speculate": SPECULATE_HELP,
}


def _name(value: Any) -> str:
    """NAME or OWNER/NAME, each of up to 96 letters, digits, dots, dashes and underscores; no
    OWNER/ready, /infer or /versions
    """
    is_safe = all(re.fullmatch(r"\w[\w.-]{0,95}", part, re.ASCII) for part in value.split("/"))
    if not (is_safe and re.fullmatch(NAME_IN_PATH, value)):
        raise ValueError
    return value


_seconds = number(above=0, max=MAX_SECONDS, what="a number of seconds")
READERS = {
    "port": integer(0, 65535),
    "name": _name,
    "most_requests": integer(1, 1_000_000),
    "most_mib": integer(1, 4096),
    "most_answer_mib": integer(1, 1 << 20),
    "answer_s": _seconds,
    "stall_s": number(min=1, max=MAX_SECONDS, what="a number of seconds"),
    "grace_s": _seconds,
    "speculate": integer(0, MAX_GUESSES),
    **dict.fromkeys(("registry", "model", "mesh", "quantize", "ssl_keyfile_password"), str),
}
"""The readers of options. Any other option takes a text that is not empty."""


def parser() -> Parser:
    """Return the parser of the command line."""
    arguments = Parser("hpcai.serve", __doc__)
    arguments.add_argument("checkpoint", nargs="?", default="", help=HELP["checkpoint"])
    for name, default in Settings._field_defaults.items():
        if name != "checkpoint":
            shown = f" ({default})" if default != "" else ""
            flag = f"--{name.replace('_', '-')}"
            reader = READERS.get(name, nonempty)
            arguments.add_argument(
                flag, default=SUPPRESS, type=argument(reader), help=HELP[name] + shown
            )
    arguments.add_encrypt()
    return arguments


def read(arguments: Sequence[str]) -> Settings:
    """Parse the command line. Raises: UsageError."""
    settings = Settings(**vars(parser().parse_args(arguments)))
    if bool(settings.checkpoint) == bool(settings.registry):
        raise UsageError("give either a checkpoint, or --registry DIR with --model NAME@STAGE")
    for_registry = settings.public_key or (settings.audit and not settings.policy)
    if bool(settings.registry) != bool(settings.model) or (for_registry and not settings.registry):
        raise UsageError(
            "--registry DIR and --model NAME@STAGE are given together, and --public-key and "
            "--audit only with them"
        )
    if (settings.ssl_keyfile or settings.ssl_keyfile_password) and not settings.ssl_certfile:
        raise UsageError(
            "--ssl-keyfile and its password need the certificate: give --ssl-certfile as well"
        )
    weights.bits_of(settings.quantize)
    return settings

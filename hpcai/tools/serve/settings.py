"""The options of hpcai.serve."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from hpcai.common.arguments import Parser, integer, nonempty, number, with_description
from hpcai.common.options import option, positional
from hpcai.errors import UsageError
from hpcai.tools.inference import weights
from hpcai.tools.inference.scheduler import MAX_GUESSES, SPECULATE_HELP

MAX_SECONDS = 1e6

NAME_IN_PATH = "[^/]+(?:/(?!(?:ready|infer|versions)(?:/|$))[^/]+)?"
"""A model's name in a URL: NAME or OWNER/NAME.

The words that follow a name in the routes are not part of it.
"""


def _check_name(value: Any) -> str:
    is_safe = all(re.fullmatch(r"\w[\w.-]{0,95}", part, re.ASCII) for part in value.split("/"))
    if not (is_safe and re.fullmatch(NAME_IN_PATH, value)):
        raise ValueError
    return value


_model_name = with_description(
    "NAME or OWNER/NAME, each of up to 96 letters, digits, dots, dashes and underscores; no "
    "OWNER/ready, /infer or /versions",
    _check_name,
)
_seconds = number(above=0, max=MAX_SECONDS, what="a number of seconds")


@dataclass(frozen=True)
class Settings:
    """The options of hpcai.serve."""

    checkpoint: str = positional(
        "a run's folder, for its newest checkpoint, followed as it changes; one checkpoint "
        "(step-N); a folder of transformers; or a name on Hugging Face's hub (OWNER/MODEL)",
        default="",
        nargs="?",
    )
    registry: str = option("", "a registry's folder, in place of a checkpoint")
    model: str = option(
        "", "with --registry: NAME@STAGE, whose version is followed, or NAME/NUMBER"
    )
    public_key: str = option(
        "",
        "with --registry: a file with the public key that must have signed each version",
        nonempty,
    )
    audit: str = option(
        "",
        "with --registry or --policy: a folder for a history of the versions served and of a "
        "policy's decisions",
        nonempty,
    )
    host: str = option("127.0.0.1", "the address to listen on", nonempty)
    port: int = option(8000, "the port; 0 takes a free one", integer(0, 65535))
    mesh: str = option(
        "",
        "how ranks share the model, as in tp=2; by default each rank has the whole model and "
        "answers its own requests",
    )
    name: str = option(
        "",
        "the model's name for clients; default: that on the hub (OWNER/MODEL), or of the run's "
        "folder",
        _model_name,
    )
    max_requests: int = option(
        256,
        "maximum number of open completions and predictions; more get status 429",
        integer(1, 1_000_000),
    )
    max_body_mib: int = option(
        32,
        "maximum size of a request's body in MiB; a larger one gets status 413",
        integer(1, 4096),
    )
    max_response_mib: int = option(
        128,
        "maximum size of a response's arrays in MiB; a request for more gets status 413",
        integer(1, 1 << 20),
    )
    answer_s: float = option(
        300.0, "seconds that a response may take; then it ends with status 504", _seconds
    )
    stall_s: float = option(
        5.0,
        "seconds within which all ranks must respond, else the server is not ready",
        number(min=1, max=MAX_SECONDS, what="a number of seconds"),
    )
    grace_s: float = option(25.0, "seconds that responses may still take after TERM", _seconds)
    key_file: str = option(
        "", "a file with API keys, one per line, of which clients must send one", nonempty
    )
    ssl_certfile: str = option("", "the certificate, for HTTPS", nonempty)
    ssl_keyfile: str = option("", "the certificate's private key", nonempty)
    ssl_keyfile_password: str = option("", "the password of that key")
    policy: str = option(
        "",
        "a JSON file of users and roles, which decides on each request; default: the registry's "
        "policy, if it has one",
        nonempty,
    )
    identity: str = option(
        "",
        "the server's own private key or token, for a registry with a policy (default: "
        "$HPCAI_IDENTITY)",
        nonempty,
    )
    quantize: str = option("", weights.HELP)
    speculate: int = option(0, SPECULATE_HELP, integer(0, MAX_GUESSES))

    @property
    def speed(self) -> dict[str, Any]:
        """The options of a language model's Engine."""
        return {"quantize": self.quantize, "speculate": self.speculate}


def parser() -> Parser[Settings]:
    """Return the parser of the command line."""
    command_line = Parser("hpcai.serve", __doc__, Settings)
    command_line.add_encrypt()
    return command_line


def read(arguments: Sequence[str]) -> Settings:
    """Parse the command line. Raises: UsageError."""
    settings = parser().parse(arguments)
    if bool(settings.checkpoint) == bool(settings.registry):
        raise UsageError("give either a checkpoint, or --registry DIR with --model NAME@STAGE")
    needs_registry = settings.public_key or (settings.audit and not settings.policy)
    if bool(settings.registry) != bool(settings.model) or (
        needs_registry and not settings.registry
    ):
        raise UsageError(
            "--registry DIR and --model NAME@STAGE are given together, and --public-key and "
            "--audit only with them"
        )
    if (settings.ssl_keyfile or settings.ssl_keyfile_password) and not settings.ssl_certfile:
        raise UsageError(
            "--ssl-keyfile and its password need the certificate: give --ssl-certfile as well"
        )
    weights.bits_of(settings.quantize)  # raises UsageError for an invalid --quantize
    return settings

"""Completes the options that the parser leaves pending, since their defaults depend on --weights or
on the path of --data.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from hpcai.comm.communicator import Communicator
from hpcai.train.options import compatibility, defaults, parser
from hpcai.train.options.defaults import PendingOptions
from hpcai.train.options.options import FINE_TUNING, Options
from hpcai.train.planning import inherited


def read_options(arguments: Sequence[str]) -> Options:
    """Parse a command line and complete its options, on one rank.

    Raises: as `parser.parse`; CheckpointError.
    """
    return complete(parser.parse(arguments))


def complete(options: Options) -> Options:
    """Return the checked options with their defaults, on one rank.

    Raises: UsageError, CheckpointError.
    """
    if not isinstance(options, PendingOptions):
        return options
    given = options.given
    options = _with_values(options, {})
    shortens = (
        "context" not in given
        if options.auto_options is None
        else "context" in options.auto_options
    )
    longest = FINE_TUNING["context"] if shortens and compatibility.fine_tunes(options) else None
    return defaults.filled(
        _with_values(options, inherited.shape_of_weights(options, given, longest)), given
    )


def complete_on_root(options: Options, comm: Communicator) -> Options:
    """Return `complete(options)` on all ranks, of which only rank 0 reads files.

    Each keeps its users' objects. Collective.
    """
    if not isinstance(options, PendingOptions):
        return options

    def chosen() -> dict[str, Any]:
        return {
            name: value
            for name, value in vars(complete(options)).items()
            if value is not getattr(options, name)
        }

    return _with_values(options, comm.on_root(chosen))


def _with_values(options: Options, values: dict[str, Any]) -> Options:
    """Return options that are not pending."""
    return Options(
        **{field.name: getattr(options, field.name) for field in dataclasses.fields(Options)}
        | values
    )

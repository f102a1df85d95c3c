"""Complete the pending options, whose defaults depend on --weights or on the path of --data."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from hpcai.comm import Communicator
from hpcai.train.options import compatibility, defaults, parser
from hpcai.train.options.defaults import PendingOptions
from hpcai.train.options.options import FINE_TUNING, Options


def read_options(arguments: Sequence[str]) -> Options:
    """Parse a command line and complete its options, on one rank.

    Raises: as `parser.parse`; CheckpointError.
    """
    return complete(parser.parse(arguments))


def complete(options: Options) -> Options:
    """Return the checked options with their defaults, on one rank.

    Raises: UsageError, CheckpointError.
    """
    from hpcai.train.planning import inherited

    if not isinstance(options, PendingOptions):
        return options
    given = options.given
    options = Options(**options.by_name())
    if options.auto_options is None:
        context_is_default = "context" not in given
    else:
        context_is_default = "context" in options.auto_options
    max_context = None
    if context_is_default and compatibility.fine_tunes(options):
        max_context = FINE_TUNING["context"]
    shape = inherited.shape_of_weights(options, given, max_context)
    return defaults.filled(options.replace(**shape), given)


def complete_on_root(options: Options, comm: Communicator) -> Options:
    """Return `complete(options)` on all ranks, of which only rank 0 reads files.

    Each keeps its users' objects. Collective.
    """
    if not isinstance(options, PendingOptions):
        return options

    def changed_values() -> dict[str, Any]:
        return {
            name: value
            for name, value in vars(complete(options)).items()
            if value is not getattr(options, name)
        }

    return Options(**options.by_name() | comm.on_root(changed_values))

"""The options that do not scale to any number of ranks, and their limits.

Only a limit past which results would be wrong refuses a run. The others are estimates from counts
(docs/notes/scale.md).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from hpcai.common import log
from hpcai.common.log import advisory
from hpcai.errors import UsageError
from hpcai.strategies import named as strategies
from hpcai.train.options.options import Options


class RankLimit(NamedTuple):
    """A row of the table.

    option: as on the command line.
    applies: returns whether a run has the option.
    max_ranks: the limit on data-parallel ranks.
    reason, advice: for the message.
    refuses: whether a run past the limit is refused, and not only warned.
    """

    option: str
    applies: Callable[[Options], bool]
    max_ranks: int
    reason: str
    advice: str
    refuses: bool = False


LIMITS = (
    RankLimit(
        "--strategy gossip:async",
        lambda options: options.strategy == "gossip:async",
        max_ranks=1024,
        reason="every rank assigns the batches of all ranks",
        advice="use --strategy gossip:exp",
    ),
    RankLimit(
        "--strategy ps",
        lambda options: strategies.has_servers(options.strategy),
        max_ranks=1024,
        reason="a server answers every worker in each step",
        advice="use --strategy sync or --strategy local:8",
    ),
    RankLimit(
        "--balance auto",
        lambda options: options.balance == "auto",
        max_ranks=1024,
        reason="every rank computes the shares of all ranks",
        advice="leave it out",
    ),
    RankLimit(
        "--robust",
        lambda options: options.robust is not None,
        max_ranks=4096,
        reason="every rank takes medians over all ranks",
        advice="leave it out",
    ),
    RankLimit(
        "--guard",
        lambda options: options.guard,
        max_ranks=4096,
        reason="in a checked step every rank checks a payload of every rank",
        advice="leave it out",
    ),
    RankLimit(
        "--elastic",
        lambda options: options.elastic != "never",
        max_ranks=4096,
        reason="in a recovery every rank hears from every rank",
        advice="leave it out, and restart with --resume auto",
    ),
    RankLimit(
        "--compress int8sum",
        lambda options: "int8sum" in options.codecs,
        max_ranks=2**15 - 1,
        reason="the sum of all ranks' levels must fit into 16 bits",
        advice="take int8",
        refuses=True,
    ),
)


def check(options: Options, dp: int) -> None:
    """Raise UsageError if a run on `dp` data-parallel ranks exceeds a hard limit."""
    for limit in _exceeded_limits(options, dp):
        if limit.refuses:
            raise UsageError(
                f"{limit.option} expected at most {limit.max_ranks:,} data-parallel ranks, got "
                f"{dp:,}: {limit.reason}; {limit.advice}"
            )


@advisory()
def warn(options: Options, dp: int) -> None:
    """Print a warning for each limit that the run exceeds. On rank 0."""
    for limit in _exceeded_limits(options, dp):
        problem = (
            f"{limit.option} may be slow on more than {limit.max_ranks:,} data-parallel ranks, "
            f"since {limit.reason}"
        )
        log.warn(f"{problem}. If the run is slow, {limit.advice}.")


def _exceeded_limits(options: Options, dp: int) -> list[RankLimit]:
    return [limit for limit in LIMITS if dp > limit.max_ranks and limit.applies(options)]

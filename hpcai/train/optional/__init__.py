"""Features that are loaded only if an option asks for them.

callbacks.py            which options ask for which `Callback`
balancing.py            --balance auto, with the arithmetic of balance.py
early_stopping.py       --keep-best and --patience
elastic/                --elastic and --spare-ranks
fixed_micro_batches.py  --compress reproducible
guard.py                --guard, with replay_random.py
long_steps.py           a signal between micro-batches
private/                --private
pruning.py              --prune
queued.py               steps that keep a GPU busy, with prefetch.py
sampling.py             --sample-bytes
timed_checkpoints.py    --checkpoint-minutes

What changes the mean or the update wraps the strategy instead, as --quantize and --robust do; see
replica.py. All options are declared in options/options.py, so that --help loads no feature.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hpcai.train.epoch import RunResult
    from hpcai.train.options.options import Options


def supervisor(options: Options) -> Callable[..., RunResult] | None:
    """Return the function that starts and restarts the loop, if an option needs one."""
    if options.elastic == "never":
        return None
    from hpcai.train.optional.elastic import supervising

    return supervising.run

"""The table of what runs where in core/gpu.md, from the rules that refuse a GPU.

`python docs/tables.py` rewrites it.
"""

from __future__ import annotations

import collections
from collections.abc import Iterator

from hpcai.common.choices import Requirements, allowed
from hpcai.nn.table import MODELS
from hpcai.optim.optimizers import OPTIMIZERS
from hpcai.reduce.reducers.codec_table import CODECS
from hpcai.strategies.named import STRATEGIES
from hpcai.train.options import compatibility

TABLES = {"model": MODELS, "optimizer": OPTIMIZERS, "compress": CODECS, "strategy": STRATEGIES}


def rows() -> Iterator[tuple[str, str, str]]:
    """Yield a row for each option that names a choice, and one for each other option that needs the
    CPU.
    """
    for option, table in TABLES.items():
        anywhere = []
        by_reason = collections.defaultdict(list)
        for name, choice in table.items():
            names = (
                by_reason[_reason(choice.requires)]
                if compatibility.needs_cpu(choice.requires)
                else anywhere
            )
            names.append(f"`{name}`")
        only_cpu = "; ".join(f"{', '.join(names)}: {reason}" for reason, names in by_reason.items())
        yield f"`--{option}`", ", ".join(anywhere), only_cpu
    for conditions, requires in compatibility.RULES:
        if compatibility.needs_cpu(requires):
            given = {
                name: True if value is compatibility.ON else value
                for name, value in conditions.items()
            }
            yield (
                " with ".join(
                    f"`{compatibility.format_option(name, value)}`" for name, value in given.items()
                ),
                "",
                _reason(requires),
            )


def _reason(requires: Requirements) -> str:
    return allowed(requires["device"]).reason


def table() -> tuple[tuple[str, ...], list[tuple[str, str, str]]]:
    """Return the header and the rows."""
    return ("option", "on GPUs too", "on the CPU only"), list(rows())

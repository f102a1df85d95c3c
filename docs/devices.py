"""The table of what runs where in core/gpu.md, from the rules that refuse a GPU.

`python docs/devices.py` rewrites it.
"""

from __future__ import annotations

import collections
import re
from collections.abc import Iterator
from pathlib import Path

from hpcai.core.choices import Requirements, allowed
from hpcai.nn.table import MODELS
from hpcai.optim.optimizers import OPTIMIZERS
from hpcai.reduce.reducers.codec_table import CODECS
from hpcai.strategies.named import STRATEGIES
from hpcai.train.options import compatibility

PAGE = Path(__file__).with_name("core") / "gpu.md"
HEAD = "| option | on GPUs too | on the CPU only |\n|---|---|---|\n"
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


def with_current_table(page: str) -> str:
    """Return the page's text with today's table."""
    table = HEAD + "".join(f"| {' | '.join(row)} |\n" for row in rows())
    updated, count = re.subn(re.escape(HEAD) + r"(\|.*\n)*", lambda match: table, page)
    assert count == 1, "the page has no such table"
    return updated


if __name__ == "__main__":
    PAGE.write_text(with_current_table(PAGE.read_text()))

"""The tables of a record. A page asks for one by two comments, between which it is written:

<!-- figures: readme -->
<!-- end of figures -->
"""

from __future__ import annotations

import re
import statistics
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from bench.harness.output import table_header, table_row
from bench.harness.processes import ROOT
from bench.headline.record import (
    BUCKET_MIB,
    FABRIC,
    FAST_TCP,
    NODE,
    SLOW_TCP,
    Curve,
    Record,
    gbit,
)

PAGES = {
    ROOT / "README.md": ["readme"],
    ROOT / "docs/speed.md": ["overview", "break_even", "gradient_losses"],
    ROOT / "bench/results/headline.md": ["run", "allreduce", "gradients", "deepspeed", "steps"],
}
"""The tables of each page, in their order."""

WRAPPERS = ("DDP", "FSDP2")
END = "<!-- end of figures -->"
REQUEST = re.compile(rf"(<!-- figures: (\w+) -->\n)(?:(?!<!--).)*{END}", re.DOTALL)


def with_figures(path: Path, record: Record) -> str:
    """Return a page's text with the tables of this record.

    Raises: ValueError if the comments around a table are damaged.
    """
    page = path.read_text()
    found = [name for _, name in REQUEST.findall(page)]
    if found != PAGES[path]:
        raise ValueError(f"{path}: expected both comments around {PAGES[path]}, got {found}")
    return REQUEST.sub(lambda match: f"{match[1]}{TABLES[match[2]](record)}\n{END}", page)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join([table_header(*header), *(table_row(*row) for row in rows)])


def times(speedup: float) -> str:
    """Describe a speed-up, in bold if it is a loss.

    >>> times(1.5), times(0.904)
    ('1.50x', '**0.90x**')
    """
    return f"{speedup:.2f}x" if round(speedup, 2) >= 1 else f"**{speedup:.2f}x**"


def labeled(speedups: Mapping[str, float]) -> str:
    return ", ".join(f"{label} {times(speedup)}" for label, speedup in speedups.items())


def mean_and_worst(curve: Curve) -> str:
    mean = statistics.geometric_mean(curve.values())
    return f"{times(mean)}; worst size {times(min(curve.values()))}"


def allreduce_row(record: Record, link: str) -> tuple[str, str, str]:
    rival = f"the fastest of three {'tuned ' if link == NODE else ''}MPIs"
    work = f"all-reduce on {record.link_name(link)}"
    return work, rival, mean_and_worst(record.against_fastest(link))


def fp8_row(record: Record, link: str) -> tuple[str, str, str]:
    speedup = record.gradients[link][BUCKET_MIB]["speedup"]["fp8"]
    work = f"{BUCKET_MIB} MiB in fp8 on {record.link_name(link)}"
    return work, "the fastest MPI", times(speedup)


def deepspeed_row(record: Record) -> tuple[str, str, str]:
    curve = record.deepspeed["`dist.all_reduce`, f32"]
    return "`dist.all_reduce` on one node", "DeepSpeed's kernel", mean_and_worst(curve)


def gloo_row(record: Record, model: str, name: str) -> tuple[str, str, str]:
    speedups = {kind: record.steps[f"{kind}, {model}"]["speedup"]["Gloo"] for kind in WRAPPERS}
    return f"PyTorch's step of {name} on one node", "Gloo", labeled(speedups)


def own_step_row(record: Record) -> tuple[str, str, str]:
    eager, compiled = record.steps["own GPT-2"]["speedup"].values()
    speedups = labeled({"eager": eager, "compiled": compiled})
    return "`hpcai train`'s step of GPT-2 124M", "PyTorch", speedups


def readme(record: Record) -> str:
    rows = [
        allreduce_row(record, NODE),
        allreduce_row(record, FABRIC),
        fp8_row(record, SLOW_TCP),
        deepspeed_row(record),
        gloo_row(record, "GPT-2", "GPT-2 124M"),
        own_step_row(record),
    ]
    return table((record.origin(), "against", "speed-up"), rows)


def overview(record: Record) -> str:
    """Return speed.md's table, by kind of user."""
    rows_by_user = {
        "call `MPI_Allreduce`": [allreduce_row(record, link) for link in record.allreduce],
        "compress gradients": [fp8_row(record, link) for link in (SLOW_TCP, FAST_TCP, FABRIC)],
        "run PyTorch on CPUs": [
            gloo_row(record, "MLP", "a small MLP"),
            gloo_row(record, "GPT-2", "GPT-2 124M"),
            deepspeed_row(record),
        ],
        "use `hpcai train`": [own_step_row(record)],
    }
    rows = [
        (user if index == 0 else "", *row)
        for user, its_rows in rows_by_user.items()
        for index, row in enumerate(its_rows)
    ]
    return table(("if you", record.origin(), "against", "speed-up"), rows)


def break_even(record: Record) -> str:
    """Return the rate at which one core averages a bucket on the fabric, for each codec."""
    rates = dict(record.gradients[FABRIC][BUCKET_MIB]["gbit"])
    del rates["none"]
    return table((record.origin(), *rates), [("break-even per core", *map(gbit, rates.values()))])


def gradient_losses(record: Record) -> str:
    """Return the range of the reducer's speed on the fabric, over the sizes of gradients."""
    rows = []
    for name, codec in (("without compression", "none"), ("in bf16", "bf16")):
        speedups = [result["speedup"][codec] for result in record.gradients[FABRIC].values()]
        rows.append((f"`GradientReducer` {name}", f"{min(speedups):.2f}x to {max(speedups):.2f}x"))
    return table((f"on {record.link_name(FABRIC)}", "against one flat `MPI_Allreduce`"), rows)


def run(record: Record) -> str:
    return f"{record.origin()}, in {record.minutes} minutes.\n{', '.join(record.libraries)}."


def by_size(title: str, curves: Mapping[str, Curve]) -> str:
    """Return a table with a column for each curve."""
    sizes = next(iter(curves.values()))
    rows = [(size, *(f"{curve[size]:.2f}" for curve in curves.values())) for size in sizes]
    return table((title, *curves), rows)


def allreduce(record: Record) -> str:
    by_link = dict(record.allreduce)
    by_link[NODE] = by_link[NODE] | {"the same, in symmetric memory": record.symmetric}
    tables = [by_size(record.link_name(link), curves) for link, curves in by_link.items()]
    return "\n\n".join(tables)


def gradients(record: Record) -> str:
    rows = []
    for link, by_mib in record.gradients.items():
        for mib, result in by_mib.items():
            speedups = [f"{speedup:.2f}" for speedup in result["speedup"].values()]
            rival = f"{result['mpi']}, {gbit(result['mpi_gbit'])}"
            rows.append((record.link_name(link), f"{mib} MiB", rival, *speedups))
    codecs = record.gradients[FABRIC][BUCKET_MIB]["speedup"]
    return table(("link", "gradient", "the fastest MPI", *codecs), rows)


def deepspeed(record: Record) -> str:
    return by_size("size", record.deepspeed)


def steps(record: Record) -> str:
    rows = [(name, f"{1e3 * step['seconds']:,.0f} ms") for name, step in record.steps.items()]
    return table(("step", "hpcai's time"), rows)


WRITERS = (
    readme,
    overview,
    break_even,
    gradient_losses,
    run,
    allreduce,
    gradients,
    deepspeed,
    steps,
)
TABLES = {write.__name__: write for write in WRITERS}

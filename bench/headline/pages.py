"""The tables of a record. A page asks for one by two comments, between which it is written:

<!-- figures: readme -->
<!-- end of figures -->
"""

from __future__ import annotations

import re
import statistics
from collections.abc import Iterable, Mapping, Sequence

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

PAGES = [ROOT / name for name in ("README.md", "docs/speed.md", "bench/results/headline.md")]
REQUEST = re.compile(r"(<!-- figures: (\w+) -->\n).*?(<!-- end of figures -->)", re.DOTALL)


def with_figures(page: str, record: Record) -> str:
    """Return the page with the tables that it asks for."""
    return REQUEST.sub(lambda match: f"{match[1]}{TABLES[match[2]](record)}\n{match[3]}", page)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join([table_header(*header), *(table_row(*row) for row in rows)])


def times(*speedups: float) -> str:
    """List speed-ups, with the losses in bold.

    >>> times(1.5, 0.904)
    '1.50x, **0.90x**'
    """
    return ", ".join(f"{x:.2f}x" if round(x, 2) >= 1 else f"**{x:.2f}x**" for x in speedups)


def mean_and_worst(curve: Curve) -> str:
    mean = statistics.geometric_mean(curve.values())
    return f"{times(mean)}; worst size {times(min(curve.values()))}"


def allreduce_row(record: Record, link: str) -> tuple[str, str, str]:
    rival = "the fastest of three MPIs" + (", tuned" if link == NODE else "")
    work = f"all-reduce on {record.link_name(link)}"
    return work, rival, mean_and_worst(record.against_fastest(link))


def fp8_row(record: Record, link: str) -> tuple[str, str, str]:
    speedup = record.gradients[link][BUCKET_MIB]["speedup"]["fp8"]
    return f"fp8 gradients on {record.link_name(link)}", "the fastest MPI", times(speedup)


def deepspeed_row(record: Record) -> tuple[str, str, str]:
    curve = record.deepspeed["`dist.all_reduce`, f32"]
    return "`dist.all_reduce` on one node", "DeepSpeed's kernel", mean_and_worst(curve)


def gloo_row(record: Record, model: str, name: str) -> tuple[str, str, str]:
    speedups = [record.steps[f"{kind}, {model}"]["speedup"]["Gloo"] for kind in ("DDP", "FSDP2")]
    return f"a step of {name} under DDP, FSDP2", "Gloo", times(*speedups)


def own_step_row(record: Record) -> tuple[str, str, str]:
    speedups = record.steps["own GPT-2"]["speedup"].values()
    return "a step of GPT-2 124M in hpcai's layers", "PyTorch eager, compiled", times(*speedups)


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


TABLES = {
    write.__name__: write
    for write in (readme, overview, break_even, run, allreduce, gradients, deepspeed, steps)
}

"""The tables of a record. A page asks for one by two comments, between which it is written:

<!-- figures: readme -->
<!-- end of figures -->
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from bench.harness.output import table_header, table_row
from bench.harness.processes import ROOT
from bench.harness.stats import Interval
from bench.headline import rows
from bench.headline.record import (
    BUCKET_MIB,
    FABRIC,
    NODE,
    SLOW_TCP,
    Curve,
    Record,
    gbit,
)

PAGES = {
    ROOT / "README.md": ["readme"],
    ROOT / "docs/speed.md": ["overview", "gradient_losses"],
    ROOT / "bench/results/headline.md": [
        "run",
        "allreduce",
        "layout",
        "gradients",
        "deepspeed",
        "steps",
        "causes",
    ],
}
"""The tables of each page, in their order."""

COLUMNS = ("rival", "against its defaults", "against its best", "share of the limit")
SIDE_NAMES = {
    "hpcai": "`mpirun hpcai torch`",
    "gloo": "torchrun",
    "best-gloo": "torchrun, tuned",
    "alone": "no communication",
    "plain-malloc": "hpcai without its allocator settings",
    "blocking": "hpcai without overlap",
    "torch": "PyTorch",
    "torch, compiled": "`torch.compile`",
}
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


def table(header: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    return "\n".join([table_header(*header), *(table_row(*row) for row in lines)])


def with_spread(speedup: Interval) -> str:
    return "{:.2f} ({:.2f} to {:.2f})".format(*speedup)


def readme(record: Record) -> str:
    lines = [
        *(rows.torch_step(record.steps[name]) for name in ("gpt2", "fsdp-2x2", "ddp-bf16-4x1")),
        *(rows.allreduce(record, link, rows.mean) for link in (NODE, FABRIC)),
        rows.fp8(record, SLOW_TCP),
    ]
    cells = [(row.work.replace("†", ""), row.rival, row.default, row.best) for row in lines]
    return table((record.origin(), *COLUMNS[:3]), cells)


def overview(record: Record) -> str:
    lines = [
        *map(rows.torch_step, record.steps.values()),
        rows.own_step(record),
        *(rows.allreduce(record, link) for link in record.allreduce),
        *(rows.collective(record, call) for call in record.layout["calls"]),
        *(rows.deepspeed(record, dtype) for dtype in ("f32", "bf16")),
        *(rows.fp8(record, link) for link in record.gradients),
    ]
    return table((record.origin(), *COLUMNS), lines)


def causes(record: Record) -> str:
    """Return each step's counts, and what hpcai gains over itself with one feature turned off."""
    features = {"blocking": "overlap", "plain-malloc": "allocator"}
    lines = []
    for step in record.steps.values():
        sides = step["sides"]
        counted = [sides[name] for name in ("hpcai", "gloo", "best-gloo")]
        sent = " / ".join(f"{side['sent'] / 1e6:.1f}" for side in counted)
        faults = " / ".join(f"{side['faults']:,.0f}" for side in counted)
        gains = ", ".join(
            f"{feature}: {rows.times(sides[name]['speedup'])}"
            for name, feature in features.items()
            if name in sides
        )
        on_link = sent if step["workload"]["rate"] else "no link"
        lines.append((rows.step_name(step), on_link, faults, gains or rows.NOT_MEASURED))
    return table(("step", "MB that a host sends", "page faults", "gain of one feature"), lines)


def gradient_losses(record: Record) -> str:
    """Return the range of the reducer's speed on the fabric, over the sizes of gradients."""
    lines = []
    for name, codec in (("without compression", "none"), ("in bf16", "bf16")):
        speedups = [result["speedup"][codec][0] for result in record.gradients[FABRIC].values()]
        lines.append((f"`GradientReducer` {name}", f"{min(speedups):.2f}x to {max(speedups):.2f}x"))
    return table((f"on {record.link_name(FABRIC)}", "against one flat `MPI_Allreduce`"), lines)


def run(record: Record) -> str:
    minutes = round(sum(record.seconds.values()) / 60)
    lines = [
        f"{record.processor}, in {minutes} minutes.",
        f"{', '.join(record.libraries.values())}.",
    ]
    for version in sorted(set(record.versions.values())):
        parts = [f"`{part}`" for part, measured in record.versions.items() if measured == version]
        lines.append(f"With hpcai {version}: {', '.join(parts)}.")
    return "\n".join(lines)


def by_size(title: str, curves: Mapping[str, Curve]) -> str:
    """Return a table with a column for each curve."""
    sizes = next(iter(curves.values()))
    lines = [(size, *(with_spread(curve[size]) for curve in curves.values())) for size in sizes]
    return table((title, *curves), lines)


def allreduce(record: Record) -> str:
    by_link = {
        link: curves | record.tuned.get(link, {}) for link, curves in record.allreduce.items()
    }
    tables = [by_size(record.link_name(link), curves) for link, curves in by_link.items()]
    return "\n\n".join(tables)


def gradients(record: Record) -> str:
    lines = []
    for link, by_mib in (
        *record.gradients.items(),
        (SLOW_TCP, {BUCKET_MIB: record.tuned_gradients}),
    ):
        for mib, result in by_mib.items():
            speedups = [rows.times(speedup) for speedup in result["speedup"].values()]
            rival = f"{result['mpi']}, {gbit(result['mpi_gbit'])}"
            lines.append((record.link_name(link), f"{mib} MiB", rival, *speedups))
    codecs = record.gradients[FABRIC][BUCKET_MIB]["speedup"]
    return table(("link", "gradient", "the fastest MPI", *codecs), lines)


def deepspeed(record: Record) -> str:
    return by_size("size", record.deepspeed)


def layout(record: Record) -> str:
    lines = []
    for call, by_mpi in record.layout["calls"].items():
        limit = f"{1e3 * rows.collective_limit(record.layout, call):.0f}"
        for mpi, settings in by_mpi.items():
            best = rows.fastest(settings)
            own = f"{1e3 * best['hpcai_s']:.0f}"
            default = settings[0]
            speedups = with_spread(default["ratio"]), with_spread(best["ratio"])
            sent = f"{best['hpcai_arrays']:.2f} / {default['arrays']:.2f} / {best['arrays']:.2f}"
            lines.append((call, mpi, limit, own, *speedups, best["setting"], sent))
    header = ("MPI", "limit, ms", "hpcai, ms", "default", "best", "best setting", "arrays sent")
    return table((rows.place(record.layout), *header), lines)


def steps(record: Record) -> str:
    """Return a table for each step, with a row for each side."""
    header = ("seconds", "hpcai's speed-up", "memory, GiB")
    tables = []
    for step in record.steps.values():
        lines = []
        for name, side in step["sides"].items():
            speedup = with_spread(side["speedup"]) if "speedup" in side else ""
            memory = f"{side['memory'] / 2**30:.2f}"
            lines.append((SIDE_NAMES[name], f"{side['seconds']:.2f}", speedup, memory))
        if seconds := rows.link_seconds(step):
            lines.append(("a ring's bytes on the link, counted", f"{seconds:.2f}", "", ""))
        tables.append(table((rows.step_name(step), *header), lines))
    own = record.own_step
    title = f"{rows.own_step(record).work}: {own['seconds']:.2f} s"
    rivals = [(SIDE_NAMES[name], with_spread(ratio)) for name, ratio in own["speedup"].items()]
    return "\n\n".join([*tables, table((title, "hpcai's speed-up"), rivals)])


WRITERS = (
    readme,
    overview,
    causes,
    layout,
    gradient_losses,
    run,
    allreduce,
    gradients,
    deepspeed,
    steps,
)
TABLES = {write.__name__: write for write in WRITERS}

"""The benchmark's output as text, within 100 columns."""

from __future__ import annotations

import textwrap

from hpcai.bench.kinds import CollectiveKind
from hpcai.bench.results import (
    BenchResults,
    CodecDuel,
    CollectiveDuel,
    Duel,
    SideTime,
    StepDuel,
)
from hpcai.bench.sweep import LeftOut
from hpcai.bench.verdict import BenchVerdict, outcome_of
from hpcai.comm.executors.links import NodeLink
from hpcai.common.text import counted, format_size, printable

WIDTH = 100

COLLECTIVE_SIZE = "{:>9} {:>10} {:>4}"
COLLECTIVE_SIDE = "{:>10} {:>6} {:>6} {:>6}"
CODEC_LINE = "  {:<18} {:>10} {:>10} {:>14} {:>9} {:>7}  {}"
STEP_LINE = "  {:<30} {:>10} {:>12} {:>7}  {}"


def header(results: BenchResults) -> str:
    """Return the description of the machine and of the method."""
    machine = results.machine
    options = results.options
    layout = machine.layout
    facts = {
        "ranks": f"{layout.ranks:,}, on {layout.text}",
        "host": f"{machine.processor}, {counted(machine.cores, 'core')}",
    }
    if layout.hosts < layout.nodes:
        facts["ranks"] += f"; the nodes are simulated on {counted(layout.hosts, 'host')}"
    if machine.gpu:
        facts["GPU"] = machine.gpu
    if machine.gpu_paths:
        facts["hpcai"] = f"uses {machine.gpu_paths}"
    facts["MPI"] = f"called through mpi4py, with MPI_THREAD_{machine.mpi.thread_level}"
    if machine.mpi.staged_through_host:
        facts["MPI"] += (
            ". It is not known to take GPU addresses here, so its arrays are staged through pinned "
            "host memory, and its times include the copies. hpcai doctor tries whether it does."
        )
    elif machine.gpu:
        facts["MPI"] += "; CUDA-aware: it gets the GPU's addresses"
    settings = [f"{name}={value}" for name, value in machine.settings.items()]
    if options.symmetric:
        settings.append("--symmetric")
    if settings:
        facts["settings"] = " ".join(settings)
    facts["method"] = (
        "the rivals take turns; a time is the median of up to "
        f"{counted(options.rounds, 'sample')} of the slowest rank; speedup is MPI's time over "
        f"hpcai's, and < marks a loss; the budget is {options.seconds:g} s"
    )
    lines = [wrapped(fact, f"  {name:<10}") for name, fact in facts.items()]
    return "\n".join([f"hpcai {machine.hpcai} against {machine.mpi.library}", *lines])


def link(measured: NodeLink | None) -> str:
    """Return the line on the link between nodes."""
    if measured is None:
        return "\nLink between nodes: not measured"
    latency_us = _number(1e6 * measured.latency_s)
    gbit_per_s = _number(8 * measured.bytes_per_s / 1e9)
    rate = f"{measured.bytes_per_s / 1e9:.3g} GB/s ({gbit_per_s} Gbit/s)"
    return f"\nLink between nodes, by MPI: latency {latency_us} us, {rate} from a node"


def collective_head(kind: CollectiveKind) -> str:
    """Return the head of a collective's table."""
    size_width = len(COLLECTIVE_SIZE.format("", "", ""))
    side_width = len(COLLECTIVE_SIDE.format("", "", "", ""))
    rules = [
        f" {name} ".center(side_width - 2, "-").rjust(side_width)
        for name in ("hpcai", f"MPI_{kind.mpi_name}")
    ]
    titles = COLLECTIVE_SIDE.format("time", "algbw", "busbw", "#wrong")
    units = COLLECTIVE_SIDE.format("(us)", "(GB/s)", "(GB/s)", "")
    lines = [
        "",
        f"{kind.title.capitalize():<{size_width}}{rules[0]}{rules[1]}",
        f"{COLLECTIVE_SIZE.format('size', 'count', 'type')}{titles}{titles}  speedup",
        f"{'':<{size_width}}{units}{units}".rstrip(),
    ]
    return "\n".join(lines)


def collective_row(row: CollectiveDuel) -> str:
    """Return a row of a collective's table. NCCL has a line below MPI."""

    def cells(side: SideTime) -> str:
        rates = _bandwidth(row.algbw(side)), _bandwidth(row.busbw(side))
        return COLLECTIVE_SIDE.format(_number(1e6 * side.time_s), *rates, _wrong(side))

    left = COLLECTIVE_SIZE.format(format_size(row.nbytes), row.count, row.type) + cells(row.hpcai)
    lines = [f"{left}{cells(row.mpi)}  {_speedup(row)}"]
    if row.nccl:
        speedup = _speedup(Duel(row.nbytes, row.hpcai, row.nccl))
        lines.append(f"{'NCCL:':>{len(left)}}{cells(row.nccl)}  {speedup}")
    return "\n".join(lines)


def no_sizes(kind: CollectiveKind) -> str:
    """Return the note for a collective whose shortest array is longer than all sizes."""
    per_rank = " for each rank" if kind.is_chunked else ""
    return f"  No size has an element{per_rank}; give a larger --end."


def compression(rows: list[CodecDuel]) -> str:
    """Return the table of codecs."""
    if not rows:
        return "\nCompression"
    first_row = rows[0]
    lines = [
        "",
        f"Compression: the mean of a gradient of {format_size(first_row.nbytes)} (f32, normally "
        "distributed, symmetric array)",
        CODEC_LINE.format(
            "--compress",
            "time",
            "effective",
            "between nodes",
            "error",
            "#wrong",
            "speedup",
        ),
        CODEC_LINE.format("", "(ms)", "(GB/s)", "(from a node)", "", "", ""),
        CODEC_LINE.format(
            "(MPI_Allreduce)",
            _milliseconds(first_row.mpi),
            _bandwidth(first_row.algbw(first_row.mpi)),
            "",
            "",
            _wrong(first_row.mpi),
            "",
        ),
    ]
    for row in rows:
        figures = (
            _milliseconds(row.hpcai),
            _bandwidth(row.algbw(row.hpcai)),
            format_size(row.node_bytes),
        )
        lines.append(
            CODEC_LINE.format(
                row.compress[:18],
                *figures,
                f"{row.error:.2%}",
                _wrong(row.hpcai),
                _speedup(row),
            ),
        )
    return "\n".join(line.rstrip() for line in lines)


def step(duel: StepDuel | None, ranks: int) -> str:
    """Return the table of the training step."""
    if duel is None:
        return "\nTraining step"

    def figures(side: SideTime) -> tuple[str, str]:
        return _milliseconds(side), f"{ranks * duel.batch / side.time_s:,.0f}"

    lines = [
        "",
        f"Training step: {duel.model}, gradient of {format_size(duel.nbytes)}, "
        f"{counted(duel.batch, 'sample')} per rank",
        STEP_LINE.format("", "time (ms)", "samples/s", "#wrong", "speedup"),
        STEP_LINE.format("hand-written, MPI_Allreduce", *figures(duel.mpi), "", ""),
        STEP_LINE.format("hpcai.train", *figures(duel.hpcai), _wrong(duel.hpcai), _speedup(duel)),
    ]
    return "\n".join(line.rstrip() for line in lines)


def left_out(omitted: LeftOut) -> str:
    """Return the note below a table that ends early."""
    return (
        f"  Sizes from {format_size(omitted.nbytes)} on were left out for lack of {omitted.reason}."
    )


def ending(results: BenchResults, verdict: BenchVerdict) -> str:
    """Return the warnings and the verdict."""
    lines = ["", f"Measured in {results.seconds:.0f} s."]
    lines += [wrapped(warning, "Warning: ") for warning in results.warnings]
    lines += ["", wrapped(verdict.headline, "Verdict: ")]
    lines += [wrapped(detail, "  - ") for detail in verdict.details]
    return "\n".join(lines)


def wrapped(text: str, prefix: str) -> str:
    """Return the text in lines of at most WIDTH columns, indented to the end of the prefix."""
    return textwrap.fill(
        printable(text),
        WIDTH,
        initial_indent=prefix,
        subsequent_indent=" " * len(prefix),
        break_on_hyphens=False,
    )


def _number(value: float) -> str:
    """Return a number with two decimals at most, and no exponent.

    >>> _number(0.314), _number(31.41), _number(31415.9)
    ('0.31', '31.4', '31,416')
    """
    if value < 10:
        return f"{value:.2f}"
    return f"{value:.1f}" if value < 100 else f"{value:,.0f}"


def _milliseconds(side: SideTime) -> str:
    return _number(1e3 * side.time_s)


def _bandwidth(gb_per_s: float) -> str:
    return f"{gb_per_s:.3f}" if gb_per_s < 1 else _number(gb_per_s)


def _wrong(side: SideTime) -> str:
    return str(side.wrong) if side.wrong < 1_000_000 else f"{side.wrong:.0e}"


def _speedup(duel: Duel) -> str:
    mark = " <" if outcome_of(duel.speedup) == "slower" else ""
    return f"{_number(duel.speedup):>6}x{mark}"

"""The benchmark's plot: a panel for each collective, for compression and for the step."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from hpcai.bench.kinds import KINDS
from hpcai.bench.results import BenchResults, CollectiveDuel, SideTime
from hpcai.bench.verdict import BenchVerdict
from hpcai.common.text import format_size

COLORS = {"hpcai": "tab:blue", "MPI": "tab:orange"}
KIND_MARKERS = "osD^v"
KIND_COLORS = ("black", "tab:green", "tab:purple", "tab:brown", "tab:cyan")
MAX_COLUMNS = 4
PANEL_INCHES = (3.8, 3.2)
TITLE_CHARACTERS = 42
"""Of a line of the title, for each column of panels."""


def draw(results: BenchResults, verdict: BenchVerdict, path: Path) -> None:
    """Write the plot, in the format that the path's suffix names."""
    from matplotlib.figure import Figure

    panels = _panels(results)
    columns = max(1, min(MAX_COLUMNS, len(panels)))
    rows = max(1, math.ceil(len(panels) / columns))
    width, height = PANEL_INCHES
    figure = Figure(figsize=(width * columns, height * rows + 0.6), layout="constrained")
    for number, panel in enumerate(panels, start=1):
        panel(figure.add_subplot(rows, columns, number))
    title = f"Verdict: {verdict.headline}"
    if results.warnings:
        title += " The run had warnings."
    figure.suptitle(textwrap.fill(title, TITLE_CHARACTERS * columns), parse_math=False)
    figure.savefig(path, dpi=130)


def _panels(results: BenchResults) -> list[Callable[[Any], None]]:
    """Return a function for each panel that has data; it draws on the axes that it is given."""
    panels: list[Callable[[Any], None]] = []
    for kind in KINDS.values():
        if rows := results.rows_of(kind):
            panels.append(partial(_draw_collective, kind.title.capitalize(), rows))
    if codecs := results.compression:
        title = f"Compression of {format_size(codecs[0].nbytes)}"
        sides = {row.compress: row.hpcai for row in codecs}
        panels.append(partial(_draw_bars, title, codecs[0].mpi, sides))
    if step := results.step:
        panels.append(partial(_draw_bars, f"Step of {step.model}", step.mpi, {"hpcai": step.hpcai}))
    if results.collectives:
        panels.append(partial(_draw_speedups, results))
    return panels


def _draw_collective(title: str, rows: Sequence[CollectiveDuel], axes: Any) -> None:
    """Plot the bus bandwidth of hpcai and of MPI over the sizes."""
    nbytes = [row.nbytes for row in rows]
    axes.plot(
        nbytes,
        [row.busbw(row.hpcai) for row in rows],
        "o-",
        color=COLORS["hpcai"],
        markersize=4,
        label="hpcai",
    )
    axes.plot(
        nbytes,
        [row.busbw(row.mpi) for row in rows],
        "s--",
        color=COLORS["MPI"],
        markersize=4,
        label="MPI",
    )
    axes.set(title=title, ylabel="bus bandwidth (GB/s)", yscale="log")
    _format_size_axis(axes)


def _draw_speedups(results: BenchResults, axes: Any) -> None:
    """Plot hpcai's speedup over the sizes, a line for each collective."""
    for kind, marker, color in zip(KINDS.values(), KIND_MARKERS, KIND_COLORS, strict=True):
        if rows := results.rows_of(kind):
            speedups = [row.speedup for row in rows]
            axes.plot(
                [row.nbytes for row in rows],
                speedups,
                marker=marker,
                color=color,
                markersize=3,
                label=kind.title,
            )
    axes.axhline(1, color="0.4", linewidth=1)
    axes.set(title="Speedup: above 1, hpcai is faster", ylabel="MPI's time / hpcai's time")
    axes.set_yscale("log", base=2)
    axes.yaxis.set_major_formatter("{x:g}")
    _format_size_axis(axes)


def _format_size_axis(axes: Any) -> None:
    axes.set_xscale("log", base=2)
    axes.xaxis.get_major_locator().set_params(numticks=5)
    axes.xaxis.set_major_formatter(lambda nbytes, position: format_size(nbytes))
    axes.tick_params(labelsize="small")
    axes.set_xlabel("size")
    axes.grid(alpha=0.3)
    axes.legend(fontsize="small")


def _draw_bars(title: str, mpi: SideTime, hpcai_sides: dict[str, SideTime], axes: Any) -> None:
    """Draw a horizontal bar for MPI's time, and one for each of hpcai's."""
    sides = {"MPI": mpi, **hpcai_sides}
    colors = [COLORS["MPI"]] + [COLORS["hpcai"]] * len(hpcai_sides)
    bars = axes.barh(
        list(sides),
        [1e3 * side.time_s for side in sides.values()],
        color=colors,
        height=0.6,
    )
    axes.bar_label(bars, fmt="{:,.1f}", padding=3)
    axes.invert_yaxis()
    axes.margins(x=0.2)
    axes.set(title=title, xlabel="time (ms); shorter is better")

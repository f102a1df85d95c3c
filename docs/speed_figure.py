"""Draws speed.png from the tables in bench/results: `python docs/speed_figure.py`."""

from __future__ import annotations

import re
from pathlib import Path

import matplotlib.pyplot as plt
import numpy as np

DOCS = Path(__file__).parent
RESULTS = DOCS.parent / "bench" / "results"
LIBRARIES = ("Open MPI", "Intel MPI", "MPICH")
NETWORKS = (
    ("shared memory as a fabric", "fabric.md", "fabric"),
    ("TCP at 10 Gbit/s", "two_hosts.md", "10gbit"),
)
COLORS = ("#2a6fb0", "#e0902f")
BAR_WIDTH = 0.38


def row(text: str, name: str) -> list[str]:
    """Return the cells of the first table row whose first cell begins with `name`."""
    line = re.search(rf"^\| {re.escape(name)}\b.*", text, re.MULTILINE)[0]
    return [cell.strip(" *") for cell in line.strip("|").split("|")]


def draw_bars(axes, series: int, values: list[float], label: str) -> np.ndarray:
    """Draw the first or second bar of each group, and return the bars' positions."""
    positions = np.arange(len(values)) + (series - 0.5) * BAR_WIDTH
    bars = axes.bar(positions, values, BAR_WIDTH, color=COLORS[series], label=label)
    axes.bar_label(bars, fmt="%.2fx", padding=2)
    return positions


def draw_allreduce(axes) -> None:
    """Draw the mean and the lowest speed-up over all sizes, against each MPI library."""
    for series, (label, page, link) in enumerate(NETWORKS):
        table = (RESULTS / page).read_text()
        columns = zip(row(table, "mean; lowest"), row(table, f"{link}, allreduce"), strict=True)
        by_title = {title.replace("(R)", ""): cell for title, cell in columns}
        cells = [by_title[title] for name in LIBRARIES for title in by_title if name in title]
        means = [float(cell.split(";")[0]) for cell in cells]
        lowest = [float(cell.split()[1]) for cell in cells]
        positions = draw_bars(axes, series, means, label)
        axes.scatter(positions, lowest, marker="D", s=22, color="white", edgecolor="k", zorder=3)
    axes.set_xticks(range(len(LIBRARIES)), LIBRARIES)
    axes.axhline(1, color="gray", linewidth=0.8, linestyle="--")
    axes.legend(loc="upper left", frameon=False)
    axes.set_ylim(0, 2.4)
    axes.set_ylabel("speed-up over MPI_Allreduce")
    axes.set_title("All-reduce on 2 nodes, up to 64 MiB\nbar: mean; diamond: worst size")


def draw_compression(axes) -> None:
    """Draw the mean speed-up of `GradientReducer` on each link, without and with compression."""
    table = (RESULTS / "compression.md").read_text()
    header = row(table, "link, size")
    links = ("1 Gbit/s", "10 Gbit/s", "25 Gbit/s", "fabric")
    for series, (codec, color) in enumerate(
        zip(("none", "fp8", "int8"), ("gray", *COLORS), strict=True)
    ):
        means = [float(row(table, f"{link}, mean")[header.index(codec)]) for link in links]
        positions = np.arange(len(links)) + 0.29 * (series - 1)
        bars = axes.bar(positions, means, 0.29, color=color, label=codec)
        axes.bar_label(bars, fmt="%.1f", padding=2)
    axes.set_xticks(range(len(links)), [*links[:-1], "shared memory\nas a fabric"])
    axes.axhline(1, color="gray", linewidth=0.8, linestyle="--", zorder=0)
    axes.legend(frameon=False)
    axes.set_ylim(0, 4.4)
    axes.set_title("Compressed gradients, 4 to 108 MiB\nagainst Open MPI; one core a node")


def main() -> None:
    """Write speed.png."""
    figure, panels = plt.subplots(1, 2, figsize=(10, 3.9), layout="constrained")
    draw_allreduce(panels[0])
    draw_compression(panels[1])
    for axes in panels:
        axes.spines[["top", "right"]].set_visible(False)
    figure.supxlabel("Both nodes are emulated on one virtual machine with 2 cores.", size="small")
    figure.savefig(DOCS / "speed.png", dpi=110)


if __name__ == "__main__":
    main()

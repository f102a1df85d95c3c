"""Draws docs/speed.png from a record."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from bench.harness.output import headless_pyplot
from bench.harness.processes import ROOT
from bench.headline.record import BUCKET_MIB, Record

PATH = ROOT / "docs/speed.png"
COLORS = ("#2a6fb0", "#e0902f", "gray")
CODEC_COLORS = {"fp8": "#3b8f5a", "int8": "#8a5fb0", "none": "lightgray"}
BAR_WIDTH = 0.29


def draw_allreduce(axes: Any, record: Record) -> None:
    """Draw the speed-up at each size, against the fastest MPI at that size."""
    for link, color in zip(record.allreduce, COLORS, strict=True):
        curve = record.against_fastest(link, tuned=True)
        medians, lows, highs = zip(*curve.values(), strict=True)
        axes.plot(list(curve), medians, "o-", color=color, label=record.link_name(link))
        axes.fill_between(list(curve), lows, highs, color=color, alpha=0.15, linewidth=0)
    axes.set_xticks(axes.get_xticks()[::2])
    axes.set_ylabel("speed-up over the fastest of three MPIs")
    axes.set_title("All-reduce; only over TCP the MPIs are not tuned")


def draw_gradients(axes: Any, record: Record) -> None:
    """Draw the speed-up of `GradientReducer` on each link, with and without compression."""
    positions = np.arange(len(record.gradients))
    for series, (codec, color) in enumerate(CODEC_COLORS.items()):
        speedups = [by_mib[BUCKET_MIB]["speedup"][codec][0] for by_mib in record.gradients.values()]
        shifted = positions + BAR_WIDTH * (series - 1)
        bars = axes.bar(shifted, speedups, BAR_WIDTH, color=color, label=codec)
        axes.bar_label(bars, fmt="%.1f", padding=2)
    names = [record.link_name(link).replace(" at ", "\nat ") for link in record.gradients]
    axes.set_xticks(positions, names)
    axes.set_title(f"The mean of {BUCKET_MIB} MiB of gradients, by codec")


def draw(record: Record, path: Path) -> None:
    """Write the picture."""
    figure, panels = headless_pyplot().subplots(1, 2, figsize=(10, 3.9), layout="constrained")
    draw_allreduce(panels[0], record)
    draw_gradients(panels[1], record)
    for axes in panels:
        axes.axhline(1, color="gray", linewidth=0.8, linestyle="--", zorder=0)
        axes.set_ylim(0, 1.1 * axes.get_ylim()[1])
        axes.legend(frameon=False)
        axes.spines[["top", "right"]].set_visible(False)
    origin = record.origin("allreduce", "tuned", "gradients")
    caption = f"{origin}. Nodes are emulated; a link's rate is the one that MPI reached."
    caption += " Bands are 95% intervals."
    figure.supxlabel(caption, size="small")
    figure.savefig(path, dpi=110)

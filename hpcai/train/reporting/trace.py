"""The timeline of a step: when each rank worked on which micro-batch.

It is reported as a file in Chrome's trace format, as a plot, and as the fraction of idle time.
"""

from __future__ import annotations

from pathlib import Path
from statistics import fmean
from time import perf_counter
from typing import Any

from hpcai.common import plots, strict_json
from hpcai.common.text import counted
from hpcai.parallel import schedules
from hpcai.parallel.schedules import TimedAction
from hpcai.train.replica import Replica
from hpcai.train.reporting import curve, outputs

COLORS = {"F": "tab:blue", "B": "tab:green", "I": "tab:cyan", "W": "tab:olive"}
NAMES = {"F": "forward", "B": "backward", "I": "backward, input", "W": "backward, weights"}

MAX_PLOTTED_RANKS = 64
"""The plot shows at most this many ranks, the first ones; the trace file has all."""

MIN_LABELED_FRACTION = 0.015
"""A bar gets a label only if it takes more than this fraction of the step."""

Timelines = dict[int, list[TimedAction]]
"""The work of some ranks in a step, by their ranks in the world, ascending."""


def gather(replica: Replica, all_ranks: bool) -> Timelines:
    """Gather the last step's timelines on rank 0; other ranks get none. Collective.

    Times are seconds since the first action began. A barrier aligns the clocks of different nodes.

    Args:
        all_ranks: if False, only the ranks of rank 0's pipeline.
    """
    mesh = replica.mesh
    mesh.world.barrier()
    now = perf_counter()
    local = [
        (timed.action, timed.start - now, timed.end - now) for timed in replica.pipeline.timeline
    ]
    comm = mesh.world if all_ranks else mesh.pp
    gathered = comm.gather_object((mesh.world.rank, local))
    if gathered is None or mesh.world.rank:
        return {}
    origin = min((start for _, actions in gathered for _, start, _ in actions), default=0.0)
    return {
        rank: [TimedAction(action, start - origin, end - origin) for action, start, end in actions]
        for rank, actions in gathered
    }


def write(path: Path, timelines: Timelines, replica: Replica) -> None:
    """Write a file in Chrome's trace format, for chrome://tracing or Perfetto.

    Each pair of data- and tensor-parallel rank is shown as a process, and each pipeline rank as a
    thread.
    """
    events: list[dict[str, Any]] = []
    for rank, actions in timelines.items():
        stage, pipeline = divmod(rank, replica.mesh.dp.size * replica.mesh.tp.size)
        for timed in actions:
            events.append(
                {
                    "name": f"{timed.action.kind}{timed.action.micro}",
                    "cat": NAMES[timed.action.kind],
                    "ph": "X",  # a complete event; its start and duration are in microseconds
                    "ts": round(1e6 * timed.start, 1),
                    "dur": round(1e6 * (timed.end - timed.start), 1),
                    "pid": pipeline,
                    "tid": stage,
                    "args": {
                        "rank": rank,
                        "micro_batch": timed.action.micro,
                        "chunk": timed.action.chunk,
                    },
                }
            )
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(
        strict_json.dumps({"traceEvents": events, "displayTimeUnit": "ms"}) + "\n", encoding="utf-8"
    )


def write_outputs(path: Path, timelines: Timelines, replica: Replica, plots: bool) -> list[Path]:
    """Write the trace file, and with --plot a PNG next to it.

    Return their paths; no paths if no step was made.
    """
    if not any(timelines.values()):
        return []
    write(path, timelines, replica)
    if not plots:
        return [path]
    title = f"{replica.model.name}, {replica.settings.pipeline_schedule}, one step"
    if len(timelines) > MAX_PLOTTED_RANKS:
        title += f", the first {MAX_PLOTTED_RANKS} of {counted(len(timelines), 'rank')}"
    plot(path.with_suffix(".png"), list(timelines.values())[:MAX_PLOTTED_RANKS], title)
    return [path, path.with_suffix(".png")]


def plot(path: Path, timelines: list[list[TimedAction]], title: str) -> None:
    """Write a plot with a row of bars for each rank.

    A bar shows its micro-batch's number if it is wide enough.
    """
    from matplotlib.patches import Patch

    figure = plots.new_figure(12, 0.6 + 0.45 * len(timelines))
    axes = figure.subplots()
    draw(
        axes, timelines, max((timed.end for actions in timelines for timed in actions), default=0.0)
    )
    kinds = sorted({timed.action.kind for actions in timelines for timed in actions})
    figure.legend(
        [Patch(color=COLORS[kind]) for kind in kinds],
        [NAMES[kind] for kind in kinds],
        loc="outside right upper",
        fontsize=8,
    )
    axes.set(xlabel="ms", ylabel="rank", yticks=range(len(timelines)))
    curve.set_title(axes, title)
    figure.savefig(path, dpi=130, metadata={"Software": outputs.TRACE_MARK})


def draw(axes: Any, timelines: list[list[TimedAction]], end: float) -> None:
    """Draw the bars of a timeline that ends at `end` seconds."""
    for rank, actions in enumerate(timelines):
        for timed in actions:
            axes.barh(
                rank,
                1e3 * (timed.end - timed.start),
                left=1e3 * timed.start,
                color=COLORS[timed.action.kind],
                alpha=0.95 if timed.action.chunk % 2 == 0 else 0.6,
                edgecolor="white",
                linewidth=0.5,
            )
            if timed.end - timed.start > MIN_LABELED_FRACTION * end:
                middle_ms = 1e3 * (timed.start + timed.end) / 2
                axes.text(
                    middle_ms,
                    rank,
                    str(timed.action.micro),
                    ha="center",
                    va="center",
                    color="white",
                    fontsize=7,
                )
    axes.invert_yaxis()


def bubbles(replica: Replica, timelines: Timelines) -> tuple[float, float]:
    """Return the bubble fraction of rank 0's pipeline: measured, and in theory for its times."""
    stage_ranks = replica.mesh.dp.size * replica.mesh.tp.size
    pipeline = [actions for rank, actions in timelines.items() if rank % stage_ranks == 0]
    all_actions = [timed for actions in pipeline for timed in actions]
    mean_s = {}
    for kind in "FBIW":  # forward, backward, and backward's parts for the input and the weights
        times = [timed.end - timed.start for timed in all_actions if timed.action.kind == kind]
        mean_s[kind] = fmean(times) if times else 0.0
    # A full backward pass counts half for the input's gradient, and half for the weights'.
    seconds = {
        "F": mean_s["F"],
        "I": mean_s["I"] + mean_s["B"] / 2,
        "W": mean_s["W"] + mean_s["B"] / 2,
    }
    theory = schedules.bubble_in_theory(
        replica.settings.pipeline_schedule,
        replica.mesh.pp.size,
        replica.settings.micro_batches,
        seconds,
        replica.settings.pipeline_chunks,
    )
    return schedules.bubble(pipeline), theory

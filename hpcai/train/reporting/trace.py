"""The timeline of a step: when each rank worked on which micro-batch.

It is reported as a file in Chrome's trace format, as a plot, and as the fraction of idle time.
"""

from __future__ import annotations

from pathlib import Path
from statistics import fmean
from time import perf_counter
from typing import Any

from hpcai.core import strict_json
from hpcai.core.text import counted
from hpcai.parallel import schedules
from hpcai.parallel.schedules import TimedAction
from hpcai.train.replica import Replica

COLORS = {"F": "tab:blue", "B": "tab:green", "I": "tab:cyan", "W": "tab:olive"}
NAMES = {"F": "forward", "B": "backward", "I": "backward, input", "W": "backward, weights"}

MAX_PLOTTED_RANKS = 64
"""The plot shows the first so many ranks; the trace file has all."""

Timelines = dict[int, list[TimedAction]]
"""The work of some ranks in a step, by their ranks in the world, ascending."""


def gather(replica: Replica, all_ranks: bool) -> Timelines:
    """Return on rank 0 the work in the last step, in seconds since the first start; nothing on
    other ranks.

    Collective.

    A barrier aligns the clocks of different nodes.

    Args:
        all_ranks: False takes only the ranks of rank 0's pipeline.
    """
    mesh = replica.mesh
    mesh.world.barrier()
    now = perf_counter()
    own = [(*work.action, work.start - now, work.end - now) for work in replica.pipeline.timeline]
    comm = mesh.world if all_ranks else mesh.pp
    gathered = comm.gather_object((mesh.world.rank, own))
    if gathered is None or mesh.world.rank:
        return {}
    begin = min((work[3] for _, works in gathered for work in works), default=0.0)
    return {
        rank: [
            TimedAction(schedules.Action(*work[:3]), work[3] - begin, work[4] - begin)
            for work in works
        ]
        for rank, works in gathered
    }


def write(path: Path, timelines: Timelines, replica: Replica) -> None:
    """Write a file in Chrome's trace format, for chrome://tracing or Perfetto.

    Each pair of data- and tensor-parallel rank is shown as a process, and each pipeline rank as a
    thread.
    """
    events: list[dict[str, Any]] = []
    for rank, works in timelines.items():
        (dp, tp), stage = _mesh_coordinates(replica, rank)
        for work in works:
            events.append(
                {
                    "name": f"{work.action.kind}{work.action.micro}",
                    "cat": NAMES[work.action.kind],
                    "ph": "X",
                    "ts": round(1e6 * work.start, 1),
                    "dur": round(1e6 * (work.end - work.start), 1),
                    "pid": dp * replica.mesh.tp.size + tp,
                    "tid": stage,
                    "args": {
                        "rank": rank,
                        "micro_batch": work.action.micro,
                        "chunk": work.action.chunk,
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
    title = f"{replica.model.name}, {replica.pipeline_schedule}, one step"
    if len(timelines) > MAX_PLOTTED_RANKS:
        title += f", the first {MAX_PLOTTED_RANKS} of {counted(len(timelines), 'rank')}"
    plot(path.with_suffix(".png"), list(timelines.values())[:MAX_PLOTTED_RANKS], title)
    return [path, path.with_suffix(".png")]


def plot(path: Path, timelines: list[list[TimedAction]], title: str) -> None:
    """Write a plot with a row of bars for each rank.

    A bar shows its micro-batch's number if it is wide enough.
    """
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot
    from matplotlib.patches import Patch

    figure, axes = pyplot.subplots(figsize=(12, 0.6 + 0.45 * len(timelines)), layout="constrained")
    draw(axes, timelines, max((work.end for works in timelines for work in works), default=0.0))
    kinds = sorted({work.action.kind for works in timelines for work in works})
    figure.legend(
        [Patch(color=COLORS[kind]) for kind in kinds],
        [NAMES[kind] for kind in kinds],
        loc="outside right upper",
        fontsize=8,
    )
    axes.set(xlabel="ms", ylabel="rank", yticks=range(len(timelines)), title=title)
    figure.savefig(path, dpi=130)
    pyplot.close(figure)


def draw(axes: Any, timelines: list[list[TimedAction]], end: float) -> None:
    """Draw the bars of a timeline that ends at `end` seconds."""
    for rank, works in enumerate(timelines):
        for work in works:
            axes.barh(
                rank,
                1e3 * (work.end - work.start),
                left=1e3 * work.start,
                color=COLORS[work.action.kind],
                alpha=0.95 if work.action.chunk % 2 == 0 else 0.6,
                edgecolor="white",
                linewidth=0.5,
            )
            if work.end - work.start > 0.015 * end:
                middle = 500 * (work.start + work.end)
                axes.text(
                    middle,
                    rank,
                    str(work.action.micro),
                    ha="center",
                    va="center",
                    color="white",
                    fontsize=7,
                )
    axes.invert_yaxis()


def bubbles(replica: Replica, timelines: Timelines) -> tuple[float, float]:
    """Return the fraction of idle time in rank 0's pipeline: as measured, and in theory for the
    measured mean times.
    """
    pipeline = [
        works for rank, works in timelines.items() if _mesh_coordinates(replica, rank)[0] == (0, 0)
    ]
    mean = {}
    for kind in "FBIW":
        times = [
            work.end - work.start
            for works in pipeline
            for work in works
            if work.action.kind == kind
        ]
        mean[kind] = fmean(times) if times else 0.0
    seconds = {"F": mean["F"], "I": mean["I"] + mean["B"] / 2, "W": mean["W"] + mean["B"] / 2}
    theory = schedules.bubble_in_theory(
        replica.pipeline_schedule,
        replica.mesh.pp.size,
        replica.micro_batches,
        seconds,
        replica.chunks,
    )
    return schedules.bubble(pipeline), theory


def _mesh_coordinates(replica: Replica, rank: int) -> tuple[tuple[int, int], int]:
    """Return ((dp rank, tp rank), pp rank) of a rank of the world."""
    rest, tp = divmod(rank, replica.mesh.tp.size)
    pp, dp = divmod(rest, replica.mesh.dp.size)
    return (dp, tp), pp

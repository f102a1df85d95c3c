"""The verdict: whether hpcai beats MPI here, and where it does not."""

from __future__ import annotations

import itertools
import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from hpcai.bench.kinds import KINDS
from hpcai.bench.results import BenchResults, CodecDuel, CollectiveDuel, Duel
from hpcai.bench.sweep import MIN_ROUNDS
from hpcai.common.text import counted, format_size
from hpcai.reduce import UNCOMPRESSED

TIE = 1.1
"""A side counts as faster from this ratio on."""

MAX_SPREAD = 0.25
"""A time is unsteady if its samples' interquartile range exceeds this fraction of it."""

MAX_UNSTEADY = 0.2
"""A run is noisy if more than this fraction of its comparisons have an unsteady time."""

NOTHING_TO_COMPARE_NOTICE = (
    "The link has no rival, and a collective needs at least 4 bytes: check --parts and --end."
)

HEADLINES = {
    "faster": "hpcai is faster than {mpi} on {layout}",
    "slower": "hpcai is slower than {mpi} on {layout}",
    "tie": "hpcai is about as fast as {mpi} on {layout}",
    "mixed": "neither hpcai nor {mpi} is faster throughout on {layout}",
}


class BenchVerdict(NamedTuple):
    """outcome: a key of HEADLINES, "wrong" or "none". details: one sentence each."""

    outcome: str
    headline: str
    details: list[str]


def outcome_of(speedup: float) -> str:
    """Return whether hpcai is "faster" or "slower", or "tie"."""
    printed = round(speedup, 2)
    if printed >= TIE:
        return "faster"
    return "slower" if printed <= 1 / TIE else "tie"


def judge(results: BenchResults) -> BenchVerdict:
    """Return the verdict on a run."""
    if any(results.wrong().values()):
        return BenchVerdict(
            "wrong",
            "values are WRONG, so the times mean nothing.",
            list(_describe_wrong_values(results)),
        )
    layout = results.machine.layout
    if layout.ranks == 1:
        advice = "Start it as you start a training run, such as: mpirun -n 4 python -m hpcai.bench"
        return BenchVerdict(
            "none", "one rank sends nothing, so there is nothing to compare.", [advice]
        )
    speedups = _deciding_speedups(results)
    if not speedups:
        return BenchVerdict(
            "none",
            "nothing was compared.",
            list(_describe_omissions(results)) or [NOTHING_TO_COMPARE_NOTICE],
        )

    outcome = _overall({outcome_of(speedup) for speedup in speedups})
    headline = HEADLINES[outcome].format(mpi=results.machine.mpi.library, layout=layout.text)
    outcomes = {outcome_of(row.speedup) for row in results.collectives}
    if outcome in ("faster", "slower") and outcomes - {outcome, "tie"}:
        headline += ", but not everywhere"
    details = [
        *_describe_collectives(results),
        *_describe_compression(results.compression),
        *_describe_step(results),
        *_describe_omissions(results),
    ]
    if duels := [Duel(row.nbytes, row.hpcai, row.nccl) for row in results.collectives if row.nccl]:
        details.append(
            f"The all-reduce has {_mean_speedup(duels):.2f} times NCCL's speed; after "
            "hpcai doctor --tune, each size takes the faster one."
        )
    if results.warnings:
        details.append(
            "Do not rely on these figures before you have dealt with the warnings above."
        )
    return BenchVerdict(outcome, f"{headline}.", details)


def unsteadiness(results: BenchResults) -> Iterator[str]:
    """Yield the warnings that follow from the samples."""
    duels = results.duels()
    unsteady_count = sum(max(duel.hpcai.spread, duel.mpi.spread) > MAX_SPREAD for duel in duels)
    if unsteady_count > MAX_UNSTEADY * len(duels):
        yield (
            f"The machine was noisy: in {unsteady_count} of {counted(len(duels), 'comparison')} "
            f"the middle half of the samples spans more than {MAX_SPREAD:.0%} of the time."
        )
    undersampled_count = sum(len(duel.hpcai.samples_s) < MIN_ROUNDS for duel in duels)
    if undersampled_count:
        yield (
            f"Fewer than {MIN_ROUNDS} samples were taken in {undersampled_count} of "
            f"{counted(len(duels), 'comparison')}; give more --seconds or --rounds."
        )


def _deciding_speedups(results: BenchResults) -> list[float]:
    """Return the speedups that decide the verdict.

    These are the collectives' mean and the step's; without either, the best codec's.
    """
    speedups = [_mean_speedup(results.collectives)] if results.collectives else []
    if results.step is not None:
        speedups.append(results.step.speedup)
    if not speedups and results.compression:
        speedups.append(max(row.speedup for row in results.compression))
    return speedups


def _overall(outcomes: set[str]) -> str:
    """Combine outcomes: "mixed" if there are wins and losses, "tie" if there are neither."""
    decided = outcomes - {"tie"}
    if len(decided) > 1:
        return "mixed"
    return decided.pop() if decided else "tie"


def _mean_speedup(rows: Sequence[Duel]) -> float:
    return statistics.geometric_mean(row.speedup for row in rows)


def _who_wins(speedup: float) -> str:
    outcome = outcome_of(speedup)
    if outcome == "tie":
        return "both are about as fast"
    if outcome == "faster":
        return f"hpcai is {speedup:.1f}x as fast"
    return f"MPI is {1 / speedup:.1f}x as fast"


def _describe_collectives(results: BenchResults) -> Iterator[str]:
    """Yield the verdict's sentences on collectives: the tally, and where hpcai loses."""
    rows = results.collectives
    if not rows:
        return
    tally = Counter(outcome_of(row.speedup) for row in rows)
    yield (
        f"Collectives: {_who_wins(_mean_speedup(rows))} in the geometric mean. "
        f"hpcai wins {tally['faster']}, ties {tally['tie']} and loses {tally['slower']}."
    )
    for kind in KINDS.values():
        kind_rows = results.rows_of(kind)
        spans = ", ".join(_lost_spans(kind_rows))
        if spans:
            worst = 1 / min(row.speedup for row in kind_rows)
            yield f"hpcai loses the {kind.title} at {spans}: MPI is up to {worst:.1f}x as fast."


def _lost_spans(rows: Sequence[CollectiveDuel]) -> list[str]:
    """Return the ranges of sizes at which hpcai is slower."""
    spans = []
    for is_lost, run in itertools.groupby(rows, lambda row: outcome_of(row.speedup) == "slower"):
        labels = [format_size(row.nbytes) for row in run]
        if is_lost:
            spans.append(labels[0] if len(labels) == 1 else f"{labels[0]} to {labels[-1]}")
    return spans


def _describe_compression(rows: Sequence[CodecDuel]) -> Iterator[str]:
    """Yield the verdict's sentence on whether any codec beats the uncompressed all-reduce."""
    if not rows:
        return
    size = format_size(rows[0].nbytes)
    codecs = [row for row in rows if row.compress not in UNCOMPRESSED]
    if not codecs:
        best = max(rows, key=lambda row: row.speedup)
        winner = _who_wins(best.speedup)
        yield f"Mean of a gradient of {size} with --compress {best.compress}: {winner}."
        return
    uncompressed_speedup = max([1.0, *(row.speedup for row in rows if row.compress == "none")])
    faster_codecs = [
        row for row in codecs if outcome_of(row.speedup / uncompressed_speedup) == "faster"
    ]
    if faster_codecs:
        gains = ", ".join(
            f"{row.compress} {row.speedup:.1f}x (error {row.error:.1%})" for row in faster_codecs
        )
        yield f"Compression pays at {size}. Against MPI's all-reduce: {gains}."
    else:
        yield (
            f"Compression does not pay at {size}: "
            "no codec beats the faster uncompressed all-reduce."
        )


def _describe_step(results: BenchResults) -> Iterator[str]:
    step = results.step
    if step is not None:
        times = f"hpcai {1e3 * step.hpcai.time_s:,.1f} ms, MPI {1e3 * step.mpi.time_s:,.1f} ms"
        yield f"Training step of the {step.model}: {_who_wins(step.speedup)} ({times})."


def _describe_omissions(results: BenchResults) -> Iterator[str]:
    """Yield the verdict's sentences on sizes that were skipped for lack of time or memory."""
    for reason, advice in (
        ("time", "give more --seconds"),
        ("memory", "start fewer ranks on a node"),
    ):
        names = [name for name, left_out in results.left_out.items() if left_out.reason == reason]
        if names:
            titles = ", ".join(KINDS[name].title if name in KINDS else name for name in names)
            yield (
                f"For lack of {reason}, sizes were left out of: {titles}. "
                f"To measure them, {advice}."
            )


def _describe_wrong_values(results: BenchResults) -> Iterator[str]:
    """Yield the verdict's sentences on where either library gave wrong values."""
    for side, name in (("hpcai", "hpcai"), ("mpi", results.machine.mpi.library)):
        places = []
        for kind in KINDS.values():
            wrong_sizes = [row.nbytes for row in results.rows_of(kind) if getattr(row, side).wrong]
            if wrong_sizes:
                places.append(f"the {kind.title} (first at {format_size(wrong_sizes[0])})")
        if side == "hpcai":
            places += [
                f"--compress {row.compress}" for row in results.compression if row.hpcai.wrong
            ]
        elif any(row.mpi.wrong for row in results.compression):
            places.append("the gradient's all-reduce")
        if places:
            yield f"{name} gave wrong values in {', '.join(places)}."
    if results.wrong().get("nccl"):
        yield "NCCL gave wrong values in the all-reduce."
    if results.step is not None and results.step.hpcai.wrong:
        yield "The training steps of hpcai and MPI gave different parameters."
    yield "Do not train with this setup. python -m hpcai.doctor checks it."

"""The rows of README's and speed.md's summaries: what counts as a win, a tie, and the limit."""

from __future__ import annotations

import statistics
from collections.abc import Callable
from typing import NamedTuple

from bench.bridges.whole_steps import Workload
from bench.core.layouts import LAPS
from bench.harness.link import bytes_per_s, ring_seconds
from bench.harness.stats import Interval
from bench.headline.record import BUCKET_MIB, FABRIC, SLOW_TCP, Curve, Record, gbit

NOT_MEASURED = "-"
MODEL_LAPS = {"DDP": 2, "FSDP2": 3}
"""The all-gathers and reduce-scatters of the whole model in a step."""


class SummaryRow(NamedTuple):
    """hpcai's speed-up over a rival at its defaults and at its best, and its share of the limit."""

    work: str
    rival: str
    default: str
    best: str = NOT_MEASURED
    of_limit: str = NOT_MEASURED


def times(speedup: Interval) -> str:
    """Describe a speed-up, in bold if it loses.

    If its rounded interval includes 1, it is a tie when near 1, and noisy otherwise.

    >>> times((1.5, 1.4, 1.6)), times((1.1, 0.98, 1.2)), times((0.904, 0.8, 0.95))
    ('1.50x', 'tie (1.10x)', '**0.90x**')
    >>> times((0.64, 0.6, 1.3))
    '**0.64x** (noisy)'
    """
    median, low, high = speedup
    text = f"{median:.2f}x" if median > 1 else f"**{median:.2f}x**"
    if not round(low, 2) <= 1 <= round(high, 2):
        return text
    return f"tie ({median:.2f}x)" if 0.9 <= round(median, 2) <= 1.1 else f"{text} (noisy)"


def mean(curve: Curve) -> str:
    """Describe the mean over sizes."""
    middle, low, high = map(statistics.geometric_mean, zip(*curve.values(), strict=True))
    return times((middle, low, high))


def mean_and_worst(curve: Curve) -> str:
    """Describe the mean over sizes, and the worst size. A loss is worse than any tie."""
    losses = [speedup for speedup in curve.values() if round(speedup[2], 2) < 1]
    return f"{mean(curve)}; worst size {times(min(losses or curve.values()))}"


def place(layout: dict) -> str:
    """Name a layout, with a dagger if its ranks share the 2 cores."""
    if not layout["rate"]:
        return "one node"
    hosts, per_host = layout["hosts"], layout["per_host"]
    ranks = "1 rank" if per_host == 1 else f"{per_host} ranks"
    dagger = "†" if hosts * per_host > 2 else ""
    return f"{hosts} hosts of {ranks}{dagger} at {gbit(8e-9 * bytes_per_s(layout['rate']))}"


def allreduce(
    record: Record, link: str, describe: Callable[[Curve], str] = mean_and_worst
) -> SummaryRow:
    default = describe(record.against_fastest(link))
    row = SummaryRow(f"all-reduce on {record.link_name(link)}", "fastest MPI", default)
    if link not in record.tuned:
        return row
    return row._replace(best=describe(record.against_fastest(link, tuned=True)))


def fastest(settings: list[dict]) -> dict:
    return min(settings, key=lambda setting: setting["ratio"])


def collective_limit(layout: dict, call: str) -> float:
    return ring_seconds(LAPS[call] * layout["nbytes"], layout["hosts"], layout["rate"])


def collective(record: Record, call: str) -> SummaryRow:
    by_mpi = record.layout["calls"][call].values()
    default = fastest([settings[0] for settings in by_mpi])
    best = fastest([fastest(settings) for settings in by_mpi])
    name = call.replace("_", "-").replace("all", "all-")
    return SummaryRow(
        f"{name} on {place(record.layout)}",
        "fastest MPI",
        times(default["ratio"]),
        times(best["ratio"]),
        f"{collective_limit(record.layout, call) / best['hpcai_s']:.0%}",
    )


def fp8(record: Record, link: str) -> SummaryRow:
    result = record.gradients[link][BUCKET_MIB]
    work = f"{BUCKET_MIB} MiB in fp8 on {record.link_name(link)}"
    row = SummaryRow(work, "fastest MPI, in f32", times(result["speedup"]["fp8"]))
    if link == FABRIC:
        return row
    if link == SLOW_TCP:
        best = min(result["speedup"]["fp8"], record.tuned_gradients["speedup"]["fp8"])
        row = row._replace(best=times(best))
    elements_per_s = 1e9 * result["gbit"]["fp8"] / 32
    return row._replace(of_limit=f"{elements_per_s / bytes_per_s(link):.0%}")


def deepspeed(record: Record, dtype: str) -> SummaryRow:
    speedup = mean_and_worst(record.deepspeed[f"`dist.all_reduce`, {dtype}"])
    return SummaryRow(f"`dist.all_reduce` of {dtype} on one node", "DeepSpeed's kernel", speedup)


def step_name(step: dict) -> str:
    workload = Workload(**step["workload"])
    model = "an MLP" if workload.blocks else "GPT-2 124M"
    dtype = " in bf16" if workload.dtype == "bfloat16" else ""
    return f"{workload.wrapper} step of {model}{dtype} on {place(step['workload'])}"


def link_seconds(step: dict) -> float:
    """Return the time that a ring's bytes need on a link; 0 on one node."""
    workload = Workload(**step["workload"])
    nbytes = MODEL_LAPS[workload.wrapper] * step["sides"]["hpcai"]["model"]
    return ring_seconds(nbytes, workload.hosts, workload.rate) if workload.rate else 0


def torch_step(step: dict) -> SummaryRow:
    sides = step["sides"]
    default = sides["gloo"]["speedup"]
    best = min(default, sides["best-gloo"]["speedup"])
    of_link = link_seconds(step) / sides["hpcai"]["seconds"]
    share, low, high = (max(of_link, alone) for alone in sides["alone"]["speedup"])
    of_limit = f"{share:.0%} (noisy)" if high - low > 0.2 else f"{share:.0%}"
    return SummaryRow(step_name(step), "torchrun", times(default), times(best), of_limit)


def own_step(record: Record) -> SummaryRow:
    speedups = record.own_step["speedup"]
    work = "`hpcai train`'s step of GPT-2 124M on one rank"
    return SummaryRow(work, "PyTorch", times(speedups["torch"]), times(min(speedups.values())))

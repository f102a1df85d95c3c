"""A run's summary: the file summary.json, and the table at the end."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from hpcai.comm.levels import has_two_levels
from hpcai.core.text import counted
from hpcai.core.xp import namespace
from hpcai.inference.metrics import MAX_SHOWN, format_amount, format_regression
from hpcai.reduce.counting import Sent, node_bytes, sent_bytes
from hpcai.strategies.strategy import find_state
from hpcai.strategies.wrappers.compressed import CompressionState
from hpcai.train.options.options import RENAMED
from hpcai.train.options.record import OptionsRecord
from hpcai.train.private.accounting import rounded_up
from hpcai.train.replica import Replica
from hpcai.train.reporting import stragglers

SHOWN_BUCKETS = 8


def options_by_name(record: OptionsRecord) -> dict[str, Any]:
    """Return the options by name, and also by their earlier names, which programs may still read."""
    by_name = record.by_name()
    return by_name | {earlier: by_name[name] for earlier, name in RENAMED.items()}


def table(summary: dict[str, Any], written: list[Path], target: str = "") -> str:
    """Return the final table, for stdout. target: the name of the regression target, or ""."""
    rows = [
        ("ranks", f"{summary['ranks']}{_axes(summary['mesh'])} ({summary['mpi']})"),
        ("parameters", f"{summary['parameters']:,}{_frozen(summary)}"),
        ("steps", f"{summary['steps']:,}"),
        _privacy_row(summary["privacy"])
        if "privacy" in summary
        else (
            "training loss",
            _format_metric(summary["epoch_losses"][-1]) if summary["epoch_losses"] else "-",
        ),
        ("test loss", f"{_format_metric(summary['test_loss'])}{_bits(summary)}"),
    ]
    if "initial_test_loss" in summary:
        rows.append(("", f"{_format_metric(summary['initial_test_loss'])} before the first step"))
    rows += _quality_rows(summary, target)
    rows += [
        ("throughput", f"{summary['samples_per_s']:,.0f} {summary['unit']}/s"),
        (
            "step",
            f"{summary['step_ms']:.2f} ms, of which communication {summary['comm_ms']:.2f} ms",
        ),
        ("wall time", f"{summary['wall_s']:.1f} s"),
    ]
    if "recoveries" in summary:
        worst = max(recovery["seconds"] for recovery in summary["recoveries"])
        lost = sum(len(recovery["lost"]) for recovery in summary["recoveries"])
        rows.append(
            (
                "failures",
                f"{counted(lost, 'rank')} failed; the others continued after {worst:.2f} s at most",
            )
        )
    if guard := summary.get("guard"):
        faults = (
            f"{counted(len(guard['corruptions']), 'fault')} (see summary.json)"
            if guard["corruptions"]
            else "no fault"
        )
        rows.append(("guard", f"{counted(guard['checked_steps'], 'step')} checked, {faults}"))
    if len(shares := summary.get("shares", ())) > 1:
        uneven = (
            f"a rank takes {min(shares)} to {max(shares)} of {sum(shares)} parts of a batch, by "
            "its speed"
        )
        rows.append(
            (
                "shares",
                uneven
                if max(shares) - min(shares) > 1
                else "equal: no rank is slower than the others",
            )
        )
    rows += stragglers.row(summary)
    if "bubble" in summary:
        rows.append(
            (
                "pipeline",
                f"{summary['bubble']:.1%} idle in the last step, "
                f"{summary['bubble_in_theory']:.1%} in theory",
            )
        )
    if any(count > 1 for count in summary["mesh"].values()) and (
        summary["options"]["zero"] or not _only_dp(summary["mesh"])
    ):
        memory = {name: size for name, size in summary["memory"].items() if size}
        rows.append(
            (
                "memory of a rank",
                ", ".join(f"{name} {_size(size)}" for name, size in memory.items()),
            )
        )
    rows += _compression_rows(summary)
    rows += [("written" if i == 0 else "", str(path)) for i, path in enumerate(written)]
    width = max(len(name) for name, _ in rows)
    return "\n".join(f"  {name:<{width}}  {text}" for name, text in rows)


def _privacy_row(privacy: dict[str, Any]) -> tuple[str, str]:
    """Return the row of the guarantee, with epsilon rounded up."""
    spent = f"{counted(privacy['steps'], 'step')}, noise multiplier {privacy['noise_multiplier']:g}"
    return (
        "privacy",
        f"epsilon {rounded_up(privacy['epsilon']):g} at delta {privacy['delta']:g}   ({spent})",
    )


def _size(nbytes: int) -> str:
    return f"{nbytes / 2**20:,.1f} MiB" if nbytes >= 2**20 / 10 else f"{nbytes / 2**10:.1f} KiB"


def _quality_rows(summary: dict[str, Any], target: str) -> list[tuple[str, str]]:
    """Return rows for test metrics that only some tasks have, for the best epoch, and for early
    stopping.
    """
    rows = list[tuple[str, str]]()
    if summary.get("test_r2") is not None:
        rows.append(
            ("test R2", f"{_format_metric(summary['test_r2'])}   (a constant predictor: 0)")
        )
    names = (
        ((summary.get("encoding") or {}).get("label") or {}).get("values", ())
        if "outputs" in summary
        else ()
    )
    for name, errors in zip(names[:MAX_SHOWN], summary.get("outputs", ()), strict=False):
        rows.append(("", format_regression(errors, name)))
    if "test_rmse" in summary and not names:
        mae, rmse = (format_amount(summary[key]) for key in ("test_mae", "test_rmse"))
        rows.append(
            (
                "test error",
                f"mean absolute {mae}, root mean square {rmse}   (in the unit of "
                f"{target or 'the target'})",
            )
        )
    if summary["test_accuracy"] is not None:
        constant = summary["constant_score"]
        baseline = "" if constant is None else f"   (a constant predictor: {constant:.4f})"
        rows.append(("test accuracy", f"{summary['test_accuracy']:.4f}{baseline}"))
    if (best := summary.get("best")) is not None:
        rows.append(
            (
                "best epoch",
                f"{best['metric'].replace('_', ' ')} {best['value']:.4f}, after step "
                f"{best['step']:,}",
            )
        )
    if "stopped_early" in summary:
        rows.append(("early end", summary["stopped_early"]))
    if "overfitting" in summary:
        rows.append(("overfitting", summary["overfitting"]))
    return rows


def _compression_rows(summary: dict[str, Any]) -> list[tuple[str, str]]:
    """Return rows about the bytes that compression saved, in all and by bucket."""
    if (report := summary.get("compression")) is None:
        return []
    smallest = summary["options"]["compress_smallest"]
    if all(bucket["elements"] < smallest for bucket in report["buckets"]):
        least = counted(smallest, "element")
        return [
            (
                "compression",
                f"none: buckets of less than {least} are left as they are (--compress-smallest)",
            )
        ]
    unit = "a step" if summary["options"]["strategy"] == "sync" else "an exchange"
    sender = report.get("sender", "rank")
    rows = [("compression", f"{report['name']}: {_describe_compression(report, sender, unit)}")]
    shown = report["buckets"][:SHOWN_BUCKETS] if len(report["buckets"]) > 1 else []
    rows += [
        (
            "" if i else "  by bucket",
            f"{counted(bucket['elements'], 'element')}: "
            f"{_describe_compression(bucket, sender, unit)}",
        )
        for i, bucket in enumerate(shown)
    ]
    if len(shown) < len(report["buckets"]) and shown:
        rows.append(("", f"and {len(report['buckets']) - len(shown)} more (in summary.json)"))
    return rows


def _format_metric(value: float | None, form: str = ".4f") -> str:
    return "not finite" if value is None else f"{value:{form}}"


def _frozen(summary: dict[str, Any]) -> str:
    if not (frozen := summary.get("frozen_parameters")):
        return ""
    return f" in adapters, {summary['parameters'] / frozen:.1%} of the {frozen:,} frozen ones"


def _bits(summary: dict[str, Any]) -> str:
    return (
        f"   ({_format_metric(summary['bits_per_byte'])} bits per byte)"
        if "bits_per_byte" in summary
        else ""
    )


def _axes(mesh: dict[str, int]) -> str:
    """Describe a mesh in words; empty for data parallelism alone."""
    return (
        ""
        if _only_dp(mesh)
        else f" ({', '.join(f'{axis}={count}' for axis, count in mesh.items())})"
    )


def _only_dp(mesh: dict[str, int]) -> bool:
    return mesh["tp"] == mesh["pp"] == 1


def compression(replica: Replica) -> dict[str, Any]:
    """Return the bytes of the last step and the mean coding time of compression, in all and for
    each bucket.

    sender: whose bytes are counted, "rank", or "node" on several nodes with several data-parallel
    ranks.
    error: on this rank, the norm of its residual over the norm of the mean gradient; None without
    error feedback.
    """
    buckets = []
    dp = replica.mesh.dp
    by_node = has_two_levels(dp.layout)
    state = find_state(replica.state, CompressionState)
    assert state is not None
    for where, reducer in zip(state.buckets, state.reducers, strict=True):
        uncompressed = Sent("allreduce", 4 * (where.stop - where.start))
        if by_node:
            sent = reducer.bytes_between_nodes(dp.layout, namespace(replica.params))
            plain = node_bytes(uncompressed, dp.layout)
        else:
            sent = sum(sent_bytes(call, dp.size) for call in reducer.cost.calls)
            plain = sent_bytes(uncompressed, dp.size)
        residual = reducer.residual_norm(dp)
        norm = reducer.encoded_norm(replica.buffers.grads[where], dp)
        buckets.append(
            {
                "elements": where.stop - where.start,
                "sent_bytes": sent,
                "plain_bytes": plain,
                "coding_ms": 1e3 * reducer.cost.coding_s / max(1, reducer.cost.count),
                "error": None if residual is None or not norm else residual / norm,
            }
        )
    names = dict.fromkeys(reducer.name for reducer in state.reducers)
    total = {
        key: sum(bucket[key] for bucket in buckets)
        for key in ("elements", "sent_bytes", "plain_bytes", "coding_ms")
    }
    return {
        "name": " and ".join(names),
        "sender": "node" if by_node else "rank",
        **total,
        "buckets": buckets,
    }


def _describe_compression(report: dict[str, Any], sender: str, unit: str) -> str:
    """Describe the bytes sent with and without compression, the coding time and the residual. unit:
    "a step" or "an exchange".
    """
    ratio = (
        f" ({report['plain_bytes'] / report['sent_bytes']:.1f}x)" if report["sent_bytes"] else ""
    )
    text = (
        f"a {sender} sends {report['sent_bytes']:,.0f} bytes {unit} instead of "
        f"{report['plain_bytes']:,.0f}{ratio}, "
    )
    residual = (
        f", residual {report['error']:.0%} of the mean" if report.get("error") is not None else ""
    )
    return f"{text}coding {report['coding_ms']:.2f} ms{residual}"

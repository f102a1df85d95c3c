"""A run's summary: the file summary.json, and the table at the end."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from hpcai.comm import has_two_levels, stragglers
from hpcai.comm.launch import placement
from hpcai.common.log import advisory
from hpcai.common.text import counted
from hpcai.common.xp import namespace
from hpcai.nn.metrics import MAX_SHOWN, format_amount, format_regression, format_variables
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import find_state, get_state
from hpcai.strategies.wrappers import redundant
from hpcai.train.replica import Replica
from hpcai.train.setup import memory_account

if TYPE_CHECKING:
    from hpcai.reduce import Sent

SHOWN_BUCKETS = 8
"""The table lists the compression of at most this many buckets."""

LARGE_BYTES = 1 << 27
"""With more memory than this, the table says what it is used for."""

COPYING_KINDS = ("allgather", "alltoall", "broadcast")
"""The collectives that send their arrays' bytes as they are."""

Row = tuple[str, str]
"""A row of the final table: its name, and its text."""


def table(summary: dict[str, Any], written: list[Path], target: str = "") -> str:
    """Return the final table, for stdout.

    Args:
        written: the files that the run has written.
        target: the name of the regression target, or "".
    """
    rows = [
        ("ranks", f"{summary['ranks']}{_mesh_suffix(summary['mesh'])} ({summary['mpi']})"),
        ("cores", placement.describe(summary["ranks"], summary["threads"])),
        ("parameters", f"{summary['parameters']:,}{_frozen_suffix(summary)}"),
        ("steps", f"{summary['steps']:,}"),
        *_loss_rows(summary),
        *_quality_rows(summary, target),
        *_speed_rows(summary),
        *_allreduce_rows(summary),
        *_fault_rows(summary),
        *_parallelism_rows(summary),
        *_memory_rows(summary),
        *_compression_rows(summary),
    ]
    rows += [("written" if i == 0 else "", str(path)) for i, path in enumerate(written)]
    width = max(len(name) for name, _ in rows)
    return "\n".join(f"  {name:<{width}}  {text}" for name, text in rows)


def _allreduce_rows(summary: dict[str, Any]) -> list[Row]:
    if "allreduce" not in summary:
        return []
    text = "{algorithm}, in {wire_format}, over {transport}".format(**summary["allreduce"])
    return [(summary["allreduce"]["collective"].replace("all", "all-").replace("_", "-"), text)]


def _loss_rows(summary: dict[str, Any]) -> list[Row]:
    """Return the rows of the losses. A private run shows its guarantee, not its training loss."""
    if "privacy" in summary:
        rows = [_privacy_row(summary["privacy"])]
    elif summary["epoch_losses"]:
        rows = [("training loss", _format_metric(summary["epoch_losses"][-1]))]
    else:
        rows = [("training loss", "-")]
    test_loss = _format_metric(summary["test_loss"])
    if "bits_per_byte" in summary:
        test_loss += f"   ({_format_metric(summary['bits_per_byte'])} bits per byte)"
    rows.append(("test loss", test_loss))
    if "initial_test_loss" in summary:
        rows.append(("", f"{_format_metric(summary['initial_test_loss'])} before the first step"))
    return rows


def _speed_rows(summary: dict[str, Any]) -> list[Row]:
    step = f"{summary['step_ms']:.2f} ms, of which communication {summary['comm_ms']:.2f} ms"
    return [
        ("throughput", f"{summary['samples_per_s']:,.0f} {summary['unit']}/s"),
        ("step", step),
        ("wall time", f"{summary['wall_s']:.1f} s"),
    ]


def _fault_rows(summary: dict[str, Any]) -> list[Row]:
    """Return the rows about failed ranks and about --guard."""
    rows = []
    if "recoveries" in summary:
        longest_s = max(recovery["seconds"] for recovery in summary["recoveries"])
        lost = sum(len(recovery["lost"]) for recovery in summary["recoveries"])
        ranks = counted(lost, "rank")
        text = f"{ranks} failed; the others continued after {longest_s:.2f} s at most"
        rows.append(("failures", text))
    guard = summary.get("guard")
    if guard:
        if guard["corruptions"]:
            faults = f"{counted(len(guard['corruptions']), 'fault')} (see summary.json)"
        else:
            faults = "no fault"
        rows.append(("guard", f"{counted(guard['checked_steps'], 'step')} checked, {faults}"))
    return rows


def _parallelism_rows(summary: dict[str, Any]) -> list[Row]:
    """Return the rows about load balance, stragglers and pipeline bubbles."""
    rows = []
    shares = summary.get("shares", ())
    if len(shares) > 1:
        if max(shares) - min(shares) > 1:
            text = (
                f"a rank takes {min(shares)} to {max(shares)} of {sum(shares)} parts of a batch, "
                "by its speed"
            )
        else:
            text = "equal: no rank is slower than the others"
        rows.append(("shares", text))
    rows += stragglers.row(summary)
    if "bubble" in summary:
        theory = summary["bubble_in_theory"]
        text = f"{summary['bubble']:.1%} idle in the last step, {theory:.1%} in theory"
        rows.append(("pipeline", text))
    return rows


def _privacy_row(privacy: dict[str, Any]) -> Row:
    """Return the row of the guarantee, with epsilon rounded up."""
    from hpcai.train.optional.private.accounting import rounded_up

    spent = f"{counted(privacy['steps'], 'step')}, noise multiplier {privacy['noise_multiplier']:g}"
    epsilon = rounded_up(privacy["epsilon"])
    return "privacy", f"epsilon {epsilon:g} at delta {privacy['delta']:g}   ({spent})"


def _memory_rows(summary: dict[str, Any]) -> list[Row]:
    """Return the measured peak; for a split or large model also the account."""
    if "memory" not in summary:
        return []
    peak = summary["peak_memory"]
    rows = [("memory of a rank", f"{peak / 2**20:,.0f} MiB at its peak" if peak else "-")]
    is_split = summary["ranks"] > 1 and (
        summary["options"]["zero"] or not _only_dp(summary["mesh"])
    )
    if is_split or sum(summary["memory"].values()) > LARGE_BYTES:
        rows.append(("", f"without Python and data {memory_account.describe(summary['memory'])}"))
    return rows


def _quality_rows(summary: dict[str, Any], target: str) -> list[Row]:
    """Return the rows of the task's own test metrics, of the best epoch and of early stopping."""
    rows: list[Row] = []
    variables = summary.get("variables", ())
    is_forecast = any(variable["baseline"] == "persistence" for variable in variables)
    if summary.get("test_r2") is not None and not is_forecast:  # persistence has a high one too
        r2 = _format_metric(summary["test_r2"])
        rows.append(("test R2", f"{r2}   (a constant predictor: 0)"))
    output_names: list[str] = []
    rows += [(f"test {name}", text) for name, text in format_variables(variables)]
    if "outputs" in summary and not variables:
        label = (summary.get("encoding") or {}).get("label") or {}
        output_names = label.get("values") or [f"y[{i}]" for i in range(MAX_SHOWN)]
    for name, errors in zip(output_names[:MAX_SHOWN], summary.get("outputs", ()), strict=False):
        rows.append(("", format_regression(errors, name)))
    if "test_rmse" in summary and not (output_names or variables):
        mae = format_amount(summary["test_mae"])
        rmse = format_amount(summary["test_rmse"])
        unit = target or "the target"
        text = f"mean absolute {mae}, root mean square {rmse}   (in the unit of {unit})"
        rows.append(("test error", text))
    if summary["test_accuracy"] is not None:
        constant = summary["constant_score"]
        baseline = "" if constant is None else f"   (a constant predictor: {constant:.4f})"
        rows.append(("test accuracy", f"{summary['test_accuracy']:.4f}{baseline}"))
    best = summary.get("best")
    if best is not None:
        metric = best["metric"].replace("_", " ")
        rows.append(("best epoch", f"{metric} {best['value']:.4f}, after step {best['step']:,}"))
    if "stopped_early" in summary:
        rows.append(("early end", summary["stopped_early"]))
    if "overfitting" in summary:
        rows.append(("overfitting", summary["overfitting"]))
    return rows


def _compression_rows(summary: dict[str, Any]) -> list[Row]:
    """Return the rows about the bytes that compression saved, in all and by bucket."""
    report = summary.get("compression")
    if report is None:
        return []
    buckets = report["buckets"]
    min_elements = summary["options"]["compress_smallest"]
    if all(bucket["elements"] < min_elements for bucket in buckets):
        limit = counted(min_elements, "element")
        text = f"none: buckets of less than {limit} are left as they are (--compress-smallest)"
        return [("compression", text)]
    unit = "a step" if summary["options"]["strategy"] == "sync" else "an exchange"
    sender = report.get("sender", "rank")
    rows = [("compression", f"{report['name']}: {_describe_compression(report, sender, unit)}")]
    if exact_bytes := report.get("exact_bytes"):
        rows.append(("", f"of these, {exact_bytes:,.0f} bytes of the update are not compressed"))
    if len(buckets) == 1:
        return rows
    for i, bucket in enumerate(buckets[:SHOWN_BUCKETS]):
        name = "  by bucket" if i == 0 else ""
        size = counted(bucket["elements"], "element")
        rows.append((name, f"{size}: {_describe_compression(bucket, sender, unit)}"))
    if len(buckets) > SHOWN_BUCKETS:
        rows.append(("", f"and {len(buckets) - SHOWN_BUCKETS} more (in summary.json)"))
    return rows


def _format_metric(value: float | None) -> str:
    return "not finite" if value is None else f"{value:.4f}"


def _frozen_suffix(summary: dict[str, Any]) -> str:
    frozen = summary.get("frozen_parameters")
    if not frozen:
        return ""
    return f" in adapters, {summary['parameters'] / frozen:.1%} of the {frozen:,} frozen ones"


def _mesh_suffix(mesh: dict[str, int]) -> str:
    """Describe a mesh in words; empty for data parallelism alone."""
    if _only_dp(mesh):
        return ""
    sizes = ", ".join(f"{axis}={count}" for axis, count in mesh.items())
    return f" ({sizes})"


def _only_dp(mesh: dict[str, int]) -> bool:
    return mesh["tp"] == mesh["pp"] == 1


@advisory()
def allreduce(replica: Replica) -> dict[str, str] | None:
    """Return how the largest bucket of gradients traveled in the last step.

    None if the ranks sum no gradients.
    """
    settings = replica.settings
    if replica.mesh.dp.size == 1 or not settings.is_sync or settings.robust:
        return None
    algorithm = settings.allreduce_algorithm
    if settings.compress == "reproducible":
        return _exact(replica, "allreduce", replica.buffers.grads.size, np.int64, algorithm)
    if settings.compress != "none" or settings.compress_layers:
        from hpcai.strategies.wrappers import compressed

        if state := find_state(replica.state, compressed.CompressionState):
            return _compressed(replica, state.reducers)
    length = max(unit.stop - unit.start for unit in get_state(replica.state, Sharded).setup.units)
    kind = "reduce_scatter" if settings.zero else "allreduce"
    return _exact(replica, kind, length, replica.buffers.stored.dtype, algorithm)


def _exact(replica: Replica, kind: str, length: int, dtype: Any, algorithm: str) -> dict[str, str]:
    from hpcai.comm import route  # here, since only rank 0 needs it

    x = np.broadcast_to(np.empty((), dtype), length)
    named = algorithm if kind == "allreduce" else "auto"
    on_gpu = namespace(replica.params) is not np
    found = route.of_exact(replica.mesh.dp.dispatch, kind, x, named, on_gpu)
    return {"collective": kind, "wire_format": x.dtype.name, **found._asdict()}


def _compressed(replica: Replica, reducers: Sequence[Any]) -> dict[str, str]:
    """As `allreduce`. With --compress-layers it describes the largest part that has one codec."""
    from hpcai.comm import route

    dp = replica.mesh.dp
    algorithm = replica.settings.allreduce_algorithm
    on_gpu = namespace(replica.params) is not np
    parts = [(reducer, part) for reducer in reducers for part in reducer.parts]
    reducer, part = max(parts, key=lambda pair: pair[1].size)
    codec = part.reducer.name
    if codec == "none" or part.size < reducer.smallest or reducer.steps <= reducer.warmup:
        kind = "reduce_scatter" if reducer.scatters else "allreduce"
        return _exact(replica, kind, part.size, np.float32, algorithm)
    if part.call is not None:
        found = route.of_compressed(dp.dispatch, part.call, algorithm == "nccl", on_gpu)
        return {"collective": part.call.kind, "wire_format": part.call.form, **found._asdict()}
    # A codec object makes its own calls, which its bucket has recorded.
    calls = [call for call in reducer.cost.calls if call.level != "node"]
    kinds = [call.kind for call in calls if call.kind in COPYING_KINDS]
    kinds = kinds or [f"{call.kind} along each rail" for call in calls if call.level == "rail"]
    if kinds:
        transport = "shared memory" if dp.shares_memory else "messages"
        transport = dp.dispatch.device.paths if on_gpu else transport
        found = route.CallRoute(" and ".join(dict.fromkeys(kinds)), transport)
        return {"collective": "allreduce", "wire_format": codec, **found._asdict()}
    sums = [call for call in reducer.cost.reductions if hasattr(call, "length")]
    kind, length, dtype, *_ = max(sums, key=lambda call: call.length)
    return _exact(replica, kind, length, dtype, algorithm) | {"wire_format": codec}


def compression(replica: Replica) -> dict[str, Any]:
    """Return the last step's bytes and the mean coding time, in all and for each bucket.

    Among the keys are:

    sender: whose bytes are counted: "rank", or "node" if there are several nodes with several
        data-parallel ranks.
    error: on this rank, the norm of its residual over the norm of the mean gradient; None without
        error feedback, and with ZeRO.
    exact_bytes: what the update sends, such as ZeRO's parameters. Both totals include it.
    """
    from hpcai.parallel import matrices
    from hpcai.reduce import ExactCall, Sent, node_bytes, scheduled_bytes, sent_bytes
    from hpcai.strategies.wrappers import compressed

    buckets: list[dict[str, Any]] = []
    dp = replica.mesh.dp
    by_node = has_two_levels(dp.layout)
    state = get_state(replica.state, compressed.CompressionState)
    buffers = replica.buffers

    def sent(call: Sent) -> float:
        return node_bytes(call, dp.layout) if by_node else sent_bytes(call, dp.size)

    xp = namespace(replica.params)
    collective = "reduce_scatter" if replica.settings.zero else "allreduce"
    algorithm = "auto" if replica.settings.zero else replica.settings.allreduce_algorithm
    # Replicas exchange their master parameters.
    dtype = buffers.stored.dtype if replica.role.groups == 1 else buffers.params.dtype
    for i, (span, reducer) in enumerate(zip(state.buckets, state.reducers, strict=True)):
        elements = span.stop - span.start
        repeats = state.repeats.get(i, 1)
        plain = ExactCall(collective, elements, dtype, "sum", algorithm, may_round=True)
        calls = reducer.cost.calls
        if any(call.level != "all" for call in calls):  # this rank has seen only its own rail
            nbytes = reducer.bytes_between_nodes(dp.layout, xp)
        else:
            nbytes = sum(scheduled_bytes(dp, call, xp) for call in reducer.cost.reductions)
            nbytes += sum(sent(call) for call in calls if call.kind in COPYING_KINDS)
        error = None
        if not replica.settings.zero and (residual_norm := reducer.residual_norm(dp)) is not None:
            gradient_norm = reducer.encoded_norm(buffers.gradients.flat[span], dp)
            error = residual_norm * state.loss_scale / gradient_norm if gradient_norm else None
        buckets.append(
            {
                "elements": elements,
                "sent_bytes": repeats * nbytes,
                "plain_bytes": repeats * scheduled_bytes(dp, plain, xp),
                "coding_ms": 1e3 * repeats * reducer.cost.coding_s / max(1, reducer.cost.count),
                "error": error,
            }
        )

    gathered_bytes = state.gathered_bytes if replica.settings.zero else 0
    if replica.optimizer_name == "muon":  # owners gather momentum shards, and broadcast updates
        hidden = matrices.hidden(replica.model, replica.full_model)
        matrix_bytes = buffers.params.itemsize * sum(math.prod(matrix.shape) for matrix in hidden)
        senders = len(dp.layout.nodes) if by_node else dp.size
        gathered_bytes += matrix_bytes + (matrix_bytes // senders if replica.settings.zero else 0)
    exact_bytes = sent(Sent("allgather", gathered_bytes))
    if mirror := find_state(replica.state, redundant.Redundant):
        exact_bytes += mirror.backup.grads.nbytes
    names = dict.fromkeys(reducer.name for reducer in state.reducers)
    total = {
        key: sum(bucket[key] for bucket in buckets)
        for key in ("elements", "sent_bytes", "plain_bytes", "coding_ms")
    }
    total["sent_bytes"] += exact_bytes
    total["plain_bytes"] += exact_bytes
    return {
        "name": " and ".join(names),
        "sender": "node" if by_node else "rank",
        **total,
        "exact_bytes": exact_bytes,
        "buckets": buckets,
    }


def _describe_compression(report: dict[str, Any], sender: str, unit: str) -> str:
    """Describe the bytes sent with and without compression, the coding time and the residual.

    unit: "a step" or "an exchange".
    """
    compressed_bytes = report["sent_bytes"]
    plain_bytes = report["plain_bytes"]
    text = f"a {sender} sends {compressed_bytes:,.0f} bytes {unit} instead of {plain_bytes:,.0f}"
    if compressed_bytes:
        text += f" ({plain_bytes / compressed_bytes:.1f}x)"
    text += f", coding {report['coding_ms']:.2f} ms"
    if report.get("error") is not None:
        text += f", residual {report['error']:.0%} of the mean"
    return text

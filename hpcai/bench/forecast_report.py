"""The result of a forecast, as text and as JSON."""

from __future__ import annotations

import textwrap
from typing import Any, NamedTuple

from hpcai.bench import forecast_cost
from hpcai.bench.forecast_machine import ASSUMED, TargetMachine
from hpcai.bench.forecast_step import RankSpeed
from hpcai.comm.executors.cost_model import MAX_SHARING_CORES
from hpcai.comm.executors.links import FAST_BYTES_PER_S, SLOW_BYTES_PER_S
from hpcai.common.text import counted, format_bytes

JSON_VERSION = 1
WIDTH = 110


class ForecastRow(NamedTuple):
    """The forecast for one number of nodes.

    Attributes:
        samples: a rank's samples in a step.
        communication_s: the time of all collectives.
        communication_share: the fraction of the step that the collectives add.
        calls: rank 0's collectives in a step.
        link_bytes: the bytes that leave rank 0's node in a step.
        memory_bytes: a node's memory in a step, without the optional image of a checkpoint.
        memory_by_use: a node's memory in a step, by what it holds.
    """

    nodes: int
    ranks: int
    batch: int
    samples: int
    step_s: float
    computing_s: float
    coding_s: float
    communication_s: float
    communication_share: float
    calls: int
    link_bytes: int
    buckets: int
    overlap: bool
    algorithms: list[str]
    memory_bytes: int
    memory_by_use: dict[str, int]


class StepForecast(NamedTuple):
    """The forecast for all numbers of nodes, with what it is based on.

    Attributes:
        model: the model's name.
        parameters: the number of parameters.
        timed_on: a description of the ranks that measured the compute time.
        train_samples: the size of the training set.
    """

    model: str
    parameters: int
    ranks_per_node: int
    speed: RankSpeed
    timed_on: str
    train_samples: int
    machine: TargetMachine
    rows: list[ForecastRow]


def as_json(forecast: StepForecast) -> dict[str, Any]:
    """Return the forecast for --json."""
    machine = forecast.machine
    return {
        "version": JSON_VERSION,
        "forecast": True,
        "model": forecast.model,
        "parameters": forecast.parameters,
        "ranks_per_node": forecast.ranks_per_node,
        "cores_per_rank": forecast.speed.cores,
        "link": {
            "bytes_per_s": 1 / machine.constants.network_byte_s,
            "latency_s": machine.constants.message_s,
            "bandwidth_source": machine.bandwidth_source,
            "latency_source": machine.latency_source,
        },
        "rows": [row._asdict() for row in forecast.rows],
        "assumptions": assumptions(forecast),
    }


def as_text(forecast: StepForecast) -> str:
    """Return the forecast for people."""
    ranks = (
        f"{counted(forecast.ranks_per_node, 'rank')} a node, "
        f"{counted(forecast.speed.cores, 'core')} a rank"
    )
    largest_job = forecast.rows[-1]
    uses = ", ".join(
        f"{use} {format_bytes(nbytes)}" for use, nbytes in largest_job.memory_by_use.items()
    )
    overlap = "beside backward" if largest_job.overlap else "without overlap"
    exchange = (
        f"{counted(largest_job.calls, 'collective')} a step "
        f"({', '.join(largest_job.algorithms) or 'one rank'}), {overlap}"
    )
    lines = [
        f"Forecast, not a measurement: {forecast.model}, {forecast.parameters:,} parameters; "
        f"{ranks}",
        "",
        *_table(forecast.rows),
        "",
        f"On {counted(largest_job.nodes, 'node')}:",
        *_bullets([exchange, f"memory of a node in a step: {uses}"]),
        "",
        "The forecast assumes:",
        *_bullets(assumptions(forecast)),
    ]
    return "\n".join(lines)


def assumptions(forecast: StepForecast) -> list[str]:
    """Return the assumptions behind the figures, one sentence each."""
    notes = [
        *_network_assumptions(forecast),
        *_node_assumptions(forecast),
        _compute_assumption(forecast),
    ]
    if forecast.speed.coding_s is not None:
        notes.append("coding: given")
    elif forecast.speed.computing_s is not None and any(row.coding_s for row in forecast.rows):
        notes.append(f"coding: measured on {forecast.timed_on}")
    if forecast.speed.cores > 1:
        cores = min(forecast.speed.cores, MAX_SHARING_CORES)
        notes.append(f"{cores} cores of a rank share its sums and its coding in a wire format")
    max_batch = max(row.batch for row in forecast.rows)
    if max_batch > forecast.train_samples:
        samples = counted(forecast.train_samples, "sample")
        notes.append(f"full batches of {max_batch:,}, although these data have {samples}")
    tuning = "the tuning file" if forecast.machine.is_tuned else "an untuned run, whatever the link"
    return [
        *notes,
        f"algorithms, buckets and overlap as chosen by {tuning}",
        "equally fast ranks; no time for loading samples, evaluation or checkpoints",
        "memory: a lower bound, without the buffers of loaders and of the fabric",
    ]


def _network_assumptions(forecast: StepForecast) -> list[str]:
    """Return the report's lines on what the forecast assumes of the network."""
    if all(row.nodes == 1 for row in forecast.rows):
        return []
    machine = forecast.machine
    bytes_per_s = 1 / machine.constants.network_byte_s
    bandwidth = (
        f"bandwidth: {8e-9 * bytes_per_s:.4g} Gbit/s a node in each direction, "
        f"{machine.bandwidth_source}"
    )
    if machine.bandwidth_source == ASSUMED:
        bandwidth += "; give yours as --link-gbit or --link-file"
    notes = [
        bandwidth,
        f"latency: {1e6 * machine.constants.message_s:.3g} us, {machine.latency_source}",
        "a network in which all nodes can send at once at that speed, without encryption",
    ]
    if bytes_per_s < min(FAST_BYTES_PER_S, SLOW_BYTES_PER_S * forecast.ranks_per_node):
        notes.append("no lossless codec, which a run may switch on at this speed")
    return notes


def _node_assumptions(forecast: StepForecast) -> list[str]:
    """Return the report's line on the assumed speed of shared memory, if a node uses it."""
    if forecast.ranks_per_node == 1:
        return []
    machine = forecast.machine
    gigabyte_s = forecast_cost.node_allreduce_s(
        10**9, forecast.ranks_per_node, machine.domains, machine.constants
    )
    domains = f" with {machine.domains} NUMA domains" if machine.domains > 1 else ""
    text = (
        f"shared memory: an all-reduce on a node{domains} takes {gigabyte_s:.2g} s for 1 GB, "
        f"{machine.node_source}"
    )
    if machine.node_source == ASSUMED:
        text += (
            f"; to measure it, launch the forecast with {counted(forecast.ranks_per_node, 'rank')} "
            "a node"
        )
    return [text]


def _compute_assumption(forecast: StepForecast) -> str:
    if forecast.speed.computing_s is not None:
        return "computing: given"
    return (
        f"computing: measured on {forecast.timed_on}; ranks that share a node's memory bandwidth "
        "may be slower"
    )


def _bullets(texts: list[str]) -> list[str]:
    return [
        textwrap.fill(
            text, WIDTH, initial_indent="  - ", subsequent_indent="    ", break_long_words=False
        )
        for text in texts
    ]


def _table(rows: list[ForecastRow]) -> list[str]:
    """Return the aligned lines of the forecast's table, header first."""
    header = [
        "nodes",
        "batch",
        "step",
        "computing",
        "coding",
        "communication",
        "samples/s",
        "sent a node",
        "memory a node",
    ]
    cells = [header, *map(_cells, rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return ["  ".join(map(str.rjust, line, widths)) for line in cells]


def _cells(row: ForecastRow) -> list[str]:
    """Return the formatted cells of a row, in the order of the table's header."""
    return [
        f"{row.nodes:,}",
        f"{row.batch:,}",
        *(f"{1e3 * seconds:,.2f} ms" for seconds in (row.step_s, row.computing_s, row.coding_s)),
        f"{row.communication_share:.0%}",
        f"{row.batch / row.step_s:,.0f}",
        format_bytes(row.link_bytes),
        format_bytes(row.memory_bytes),
    ]

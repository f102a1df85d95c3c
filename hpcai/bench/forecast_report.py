"""The result of a forecast, as text and as JSON."""

from __future__ import annotations

import textwrap
from typing import Any, NamedTuple

from hpcai.bench.forecast_machine import ASSUMED, TargetMachine
from hpcai.bench.forecast_step import RankSpeed
from hpcai.comm.links import FAST_BYTES_PER_S, SLOW_BYTES_PER_S
from hpcai.core.text import counted, in_bytes

JSON_VERSION = 1
WIDTH = 110


class ForecastRow(NamedTuple):
    """The forecast for one number of nodes.

    samples: of a rank in a step.
    communication_s: of all collectives. communication_share: the fraction of the step that they
    add.
    calls, link_bytes: rank 0's collectives in a step, and the bytes that leave its node.
    memory_bytes: the most that a node needs, at the start or in a step. memory_by_use: in a step.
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
    """A forecast.

    model: its name, and parameters: their number.
    timed_on: the ranks that measured the computing, in words.
    train_samples: in the data.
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
    last = forecast.rows[-1]
    uses = ", ".join(f"{use} {in_bytes(nbytes)}" for use, nbytes in last.memory_by_use.items())
    overlap = "beside backward" if last.overlap else "without overlap"
    exchange = (
        f"{counted(last.calls, 'collective')} a step ({', '.join(last.algorithms) or 'one rank'}), "
        f"{overlap}"
    )
    lines = [
        f"Forecast, not a measurement: {forecast.model}, {forecast.parameters:,} parameters; "
        f"{ranks}",
        "",
        *_table(forecast.rows),
        "",
        f"On {counted(last.nodes, 'node')}:",
        *_items([exchange, f"memory of a node in a step: {uses}"]),
        "",
        "The forecast assumes:",
        *_items(assumptions(forecast)),
    ]
    return "\n".join(lines)


def assumptions(forecast: StepForecast) -> list[str]:
    """Return what the figures rest on."""
    found = [*_of_network(forecast), *_of_node(forecast), _of_computing(forecast)]
    if forecast.speed.coding_s is not None:
        found.append("coding: given")
    elif forecast.speed.computing_s is not None and any(row.coding_s for row in forecast.rows):
        found.append(f"coding: measured on {forecast.timed_on}")
    if (batch := max(row.batch for row in forecast.rows)) > forecast.train_samples:
        found.append(
            f"full batches of {batch:,}, although these data have "
            f"{counted(forecast.train_samples, 'sample')}"
        )
    how = "the tuning file" if forecast.machine.is_tuned else "an untuned run, whatever the link"
    return [
        *found,
        f"algorithms, buckets and overlap as chosen by {how}",
        "equally fast ranks; no time for loading samples, evaluation or checkpoints",
        "memory: a lower bound, without the buffers of loaders and of the fabric",
    ]


def _of_network(forecast: StepForecast) -> list[str]:
    if all(row.nodes == 1 for row in forecast.rows):
        return []
    machine = forecast.machine
    bytes_per_s = 1 / machine.constants.network_byte_s
    found = [
        f"bandwidth: {8e-9 * bytes_per_s:.4g} Gbit/s a node in each direction, "
        f"{machine.bandwidth_source}",
        f"latency: {1e6 * machine.constants.message_s:.3g} us, {machine.latency_source}",
        "a network in which all nodes can send at once at that speed, without encryption",
    ]
    if machine.bandwidth_source == ASSUMED:
        found[0] += "; give yours as --link-gbit or --link-file"
    if bytes_per_s < min(FAST_BYTES_PER_S, SLOW_BYTES_PER_S * forecast.ranks_per_node):
        found.append("no lossless codec, which a run may switch on at this speed")
    return found


def _of_node(forecast: StepForecast) -> list[str]:
    if forecast.ranks_per_node == 1:
        return []
    machine = forecast.machine
    gigabyte_s = 2e9 * machine.constants.node_byte_s
    text = (
        f"shared memory: an all-reduce on a node takes {gigabyte_s:.2g} s for 1 GB, "
        f"{machine.node_source}"
    )
    if machine.node_source == ASSUMED:
        text += (
            f"; to measure it, launch the forecast with {counted(forecast.ranks_per_node, 'rank')} "
            "a node"
        )
    return [text]


def _of_computing(forecast: StepForecast) -> str:
    if forecast.speed.computing_s is not None:
        return "computing: given"
    return (
        f"computing: measured on {forecast.timed_on}; ranks that share a node's memory bandwidth "
        "may be slower"
    )


def _items(texts: list[str]) -> list[str]:
    return [
        textwrap.fill(
            text, WIDTH, initial_indent="  - ", subsequent_indent="    ", break_long_words=False
        )
        for text in texts
    ]


def _table(rows: list[ForecastRow]) -> list[str]:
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
    return [
        f"{row.nodes:,}",
        f"{row.batch:,}",
        *(f"{1e3 * seconds:,.2f} ms" for seconds in (row.step_s, row.computing_s, row.coding_s)),
        f"{row.communication_share:.0%}",
        f"{row.batch / row.step_s:,.0f}",
        in_bytes(row.link_bytes),
        in_bytes(row.memory_bytes),
    ]

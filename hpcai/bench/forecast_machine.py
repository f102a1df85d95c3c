"""The constants of a forecast's machine, each measured, read from a file, given or assumed."""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms import counter
from hpcai.comm.base import domains, tuning_cache
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors import cost_model
from hpcai.comm.executors.cost_model import Constants
from hpcai.comm.launch import topology
from hpcai.common import arguments
from hpcai.common.text import counted
from hpcai.errors import UsageError
from hpcai.reduce import measure_seconds

SHORT_CALLS = 100
"""So many short calls are timed together."""

NODE_BYTES = 16 << 20
"""The array that is summed on a node."""

ASSUMED = "assumed"


class GivenLink(NamedTuple):
    """What the command line says about the link. file: the JSON of a benchmark."""

    bytes_per_s: float | None = None
    latency_s: float | None = None
    file: Path | None = None


class TargetMachine(NamedTuple):
    """The machine of a forecast.

    Attributes:
        constants: by which calls are priced.
        chosen_by: the constants by which a run there would choose algorithms, buckets and overlap.
            Such a run knows only the tuning file.
        bandwidth_source, latency_source, node_source: where `constants` come from, in words.
        domains: the NUMA domains of a node.
    """

    constants: Constants
    chosen_by: Constants
    is_tuned: bool = False
    bandwidth_source: str = ASSUMED
    latency_source: str = ASSUMED
    node_source: str = ASSUMED
    domains: int = 1

    def with_link(
        self, bytes_per_s: float | None, latency_s: float | None, source: str
    ) -> TargetMachine:
        """Return the machine with the values that are not None."""
        machine = self
        if bytes_per_s is not None:
            constants = machine.constants._replace(network_byte_s=1 / bytes_per_s)
            machine = machine._replace(constants=constants, bandwidth_source=source)
        if latency_s is not None:
            constants = machine.constants._replace(message_s=latency_s)
            machine = machine._replace(constants=constants, latency_source=source)
        return machine


def find(comm: Communicator, ranks_per_node: int, given: GivenLink) -> TargetMachine:
    """Return the constants of the machine to forecast for. Collective.

    Precedence, highest first: given values, the link file, a measurement on `comm`, the tuning
    file.

    Raises: UsageError if the file has no link.
    """
    machine = comm.on_root(
        lambda: _tuned(ranks_per_node)._replace(domains=_domains(ranks_per_node))
    )
    if comm.layout.largest == ranks_per_node > 1:
        machine = _with_measured_node(machine, comm)
    if given.file is not None:
        file = given.file
        bytes_per_s, latency_s = comm.on_root(lambda: _read_link(file))
        machine = machine.with_link(bytes_per_s, latency_s, f"read from {file}")
    elif len(comm.layout.nodes) > 1 and None in (given.bytes_per_s, given.latency_s):
        link = comm.runner.links.measure()
        machine = machine.with_link(link.bytes_per_s, link.latency_s, f"measured on {comm.layout}")
    return machine.with_link(given.bytes_per_s, given.latency_s, "given")


def _domains(ranks: int) -> int:
    """Return the NUMA domains that so many bound ranks would follow on this machine."""
    if topology.pretended_domain(0) is not None:
        return len(domains.named([topology.pretended_domain(rank) for rank in range(ranks)]))
    numa_nodes = len(topology.numa_nodes())
    return numa_nodes if 0 < numa_nodes < ranks else 1


def _tuned(ranks_per_node: int) -> TargetMachine:
    """Return the machine of the nearest entry in the tuning file, else the default machine."""
    entry = cost_model.load_nearest(ranks_per_node)
    if entry is None:
        return TargetMachine(Constants(), Constants())
    key, tuned = entry
    if not tuned.network_byte_s > 0:  # the fit found no cost of bytes, as between simulated nodes
        return TargetMachine(Constants(), tuned, is_tuned=True)
    source = f"read from {tuning_cache.cache_file(cost_model.FILE)} ({key.partition(' on ')[0]})"
    is_node_tuned = tuned.node_byte_s != Constants().node_byte_s
    return TargetMachine(
        constants=tuned,
        chosen_by=tuned,
        is_tuned=True,
        bandwidth_source=source,
        latency_source=source,
        node_source=source if is_node_tuned else ASSUMED,
    )


def _read_link(path: Path) -> tuple[float, float]:
    """Return the bytes per second and the latency in the JSON of a benchmark."""
    try:
        link = json.loads(path.read_text())["link"]
        bytes_per_s = arguments.number(above=0)(link["bytes_per_s"])
        latency_s = arguments.number(min=0)(link["latency_s"])
        return bytes_per_s, latency_s
    except OSError as error:
        problem = f"which cannot be read ({error.strerror})"
    except (ValueError, KeyError, TypeError, RecursionError):
        problem = "which has no link"
    raise UsageError(
        "--link-file: expected the --json of hpcai.bench on two nodes or more, got "
        f"{path}, {problem}"
    )


def _with_measured_node(machine: TargetMachine, comm: Communicator) -> TargetMachine:
    """Return the machine with the speed of collectives on these nodes. Collective."""
    node = comm.split_by_node()
    x = node.symmetric_empty(NODE_BYTES // np.dtype(np.float32).itemsize, np.float32)
    x[:] = 0
    short_s = measure_seconds(comm, lambda: node.allreduce(x[:2]), SHORT_CALLS)
    long_s = measure_seconds(comm, lambda: node.allreduce(x))
    byte_s = long_s / counter.bytes_on_node("allreduce", NODE_BYTES)
    constants = machine.constants._replace(node_call_s=short_s, node_byte_s=byte_s)
    return machine._replace(
        constants=cost_model.with_measured_node(constants),
        domains=len(comm.layout.domains),
        node_source=f"measured with {counted(comm.layout.largest, 'rank')} a node",
    )

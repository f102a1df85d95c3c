"""The link between nodes: the share of its bandwidth that an all-reduce uses, and the limit."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms import table
from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors import cost_model
from hpcai.comm.launch import host
from hpcai.common.text import format_size
from hpcai.doctor.verdicts import Finding
from hpcai.reduce import measure_seconds

FULL = 0.7
"""From this share on, the link counts as the limit."""


class LinkUse(NamedTuple):
    """What leaves each node in a measurement.

    Attributes:
        nbytes: the size of the array.
        allreduce: bits per second in an all-reduce.
        plain: bits per second if the ranks only send and receive.
        senders: the ranks of a node that use the link in the all-reduce.
    """

    nbytes: int
    allreduce: float
    plain: float
    senders: int


def findings(comm: Communicator) -> Iterator[Finding]:
    """Yield the findings on the link; none for one node. Collective."""
    if comm.selection().shape.nodes > 1:
        rate, interface = comm.allreduce_object(host.fastest_link(), min)
        lines = describe(measure(comm), rate, interface)
        for name, text in zip(("link", "  limit"), lines, strict=False):
            yield name, text, True


def measure(comm: Communicator) -> LinkUse:
    """Time the link, and an all-reduce of as many bytes.

    Collective; equal on all ranks.

    Of an array of n bytes at least 2n(N-1)/N must leave each of N nodes, and only these count.
    """
    shape, constants, _ = comm.selection()
    link = comm.runner.links.measure()
    nbytes = link.nbytes
    x = np.full(nbytes // 4, 0, np.float32)
    algorithm = comm.dispatch.algorithm
    if algorithm == "auto":
        algorithm = cost_model.choose(nbytes, shape, constants)
    senders = table.rails(comm.layout, Call("allreduce", x.size, x.itemsize), algorithm)
    seconds = measure_seconds(comm, partial(comm.allreduce, x))
    bits = 8 * 2 * nbytes * (shape.nodes - 1) / shape.nodes
    return LinkUse(nbytes, bits / seconds, 8 * link.bytes_per_s, senders)


def describe(use: LinkUse, rate: float, interface: str) -> list[str]:
    """Return the share of the link in words, and advice if it is small.

    rate: the link's bits per second, 0 if unknown.

    A virtual interface reports any rate, so a rate that the measurement exceeds counts as unknown.
    """
    size = format_size(use.nbytes)
    text = f"an all-reduce of {size} sends {_gbit(use.allreduce)} from each node"
    senders = "1 rank per node sends" if use.senders == 1 else f"{use.senders} ranks per node send"
    plain = f"{use.allreduce / use.plain:.0%} of plain transfers ({_gbit(use.plain)}); {senders}"
    if max(use.allreduce, use.plain) > 1.05 * rate:  # 5% for errors of measurement
        return [f"{text}, {plain}; the link's own speed is unknown"]
    line = f"{text}: {use.allreduce / rate:.0%} of {interface} ({_gbit(rate)}), {plain}"
    if use.allreduce >= FULL * rate:
        return [line]
    if use.plain >= FULL * rate:
        limit = (
            "the work on the nodes: try --tune, and arrays from "
            "comm.split_by_node().symmetric_empty"
        )
    else:
        limit = (
            "the cores that send, or a slower link on the way: try more ranks on each node, bound "
            "to cores"
        )
    return [line, limit]


def _gbit(bits_per_s: float) -> str:
    return f"{bits_per_s / 1e9:.3g} Gbit/s"

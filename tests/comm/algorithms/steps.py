"""Short descriptions of a schedule's steps."""

from hpcai.comm.algorithms import table
from hpcai.comm.algorithms.schedule import FABRIC, Await, Send
from hpcai.comm.base.layout import NodeLayout

KIB = 1 << 10
MIB = 1 << 20


def steps_of(hosts, rank, call, algorithm="hierarchical", pacing=FABRIC):
    """Return a rank's steps without the opening. hosts: for each rank, its node."""
    return table.build(NodeLayout(hosts), rank, call, algorithm, pacing, opens=False).steps


def lengths_of(steps, kind=Send):
    return [step.span.nbytes for step in steps if isinstance(step, kind)]


def initials(steps, without=Await):
    """Return the first letter of each step: S for `Send`, R for `Receive`, and so on."""
    return "".join(type(step).__name__[0] for step in steps if not isinstance(step, without))

"""`python -m tests.witness hpcai.train OPTIONS`, or hpcai.train.elastic.join: that module, but at the end each rank writes into the run's folder
which parameters it has. See torture.py.
"""

import hashlib
import os
import sys
from pathlib import Path

from hpcai.comm.transport.mpi.transport import MpiTransport
from hpcai.train import loop
from hpcai.train.__main__ import main
from hpcai.train.elastic import join
from tests import ledger, marks

ENDED = "ended-"


def testify(run):
    """After how many steps this rank has which parameters, the outer ones if replicas differ. They must be the same on all ranks, to
    the bit.
    """
    kept = {one.name: one.array for one in run.replica.persistent()}
    digest = hashlib.sha256(kept.get("outer.params", run.replica.params).tobytes()).hexdigest()
    (run.folder / f"{ENDED}{os.getpid()}-{run.comm.rank}").write_text(f"step {run.progress.step}: {digest[:16]}")


def difference(folder, ranks, steps):
    """What is wrong with what so many ranks wrote after so many steps; ranks that ended a moment before may have, too."""
    said = [path.read_text() for path in sorted(folder.glob(f"{ENDED}*"))]
    fine = len(said) >= ranks and len(set(said)) == 1 and said[0].startswith(f"step {steps}:")
    return "" if fine else f"{ranks} ranks after {steps} steps ended with the parameters {said}"


def watch():
    """Have this process's ranks testify, and those that it starts. LEDGERS: a folder for what replicas that differ do; MARKS: one
    for what marks.py wants.
    """
    if folder := os.environ.get("LEDGERS"):
        ledger.keep(Path(folder))
    if folder := os.environ.get("MARKS"):
        marks.leave(Path(folder))
    finish, grow = loop.finish, MpiTransport.grow

    def finished(run):
        testify(run)
        return finish(run)

    def grown(transport, count, command):
        return grow(transport, count, [command[0], "-m", "tests.witness", *command[2:]])

    loop.finish, MpiTransport.grow = finished, grown


if __name__ == "__main__":
    watch()
    sys.exit(join.main() if sys.argv[1] == "hpcai.train.elastic.join" else main(sys.argv[2:]))

"""`python -m tests.support.witness hpcai.train OPTIONS` (or hpcai.train.optional.elastic.join): runs that module,
and at the end each rank writes a hash of its parameters into the run's folder.

See torture.py.
"""

import hashlib
import os
import sys
from pathlib import Path

from hpcai.comm.transport.mpi.transport import MpiTransport
from hpcai.train import loop
from hpcai.train.__main__ import main
from hpcai.train.optional.elastic import join
from tests.support import ledger, marks

ENDED = "ended-"


def testify(run):
    """Write this rank's step and a hash of its parameters (the outer parameters if replicas
    differ).

    All ranks must agree.
    """
    kept = {entry.name: entry.array for entry in run.replica.persistent()}
    digest = hashlib.sha256(kept.get("outer.params", run.replica.params).tobytes()).hexdigest()
    (run.settings.folder / f"{ENDED}{os.getpid()}-{run.comm.rank}").write_text(
        f"step {run.progress.step}: {digest[:16]}"
    )


def difference(folder, ranks, steps):
    """Describe how the ranks' reports disagree, or return "".

    Ranks that ended a moment earlier may have reported too.
    """
    reports = [path.read_text() for path in sorted(folder.glob(f"{ENDED}*"))]
    fine = (
        len(reports) >= ranks and len(set(reports)) == 1 and reports[0].startswith(f"step {steps}:")
    )
    return "" if fine else f"{ranks} ranks after {steps} steps ended with the parameters {reports}"


def watch():
    """Make this process's ranks, and the ranks that it starts, report.

    LEDGERS and MARKS name the folders for ledger.py and marks.py.
    """
    if folder := os.environ.get("LEDGERS"):
        ledger.keep(Path(folder))
    if folder := os.environ.get("MARKS"):
        marks.leave(Path(folder))
    finish = loop.finish
    grow = MpiTransport.grow

    def finished(run):
        testify(run)
        return finish(run)

    def grown(transport, count, command):
        return grow(transport, count, [command[0], "-m", "tests.support.witness", *command[2:]])

    loop.finish = finished
    MpiTransport.grow = grown


if __name__ == "__main__":
    watch()
    sys.exit(
        join.main() if sys.argv[1] == "hpcai.train.optional.elastic.join" else main(sys.argv[2:])
    )

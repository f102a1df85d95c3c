"""`python striking.py RANK PHASE STEP [RANK PHASE STEP]... -- OPTIONS`: hpcai.train whose rank RANK
dies in a phase of step STEP.

A suffix of RANK chooses another fault. 2!: the rank raises RankFailed, as if another rank had died
during its last wait. 2-: the rank is stopped for good. 2+: the rank sleeps for SLOW_S seconds. 2*:
the rank sleeps each time it reaches the phase. BLIND=1: no rank sees which processes are stopped,
as with ranks on other nodes.
"""

import os
import signal
import sys
import time
from pathlib import Path

from hpcai.comm.jobs import rank_failure
from hpcai.comm.jobs.rank_failure import Membership
from hpcai.comm.transport.mpi.survivors import SurvivorTransport
from hpcai.comm.watchdog import watch
from hpcai.data.loading.file_source import FileSource
from hpcai.data.loading.store import SampleStore
from hpcai.errors import RankFailed
from hpcai.strategies import sync_points
from hpcai.strategies.decentralized import local_sgd
from hpcai.strategies.parameter_server.replicas import ServerMirror
from hpcai.strategies.parameter_server.server import Server
from hpcai.strategies.parameter_server.worker import ParameterWorker
from hpcai.train import held_out, loop, step, training
from hpcai.train.__main__ import main
from hpcai.train.optional.elastic import newcomers
from hpcai.train.state import transfer

sys.path.insert(0, str(Path(__file__).parents[2]))
from hpcai.run.saving import Saver
from tests.support import ledger, marks

SLOW_S = 10.0

RANK = int(os.environ["OMPI_COMM_WORLD_RANK"])
begun = {"at": 0}


def strike(rank, phase, at, how):
    place = PLACES[phase]
    original = getattr(*place)

    def struck(*args, **kwargs):
        done = original(*args, **kwargs) if phase in AFTERWARDS else None
        first = not begun.get((rank, phase))
        if rank == RANK and (begun["at"] == at or phase == "leaving") and (first or how == "*"):
            begun[rank, phase] = True
            if first:
                with open(os.environ["STRIKES"], "a") as file:
                    file.write(f"{rank}{how} {phase} {at}\n")
            if how and how in "+*":
                time.sleep(SLOW_S)
                return done if phase in AFTERWARDS else original(*args, **kwargs)
            if how != "!":
                os.kill(os.getpid(), signal.SIGSTOP if how == "-" else signal.SIGKILL)
            original(*args, **kwargs)
            raise RankFailed("as if")
        return done if phase in AFTERWARDS else original(*args, **kwargs)

    setattr(*place, struck)


PLACES = {
    "filling": (SampleStore, "_write"),
    "fetching": (SampleStore, "fetch"),
    "binding": (FileSource, "bind"),
    "backward": (step, "cut_micro_batches"),
    "reducing": (step, "reduce_bucket"),
    "deciding": (step, "decide_step"),
    "decided": (step, "update"),
    "updated": (step, "publish_parameters"),
    "exchanging": (local_sgd, "_mean_into"),
    "agreeing": (rank_failure, "_agree_with_deadline"),
    "exchanged": (local_sgd, "_outer_step"),
    "pushing": (ParameterWorker, "push"),
    "taking": (Server, "_update"),
    "copying": (ServerMirror, "_apply_copy"),
    "answering": (Server, "answer"),
    "meeting": (sync_points, "sum_reports"),
    "evaluating": (held_out, "evaluate"),
    "saving": (Saver, "save"),
    "recovering": (transfer, "carry_over"),
    "leaving": (Saver, "save"),
    "shrunk": (Membership, "shrink"),
    "starting": (newcomers, "spawn_ranks"),
    "welcomed": (newcomers, "_welcome"),
    "joining": (newcomers, "join"),
    "counted": (Membership, "_first_ranks"),
    "splitting": (SurvivorTransport, "_subgroup"),
    "waiting": (Membership, "run_ended"),
}
AFTERWARDS = ("shrunk", "welcomed")

if __name__ == "__main__":
    cut = sys.argv.index("--")
    strikes = sys.argv[1:cut]
    load_batch = training.load_batch

    def note(data, replica, at, *more):
        begun["at"] = at
        return load_batch(data, replica, at, *more)

    take = Server.take
    follow = ServerMirror._apply_copy

    def note_word(original):
        def noted(side, *arguments):
            begun["at"] = max(begun["at"], arguments[-1].task.step)
            original(side, *arguments)

        return noted

    loop.load_batch = training.load_batch = note
    Server.take, ServerMirror._apply_copy = note_word(take), note_word(follow)
    if "--strategy" in sys.argv and any(name in sys.argv for name in ("ps:async", "ps:ssp:2")):
        marks.leave(Path(os.environ["STRIKES"]).parent / "marks")
    ledger.keep(Path(os.environ["STRIKES"]).parent / "ledgers")
    if os.environ.get("BLIND"):
        watch.frozen = list
    for rank, phase, at in zip(*[iter(strikes)] * 3, strict=True):
        strike(int(rank[0]), phase, int(at), rank[1:])
    sys.exit(main(sys.argv[cut + 1 :]))

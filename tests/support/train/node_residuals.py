"""What train/state/test_node_residuals.py shares with other tests."""

from hpcai.checkpoint import format, naming, storage
from hpcai.run.saving import Saver
from hpcai.train.history import Progress
from hpcai.train.loop import fit
from tests.support.nodes import on_nodes
from tests.support.train import planned
from tests.support.train.planned import load, new_replica


def train(hosts, chosen):
    return on_nodes(hosts, lambda comm: fit(chosen, comm))[0]


def saved_again(hosts, chosen, step, folder):
    """Resume on these nodes, and return the arrays of a checkpoint that is written without a step."""

    def program(comm):
        replica = new_replica(chosen, load(chosen, comm), comm)
        planned.restored(chosen, replica)
        saver = Saver(comm, storage.open_store(folder), 1, replica.votes)
        saver.save(planned.replica_state(chosen, replica, Progress(step)), step)
        saver.close()

    on_nodes(hosts, program)
    return format.read(folder / naming.name_of(step))[1].arrays

"""The parts of the trainer, called with options: exactly these options, without the decisions that a
run makes for its data.
"""

from hpcai.train import replica
from hpcai.train.builders import parts
from hpcai.train.checkpoints import contents, resume
from hpcai.train.options import compatibility, parser
from hpcai.train.planning import files, resolve
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import data
from hpcai.train.state import transfer


def from_values(values):
    return files.complete(parser.from_values(values))


def plan_of(options, dataset, ranks=1):
    plan = TrainingSettings.of(files.complete(options), ranks, dataset.train_samples)
    compatibility.check_mesh(plan, *plan.axes)
    return plan


def load(options, comm):
    options = files.complete(options)
    return data.load(TrainingSettings.of(options), comm)


def load_local(options):
    return resolve.load_local(TrainingSettings.of(files.complete(options)))


def prepare(options, ranks):
    options = files.complete(options)
    return resolve.prepare(TrainingSettings.of(options, ranks))


def build_model(options, dataset):
    return parts.build_model(TrainingSettings.of(files.complete(options)), dataset)


def new_replica(options, dataset, comm, *more, **named):
    return replica.new_replica(plan_of(options, dataset, comm.size), dataset, comm, *more, **named)


def rebuild_replica(options, dataset, comm, *more, **named):
    return transfer.rebuild_replica(
        TrainingSettings.of(files.complete(options), comm.size, dataset.train_samples),
        dataset,
        comm,
        *more,
        **named,
    )


def restored(options, into):
    into.settings = plan_of(options, into.dataset, into.settings.ranks)
    return resume.restored(into)


def replica_state(options, of, progress):
    return contents.ReplicaState(TrainingSettings.of(files.complete(options)), of, progress)

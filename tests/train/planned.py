"""The parts below a plan, called with options: exactly these options, without the decisions that a
run makes for its data.
"""

from hpcai.train import replica
from hpcai.train.builders import parts
from hpcai.train.checkpoints import contents, resume
from hpcai.train.options import compatibility, parser
from hpcai.train.options.record import OptionsRecord
from hpcai.train.planning import files, from_options, resolve
from hpcai.train.setup import data
from hpcai.train.state import transfer


def from_values(values):
    return files.complete(parser.from_values(values))


def plan_of(options, dataset, ranks=1):
    plan = from_options.plan_of(files.complete(options), dataset, ranks)
    compatibility.check_mesh(plan.record.options, *plan.parallelism.axes)
    return plan


def load(options, comm):
    options = files.complete(options)
    return data.load(from_options.data(options), from_options.origins(options), comm)


def load_local(options):
    return resolve.load_local(files.complete(options))


def prepare(options, ranks):
    options = files.complete(options)
    return resolve.prepare(options, from_options.origins(options), ranks)


def build_model(options, dataset):
    return parts.build_model(from_options.model(files.complete(options)), dataset)


def new_replica(options, dataset, comm, *more, **named):
    return replica.new_replica(plan_of(options, dataset, comm.size), dataset, comm, *more, **named)


def rebuild_replica(options, dataset, comm, *more, **named):
    return transfer.rebuild_replica(
        from_options.plan_of(files.complete(options), dataset, comm.size),
        dataset,
        comm,
        *more,
        **named,
    )


def restored(options, into):
    options = files.complete(options)
    return resume.restored(from_options.origins(options), OptionsRecord(options), into)


def replica_state(options, of, progress):
    return contents.ReplicaState(OptionsRecord(files.complete(options)), of, progress)

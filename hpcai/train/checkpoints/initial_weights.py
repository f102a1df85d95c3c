"""The initial parameters of a fresh run: random, or from another run's checkpoint (--weights)."""

from __future__ import annotations

from hpcai.checkpoint import finding, privacy
from hpcai.checkpoint.format import CheckpointReader
from hpcai.comm.communicator import Communicator
from hpcai.train.checkpoints import source_model
from hpcai.train.replica import Replica
from hpcai.train.state import restoring


def initialize(path: str | None, replica: Replica, comm: Communicator) -> list[dict[str, str]]:
    """Fill a fresh replica's parameters from `path`, that of --weights, if any; return the run's
    parent records.

    Collective.

    Raises: CheckpointError, on all ranks alike, if the checkpoint does not exist or its parameters
        do not match this run's model.
    """
    if path is None:
        replica.strategy.restored(replica.state)
        return []
    if replica.base is None:
        checkpoint = comm.on_root(lambda: source_model.open_for(path, replica.whole))
        restoring.restore(
            replica,
            comm.on_all(lambda: restoring.read(replica, checkpoint, only_parameters=True)),
            [],
            {},
        )
    else:  # the replica has these parameters as frozen ones
        checkpoint = comm.on_root(lambda: finding.newest(path))
        replica.strategy.restored(replica.state)
    keep_eos_tokens(replica, checkpoint)
    return [comm.on_root(lambda: privacy.parent("weights", checkpoint))]


def keep_eos_tokens(replica: Replica, checkpoint: CheckpointReader) -> None:
    """Copy the checkpoint's end-of-text tokens and config.json to the replica; a pretrained
    language model has them.
    """
    inputs = checkpoint.described.inputs
    if inputs.eos_token_ids:
        replica.inputs["eos_token_ids"] = list(inputs.eos_token_ids)
    if inputs.config:
        replica.inputs["config"] = inputs.config


def parent(relation: str, checkpoint: CheckpointReader) -> dict[str, str]:
    """Return the record that later checkpoints keep of a checkpoint from which their run resumed."""
    return {"relation": relation, "digest": checkpoint.digest, "path": checkpoint.path}

"""The initial parameters of a fresh run: random, or from another run's checkpoint (--weights)."""

from __future__ import annotations

from hpcai.checkpoint import privacy
from hpcai.checkpoint.format import CheckpointReader
from hpcai.comm import READING, Communicator, WorkGroup
from hpcai.train.checkpoints import changed_inputs
from hpcai.train.replica import Replica
from hpcai.train.state import arrays, random_init


def initialize(path: str | None, replica: Replica, comm: Communicator) -> list[dict[str, str]]:
    """Give a fresh replica the parameters of --weights, if given, or else of the seed. Collective.

    Returns: the records of the run's parents.
    Raises: CheckpointError, on all ranks alike, if the checkpoint does not exist or its parameters
        do not match this run's model.
    """
    if not replica.is_drawn and (path is None or replica.base is not None):
        settings = replica.settings
        params = arrays.destinations(one for one in replica.persistent() if one.name == "params")
        random_init.fill(
            params,
            replica.model,
            replica.full_model,
            replica.mesh,
            settings.seed,
            settings.compute_dtype,
        )
    if path is None:
        replica.strategy.restored(replica.state)
        return []
    if replica.base is None:
        from hpcai.train.checkpoints import source_model
        from hpcai.train.state import restoring

        checkpoint = source_model.open_together(path, comm, replica.full_model)
        loaded = restoring.read(replica, checkpoint, only_parameters=True)
        restoring.restore(replica, loaded, reducer_counters=[], named={})
    else:  # the replica has these parameters as frozen ones
        checkpoint = replica.base.source
        replica.strategy.restored(replica.state)
    keep_eos_tokens(replica, checkpoint)

    def record() -> dict[str, str]:
        return privacy.parent("weights", checkpoint) | changed_inputs.stamp(checkpoint)

    return [WorkGroup(comm).on_root(record, READING)]


def keep_eos_tokens(replica: Replica, checkpoint: CheckpointReader) -> None:
    """Copy a pretrained language model's end-of-text tokens and config.json to the replica."""
    inputs = checkpoint.described.inputs
    if inputs.eos_token_ids:
        replica.inputs["eos_token_ids"] = list(inputs.eos_token_ids)
    if inputs.config:
        replica.inputs["config"] = inputs.config


def parent(relation: str, checkpoint: CheckpointReader) -> dict[str, str]:
    """Return the record that a run keeps of a checkpoint from which it resumed."""
    return {"relation": relation, "digest": checkpoint.digest, "path": checkpoint.path}

"""The parameters with which a fresh run begins: random ones, or those of another run's checkpoint (--weights)."""

from __future__ import annotations

from hpcai.checkpoint import finding, format, weights
from hpcai.checkpoint.format import CheckpointReader
from hpcai.comm.communicator import Communicator
from hpcai.errors import CheckpointError
from hpcai.train.options.options import Options
from hpcai.train.replica import Replica
from hpcai.train.state import arrays


def begin(options: Options, replica: Replica, comm: Communicator) -> list[dict[str, str]]:
    """Fill the parameters of a fresh replica from the checkpoint that --weights names, if any; return that parent. Collective.

    Raises: CheckpointError, on all ranks alike, if there is none, or its parameters are not those of this run's model.
    """
    if options.weights is None:
        replica.strategy.restored(replica.state)
        return []
    path = options.weights

    def find() -> CheckpointReader:
        found = finding.newest(path)
        weights.require_unquantised(found.path, found.meta, "trained further")
        theirs = {name: tuple(shape) for name, shape in found.meta["identity"]["parameters"]}
        ours = {slot.name: slot.shape for slot in arrays.whole_layout(replica.whole).slots}
        if other := next((name for name in ours | theirs if ours.get(name) != theirs.get(name)), None):
            raise CheckpointError(
                f"--weights {path} has {_shape(theirs, other)}, but the model of this run {_shape(ours, other)}; give the "
                "options that made the checkpoint's model"
            )
        return found

    found = comm.on_root(find)
    keep_ends(replica, found)
    arrays.restore(replica, comm.on_all(lambda: arrays.read(replica, found, only_parameters=True)), [], {})
    return [comm.on_root(lambda: parent("weights", found))]


def keep_ends(replica: Replica, found: CheckpointReader) -> None:
    """Keep the tokens that end a text, which a language model from another library may have."""
    if ends := found.meta.get("inputs", {}).get("eos_token_ids"):
        replica.inputs["eos_token_ids"] = ends


def parent(relation: str, found: CheckpointReader) -> dict[str, str]:
    """Return what a checkpoint says of one that it came from."""
    return {"relation": relation, "digest": format.digest(found.path), "path": found.path}


def _shape(shapes: dict[str, tuple[int, ...]], name: str) -> str:
    return f"{name} of shape {shapes[name]}" if name in shapes else f"no {name}"

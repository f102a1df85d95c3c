"""The memory that a node needs in a forecast job, and whether one of its ranks fits here."""

from __future__ import annotations

from hpcai.comm.algorithms.table import WorldShape
from hpcai.comm.communicator import Communicator
from hpcai.common.integers import ceil_div
from hpcai.common.text import counted, format_bytes
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.train.builders.device import ARRAYS
from hpcai.train.replica import Replica
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import activations, memory_account, memory_check
from hpcai.train.setup.data import SHARED_BYTES

PROCESS_BYTES = 90 << 20
"""The private memory of a rank that trains a tiny model: Python, numpy and MPI."""


class JobMemory:
    """Predicts the memory of a node, by the trainer's own estimates."""

    def __init__(self, settings: TrainingSettings, dataset: Dataset, shape: WorldShape):
        self._settings = settings
        self._dataset = dataset
        self._shape = shape
        self._sizes = memory_account.model_sizes(settings, dataset)

    def activation_bytes(self) -> int:
        """Return an estimate of a rank's activations."""
        rank_batch = ceil_div(self._settings.batch, self._shape.ranks)
        of_rank = self._settings.for_ranks(1).replace(batch=rank_batch, dry_run=True)
        sample = memory_account.sample_activations(of_rank, self._dataset)
        return activations.rank_bytes(of_rank, self._dataset, sample)

    def require_room(self, comm: Communicator, activation_bytes: int = 0) -> None:
        """Raise UsageError unless each rank of `comm` can hold a rank of the job. Collective."""
        node = range(self._shape.per_node)
        account = memory_account.predicted(self._settings, self._dataset, self._sizes, node=node)
        rank_bytes = memory_account.minimum(account) + activation_bytes
        if memory_check.shortage(self._settings, rank_bytes, comm):
            raise UsageError(
                "expected free memory to rehearse a rank, got less than its "
                f"{format_bytes(rank_bytes)}; a node of {counted(self._shape.per_node, 'rank')} "
                f"would need at least {format_bytes(self._shape.per_node * rank_bytes)}. Run the "
                "forecast on a larger node, or take a smaller model or batch"
            )

    def by_use(self, replica: Replica, activation_bytes: int, scratch_bytes: int) -> dict[str, int]:
        """Return the bytes of a node by their use, while it trains."""
        rank_bytes = memory_account.counted(replica) | {
            "activations": activation_bytes,
            "collectives": scratch_bytes,
            "Python and MPI": PROCESS_BYTES,
        }
        ranks = self._shape.per_node
        node_bytes = {use: ranks * nbytes for use, nbytes in rank_bytes.items()}
        node_bytes["data"] = 0
        for name in ARRAYS:
            array = getattr(self._dataset, name)
            if array is not None:
                copies = 1 if array.nbytes >= SHARED_BYTES else ranks
                node_bytes["data"] += copies * array.nbytes
        return {use: nbytes for use, nbytes in node_bytes.items() if nbytes}

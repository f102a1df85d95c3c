"""The global random generators from which a user's model draws, as PyTorch's dropout does.

A checkpoint has those that a rank has used. hpcai's own layers and loaders need none: their random
numbers follow from the seed and the step.
"""

from __future__ import annotations

import math
import random
import sys
from collections.abc import Mapping
from typing import Any

import numpy as np

from hpcai.checkpoint import bundle
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.shards import ArrayRun
from hpcai.core import log
from hpcai.core.xp import Array
from hpcai.parallel.mesh import Mesh
from hpcai.run.tracked import generators

ARRAY = "state.parts"
"""The checkpoint's array: an equally long bundle for each data-parallel rank."""


class GlobalGenerators:
    """One rank's generators of Python, numpy and PyTorch. are_saved: False ignores them."""

    def __init__(self, are_saved: bool = False):
        self._at_start = states() if are_saved else {}

    def runs(self, mesh: Mesh) -> list[ArrayRun]:
        """Return the states that have changed since the start, for a checkpoint. Collective."""
        if not self._at_start:
            return []
        used = {
            name: state
            for name, state in states().items()
            if state.tobytes() != self._at_start.get(name, state).tobytes()
        }
        row = bundle.pack(used)
        (size,) = mesh.world.allreduce(np.array([row.size if used else 0]), "max").tolist()
        if not size:
            return []
        return [ArrayRun(ARRAY, mesh.dp.rank * size, np.pad(row, (0, size - row.size)))]

    def restore(self, source: CheckpointReader, mesh: Mesh, layout: int) -> None:
        """Continue the streams of a checkpoint that has the same mesh. Collective."""
        if not self._at_start or ARRAY not in source.dtypes:
            return

        def read() -> dict[str, Array]:
            size = max(span.stop for _, span in source.spans(ARRAY, layout)) // mesh.dp.size
            row = np.empty(size, np.int8)
            start = mesh.dp.rank * size
            source.read_into(row, ARRAY, layout, [slice(start, start + size)], offset=start)
            return bundle.unpack(row)

        if source.meta["mesh"] == mesh.sizes._asdict():
            put_back(mesh.world.on_all(read))
        elif mesh.world.rank == 0:
            log.notice(
                "the checkpoint has the random generators of another mesh, so each rank keeps its "
                "own streams. No action is needed."
            )


def states() -> dict[str, Array]:
    """Return the present state of each generator as one array."""
    present = generators.global_states()
    _, words, gauss = present["random"]
    found = {"random": np.array([*words, math.nan if gauss is None else gauss], np.float64)}
    of_numpy = present["numpy"]
    if of_numpy["bit_generator"] == "MT19937":
        rest = of_numpy["state"]["pos"], of_numpy["has_gauss"], of_numpy["gauss"]
        found["numpy"] = np.append(of_numpy["state"]["key"].astype(np.float64), rest)
    if "torch" in present:
        found["torch"] = present["torch"].numpy()
    return found


def put_back(saved: Mapping[str, Array]) -> None:
    """Continue from some of the `states`."""
    unpacked: dict[str, Any] = {}
    if "random" in saved:
        *words, gauss = saved["random"].tolist()
        next_gauss = None if math.isnan(gauss) else gauss
        unpacked["random"] = random.Random.VERSION, tuple(map(int, words)), next_gauss
    if "numpy" in saved:
        *key, position, has_gauss, gauss = saved["numpy"].tolist()
        words = np.array(key, np.uint32)
        unpacked["numpy"] = "MT19937", words, int(position), int(has_gauss), gauss
    if "torch" in saved and (torch := sys.modules.get("torch")):
        unpacked["torch"] = torch.from_numpy(saved["torch"].copy())
    generators.set_global_states(unpacked)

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
from hpcai.checkpoint.shards import ArrayRun, checksum
from hpcai.comm import any_true
from hpcai.common import log
from hpcai.common.xp import Array
from hpcai.parallel.mesh import Mesh
from hpcai.run.tracked import generators

ARRAY = "state.parts"
"""The checkpoint's array: an equally long bundle for each data-parallel rank."""

SEED_PREFIX = "seed of "
"""With a generator's name, the bundle's digest of its state before the first step of that start."""

_UNKNOWN_SEEDS_WARNING = (
    "The checkpoint has recorded no seeds. So its random generators replace those that your "
    "program has seeded, and all branches of it draw the same numbers. For branches with seeds of "
    "their own, resume its run for one more step, and branch from there."
)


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
        seeds = {SEED_PREFIX + name: self._seed(name) for name in used}
        row = bundle.pack(used | seeds)
        (size,) = mesh.world.allreduce(
            np.array([row.size if used else 0]), "max", out="new"
        ).tolist()
        if not size:
            return []
        return [ArrayRun(ARRAY, mesh.dp.rank * size, np.pad(row, (0, size - row.size)))]

    def restore(self, source: CheckpointReader, mesh: Mesh, layout: int, is_branch: bool) -> None:
        """Continue the streams of a checkpoint that has the same mesh. Collective.

        A branch keeps the generators that it has seeded anew, as the members of an ensemble do.
        """
        if not self._at_start or ARRAY not in source.dtypes:
            return

        def read() -> dict[str, Array]:
            size = max(span.stop for _, span in source.spans(ARRAY, layout)) // mesh.dp.size
            row = np.empty(size, np.int8)
            start = mesh.dp.rank * size
            source.read_into(row, ARRAY, layout, [slice(start, start + size)], offset=start)
            return bundle.unpack(row)

        if source.meta["mesh"] == mesh.sizes._asdict():
            saved = mesh.world.on_all(read)
            put_back(self._without_reseeded(saved, mesh) if is_branch else saved)
        elif mesh.world.rank == 0:
            log.notice(
                "the checkpoint has the random generators of another mesh, so each rank keeps its "
                "own streams. No action is needed."
            )

    def _without_reseeded(self, saved: dict[str, Array], mesh: Mesh) -> dict[str, Array]:
        """Return the saved states of the generators that were seeded as in this start."""
        names = saved.keys() & self._at_start.keys()
        unknown = {name for name in names if SEED_PREFIX + name not in saved}
        reseeded = {
            name
            for name in names - unknown
            if not np.array_equal(saved[SEED_PREFIX + name], self._seed(name))
        }
        if any_true(mesh.world, unknown) and mesh.world.rank == 0:
            log.warn(_UNKNOWN_SEEDS_WARNING)
        if any_true(mesh.world, reseeded) and mesh.world.rank == 0:
            log.notice(
                "a global random generator is not seeded as in the checkpoint's run, so it keeps "
                "its new stream. To continue the checkpoint's stream, seed it as that run did."
            )
        return {name: saved[name] for name in names - reseeded}

    def _seed(self, name: str) -> Array:
        return np.frombuffer(checksum(self._at_start[name].tobytes()).encode(), np.uint8)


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

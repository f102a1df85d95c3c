"""Weights of a trained model become 0: the smallest, by their magnitude."""

from __future__ import annotations

import numpy as np

from hpcai.core.xp import Array
from hpcai.errors import counted
from hpcai.nn import pruning
from hpcai.shrink import speed
from hpcai.shrink.shrunken import Setting, Shrunken, restored


def pruned(model: Shrunken, wanted: float | str, setting: Setting) -> Shrunken:
    """Return the model with a fraction of its weights set to 0, or with a pattern such as 2:4. Collective.

    Source: Han et al., arXiv:1506.02626; Mishra et al., arXiv:2104.08378.
    """
    names = pruning.prunable({name: array.shape for name, array in model.arrays.items()}, setting.options["prune_arrays"])
    arrays = model.arrays | {name: model.arrays[name].copy() for name in names}
    fraction, among = pruning.fraction_and_group(wanted)
    if among:
        left = round((1 - fraction) * among)
        for name, inputs_last in pruning.with_inputs(restored(model, setting).model, names).items():
            arrays[name][pruning.beyond(np.abs(arrays[name]), left, among, inputs_last)] = 0
    else:
        _prune_smallest([arrays[name] for name in names], fraction, setting.options["prune_ranking"] == "global")
    zeros, weights = (sum(of(arrays[name]) for name in names) for of in (lambda x: int((x == 0).sum()), np.size))
    gained = setting.comm.on_root(lambda: speed.of_zeros([arrays[name] for name in names]))
    return model._replace(arrays=arrays, said=(f"{zeros:,} of {counted(weights, 'weight')} are 0", gained))


def _prune_smallest(arrays: list[Array], fraction: float, together: bool) -> None:
    """Set that fraction of the weights to 0. together: whether all are ranked together, or those of each array."""
    groups = [arrays] if together else [[one] for one in arrays]
    bounds = pruning.bounds([[one.reshape(-1) for one in group] for group in groups], fraction, arrays[0].dtype, np.abs)
    for group, bound in zip(groups, bounds, strict=True):
        for one in group:
            one[np.abs(one) <= bound] = 0

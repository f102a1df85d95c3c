"""The times of the samples of named arrays, and whether two splits share some."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.common.log import advisory
from hpcai.common.text import counted
from hpcai.data.encoding.channels import kind_of
from hpcai.data.loading.formats.named_arrays import JoinedBlock
from hpcai.data.loading.formats.times import EPOCH, calendar_of
from hpcai.data.loading.index import SourceIndex


def sample_coordinates(index: SourceIndex, auxiliary: bool = False) -> dict[str, dict[str, Any]]:
    """Return by dim the "values" of all samples, and "attributes" if the files state the values.

    auxiliary: return their other coordinates instead, by name. Each varies along its "dims".
    """
    if not isinstance(index.shards[0].layout, JoinedBlock):
        return {}
    blocks = [
        shard.layout.auxiliary if auxiliary else shard.layout.samples for shard in index.shards
    ]
    rows = index.original_numbers(np.arange(index.samples))
    coordinates = {}
    for name, first in blocks[0].items():
        whole = first._replace(
            values=np.concatenate([block[name].values for block in blocks]),
            sources=np.concatenate([block[name].sources for block in blocks]),
        )
        values, attributes = whole.take(rows).on_one_clock()
        coordinates[name] = {"dims": first.dims, "values": values, "attributes": attributes}
    return coordinates


@advisory(list)
def shared(train: SourceIndex, test: SourceIndex) -> list[str]:
    """Return a warning if both splits have samples of one time.

    Trajectories that all count their own time from the start get none.
    """
    along = sample_coordinates(train)
    if not along:
        return []
    dim, trained = along.popitem()
    _, tested = sample_coordinates(test).popitem()
    attributes = trained["attributes"]
    if attributes is None or kind_of(dim, {dim: trained}) != "time":
        return []
    if _clock(trained) != _clock(tested):
        return []
    times = trained["values"]
    is_absolute = attributes.get("units") == EPOCH or len(np.unique(times)) == len(times)
    count = int(np.isin(tested["values"], times).sum())
    if not (count and is_absolute):
        return []
    return [
        f"{counted(count, 'test sample')} of {test.samples:,} have the same {dim} as a training "
        "sample, so the test score may be too good (data leakage). To test on other times, give "
        "--data a directory with train/ and test/"
    ]


def _clock(coordinate: dict[str, Any]) -> tuple[str, str]:
    attributes = coordinate["attributes"] or {}
    return attributes.get("units", ""), calendar_of(attributes)

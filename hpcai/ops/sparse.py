"""Hogwild! in C++: SGD on sparse samples, with parameters that ranks update without locks.

A step reads and writes only the parameters of its own features, so two ranks seldom collide. If
they do, one update may be lost. A cache line that two cores write in turn costs more time than a
sample. So the parameters of frequent features are in a table of which each rank has a copy; see
reference/sparse.py. Without the kernels numpy makes the steps.
Source: Recht et al., arXiv:1106.5730; factorization machines: Rendle, ICDM 2010.
"""

from __future__ import annotations

import numpy as np

from hpcai.common.xp import Array
from hpcai.ops import native
from hpcai.ops.reference import sparse
from hpcai.ops.signature import takes

POWER_OF_TWO = {"places > 0 and places & (places - 1) == 0": "a power of two of places"}


def _require_inside(name: str, last: int, meaning: str, size: int) -> None:
    if last > size:
        raise ValueError(f"{name}: expected at most {size}, {meaning}, got {last}")


def read_samples(text: bytes) -> tuple[Array, Array, Array] | None:
    """Parse svmlight lines as data/in_memory/svmlight.py does.

    Return the labels (f64), each sample's number of cells, and all cells.

    Return None without the kernels, for a line that is not a sample, and for numbers that need a
    more careful parser, such as 1e-400.
    """
    if not native.is_native():
        return None
    raw = np.frombuffer(text, np.uint8)
    labels = np.empty(text.count(b"\n") + 1)
    cells = np.empty(text.count(b":"), np.int64)
    lengths = np.empty(len(labels), np.int64)
    count = native.kernels().read_samples(
        native.address(raw), raw.size, *map(native.address, (labels, lengths, cells))
    )
    if count < 0:
        return None
    lengths = lengths[:count]
    return labels[:count], lengths, cells[: lengths.sum()]


@takes(
    cells="i64 c",
    heads="i64 n",
    starts="i64 n+1",
    kept="i64 places",
    writes="cells heads",
    where=POWER_OF_TWO,
)
def put_first_into(cells: Array, heads: Array, starts: Array, kept: Array) -> None:
    """Move frequent features to the front of each row; see reference/sparse.py.

    Not checked: `starts` ascends.
    """
    _require_inside("starts", starts[-1], "the number of cells", cells.size)
    if not native.is_native():
        sparse.put_first_into(cells, heads, starts, kept)
    else:
        native.kernels().put_first(
            *map(native.address, (cells, heads, starts, kept)), heads.size, kept.size
        )


@takes(
    weight="T f",
    shared="T places columns",
    curvature="T places",
    cells="i64 c",
    starts="i64 n+1",
    heads="i64 n",
    labels="i64 n",
    rows="i64 m <n",
    ends="i64 steps",
    rates="f64 steps",
    losses="f64 steps",
    taken="i64 1",
    factors="T f columns-1",
    writes="weight shared losses taken factors",
    where={
        "f": "at least one feature",
        **POWER_OF_TWO,
        "ranks > 0 and share > 0": "ranks and a share of at least 1",
    },
)
def sparse_steps_into(
    weight: Array,
    shared: Array,
    curvature: Array,
    cells: Array,
    starts: Array,
    heads: Array,
    labels: Array,
    rows: Array,
    ends: Array,
    rates: Array,
    losses: Array,
    taken: Array,
    ranks: int,
    share: int,
    factors: Array | None = None,
) -> None:
    """Make an SGD step for each row in `rows`; reference/sparse.py explains the arguments.

    Not checked: features are below f; starts and ends ascend; heads fit into their rows.

    Raises: TypeError for arrays on a device; ValueError if the last sample or step would read past
        the cells or rows.
    """
    _require_inside("starts", starts[-1], "the number of cells", cells.size)
    row_count = int(ends[-1]) if ends.size else 0
    _require_inside("ends", row_count, "the number of rows", rows.size)
    if factors is None and shared.shape[1] > 1:
        raise ValueError(
            f"shared: expected 1 column if there are no factors, got {shared.shape[1]}"
        )
    if not native.is_native():
        sparse.sparse_steps_into(
            weight,
            shared,
            curvature,
            cells,
            starts,
            heads,
            labels,
            rows,
            ends,
            rates,
            losses,
            taken,
            ranks,
            share,
            factors,
        )
        return
    tables = [native.address_or_null(array) for array in (weight, factors, shared, curvature)]
    samples = [native.address(array) for array in (cells, starts, heads, labels)]
    work = [native.address(array) for array in (rows, ends, rates, losses, taken)]
    native.kernels().sparse_steps(
        weight.itemsize, tables, shared.shape, samples, work, (row_count, share, ranks)
    )

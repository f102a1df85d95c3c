"""A codec's kernels for whole collectives on a GPU: they write and read the rows of all ranks at
once, however many there are.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np

from hpcai.compress.codec import Codec
from hpcai.core.xp import Array, namespace
from hpcai.ops.gpu import payload_launches


class RowCoder(NamedTuple):
    """Functions that give the codec's bits.

    `rows` is a matrix on the GPU, whose rows begin at multiples of 8 bytes.

    payload_bytes(n): the bytes that n elements take in a row.
    encode(rows, x, residual, feedback, scale): cut x into one chunk for each row, at blocks of 256
        elements, and encode each into its row. What is encoded is scale * x, plus scale * residual
        with `feedback`. The residual becomes the error / scale. average(out, rows): write the mean
        of the decoded rows to `out`; they are added in their order.
    decode(out, rows): decode each row into its chunk of `out`. None if `encode` takes only one row.
    """

    payload_bytes: Callable[[int], int]
    encode: Callable[[Array, Array, Array, bool, float], None]
    average: Callable[[Array, Array], None]
    decode: Callable[[Array, Array], None] | None = None


def of_format(form: str, payload_bytes: Callable[[int], int]) -> RowCoder:
    """Return the row coder of a format of blocks, of "bf16" or of "f16"."""
    return RowCoder(
        payload_bytes,
        encode=partial(payload_launches.encode_rows, form),
        average=partial(payload_launches.average_rows, form),
        decode=partial(payload_launches.decode_rows, form),
    )


def mark_row_coder(codec: Codec, coder: RowCoder) -> None:
    """Mark a codec whose state never changes as having this coder.

    The mark is no field, since programs unpack codecs.
    """
    vars(codec.encode)["row_coder"] = codec, coder


def row_coder_for(codec: Codec, x: Array) -> RowCoder | None:
    """Return the codec's row coder if x is on a GPU; None also if a program has replaced some of
    the codec's fields.
    """
    if namespace(x) is np:
        return None
    marked, coder = getattr(codec.encode, "row_coder", (None, None))
    return coder if marked is not None and marked._replace(name=codec.name) == codec else None

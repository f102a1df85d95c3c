"""A codec's GPU kernels for collectives, which encode or decode the rows of all ranks at once."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np

from hpcai.compress.codec import Codec
from hpcai.core.xp import Array, namespace
from hpcai.ops.gpu import payload_launches


class RowCoder(NamedTuple):
    """GPU functions whose results equal the codec's, bit for bit.

    `rows` is a matrix on the GPU, whose rows begin at multiples of 8 bytes.

    Attributes:
        payload_bytes: `payload_bytes(n)` returns the bytes that n elements take in a row.
        encode: `encode(rows, x, residual, feedback, scale)` splits x into one chunk per row, at
            blocks of 256 elements, and encodes each into its row. It encodes scale * x, plus
            scale * residual with `feedback`. The residual becomes the error / scale.
        average: `average(out, rows)` writes the mean of the decoded rows to `out`. The rows are
            added in order.
        decode: `decode(out, rows)` decodes each row into its chunk of `out`. None if `encode`
            takes only one row.
    """

    payload_bytes: Callable[[int], int]
    encode: Callable[[Array, Array, Array, bool, float], None]
    average: Callable[[Array, Array], None]
    decode: Callable[[Array, Array], None] | None = None


def for_format(form: str, payload_bytes: Callable[[int], int]) -> RowCoder:
    """Return the row coder of a block format, of "bf16" or of "f16"."""
    return RowCoder(
        payload_bytes,
        encode=partial(payload_launches.encode_rows, form),
        average=partial(payload_launches.average_rows, form),
        decode=partial(payload_launches.decode_rows, form),
    )


def mark_row_coder(codec: Codec, coder: RowCoder) -> None:
    """Attach a row coder to a codec whose state never changes.

    It is not a field of `Codec`, because programs unpack that tuple.
    """
    vars(codec.encode)["row_coder"] = codec, coder


def row_coder_for(codec: Codec, x: Array) -> RowCoder | None:
    """Return the codec's row coder, or None if it has none or x is not on a GPU.

    A codec in which a program has replaced any field but the name has none.
    """
    if namespace(x) is np:
        return None
    original, coder = getattr(codec.encode, "row_coder", (None, None))
    if original is None or original._replace(name=codec.name) != codec:
        return None
    return coder

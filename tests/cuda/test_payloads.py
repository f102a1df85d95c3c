"""The kernels that write and read the rows of collectives give the bits of the CPU's codecs, and
touch nothing beside their arrays.
"""

from __future__ import annotations

import numpy as np
import pytest

from hpcai.compress import dynamiq, top_k
from hpcai.compress.codec import add_decoded, encode_with_feedback
from hpcai.compress.row_coder import row_coder_for
from hpcai.ops.gpu import payload_launches
from hpcai.reduce import by_node
from hpcai.reduce.codec_table import PLAIN
from hpcai.reduce.combine import owned_chunk
from tests import device
from tests.ops.test_blocks import values

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::RuntimeWarning")]

CODECS = {name: make() for name, make in PLAIN.items()} | {
    f"groups of {bits}": dynamiq.dynamiq(bits) for bits in (3, 8)
}


@pytest.fixture(autouse=True)
def arrays_end_at_guard_pages():
    """So an array of f32 begins at a multiple of 16 bytes only if its length is a multiple of 4."""
    with device.guarded(alignment=4):
        yield


def empty_rows(xp, count, nbytes):
    return xp.empty((count, -(-nbytes // 8)), np.uint64)


def assert_coded_as_on_the_cpu(xp, codec, x, count):
    # constant blocks stay equal, and so tie
    scale, residual = np.float32(1 / 3), x[::-1] * np.float32(0.01)
    residual[x == 0] = 0
    chunks = [owned_chunk(x.size, count, row) for row in range(count)]
    own = xp.asarray(x)
    kept = xp.asarray(residual)
    out = xp.empty(x.size, np.float32)
    coder = row_coder_for(codec, own)
    rows = empty_rows(
        xp, count, max(coder.payload_bytes(chunk.stop - chunk.start) for chunk in chunks)
    )
    coder.encode(rows, own, kept, True, 1 / 3)
    coder.decode(out, rows)

    decoded = np.empty_like(x)
    with by_node.scaled(x, residual, scale):
        for chunk in chunks:
            payload, _ = encode_with_feedback(codec, x[chunk], residual[chunk], codec.init(x))
            decoded[chunk] = codec.decode(payload, x[chunk].size)
    np.testing.assert_array_equal(out.get(), decoded)
    np.testing.assert_array_equal(kept.get(), residual)


@pytest.mark.parametrize("name", CODECS)
def test_each_chunk_is_coded_in_its_row(xp, name):
    for kind, n, count in (
        ("normal", 4_608, 3),
        ("magnitudes", 1_301, 2),
        ("constant", 2_048, 1),
        ("not finite", 513, 5),
    ):
        assert_coded_as_on_the_cpu(xp, CODECS[name], values(kind, n), count)


@pytest.mark.parametrize("kind", ["normal", "constant"])
def test_groups_share_their_bits_within_a_span(kind):
    n = dynamiq.SPAN + 700
    x = values(kind, n) * np.repeat(np.exp2(np.arange(n // 256 + 1) % 7), 256)[:n].astype(
        np.float32
    )
    x[512:1024] = 0
    assert_coded_as_on_the_cpu(device.library("cupy"), dynamiq.dynamiq(5), x, 1)


def assert_averaged_as_on_the_cpu(xp, codec, n, count):
    payloads = [codec.encode(values("normal", n, row), codec.init(None))[0] for row in range(count)]
    expected = np.zeros(n, np.float32)
    mean = xp.empty(n, np.float32)
    coder = row_coder_for(codec, mean)
    rows = empty_rows(np, count, coder.payload_bytes(n))
    for row, payload in zip(rows, payloads, strict=True):
        add_decoded(codec, expected, payload, 1 / count)
        raw = np.concatenate([part.view(np.uint8) for part in payload])
        row.view(np.uint8)[: raw.size] = raw
    coder.average(mean, xp.asarray(rows))
    np.testing.assert_array_equal(mean.get(), expected)


@pytest.mark.parametrize("name", CODECS)
def test_rows_are_added_in_their_order(xp, name):
    assert_averaged_as_on_the_cpu(xp, CODECS[name], 777, 9)


@pytest.mark.parametrize(("n", "count"), [(8, 259), (13_001, 3)])
def test_sparse_rows_are_added_in_their_order(xp, n, count):
    assert_averaged_as_on_the_cpu(xp, top_k.top_k(0.5), n, count)


@pytest.mark.parametrize("n", [1_540, 1_543])
def test_chunks_are_padded_with_zeros_and_come_back(xp, n):
    x = values("normal", n)
    chunks = [slice(0, 512), slice(512, 1024), slice(1024, n)]
    rows = xp.empty((4, 768), np.float32)
    back = xp.empty(n, np.float32)
    expected = np.zeros((4, 768), np.float32)
    for row, chunk in zip(expected, chunks, strict=False):
        row[: x[chunk].size] = x[chunk]
    payload_launches.pad_chunks(rows, xp.asarray(x), chunks)
    payload_launches.unpad_chunks(back, rows, chunks)
    np.testing.assert_array_equal(rows.get(), expected)
    np.testing.assert_array_equal(back.get(), x)


@pytest.mark.parametrize("kept", [slice(0, 0), slice(3, 18), slice(8, 31)])
def test_a_residual_moves_only_from_outside_of_its_chunk(xp, kept):
    on_host = [values("normal", 31, seed) for seed in range(2)]
    on_gpu = device.on(xp, on_host)
    for source, target in (on_gpu, on_host):
        by_node.move_outside(source, kept, target, 3)
    np.testing.assert_array_equal(device.off(on_gpu), on_host)

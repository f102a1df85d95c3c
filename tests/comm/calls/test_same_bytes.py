"""All ranks get the same bytes, whatever their floating-point modes, processors and compilers."""

import hashlib
import itertools
import platform

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.common.xp import DTYPES
from hpcai.ops import native
from hpcai.reduce import GradientReducer
from hpcai.reduce.reducers.codec_table import by_name
from tests.support.comm.same_bytes import MODES, other_mode

FLOATS = ("f16", "bf16", "f32", "f64")

pytestmark = pytest.mark.skipif(
    not native.is_native() or platform.machine() not in MODES,
    reason="needs the kernels on x86 or ARM",
)


def odd_values(rank, n, name):
    """Random bits, of which a third are subnormal numbers and a third are NaNs or infinite."""
    dtype = np.dtype(DTYPES[name])
    bits = np.frombuffer(
        hashlib.shake_128(bytes([rank])).digest(n * dtype.itemsize), f"u{dtype.itemsize}"
    ).copy()
    exponent, sign = np.array([np.inf, -0.0], dtype).view(bits.dtype)
    bits[::3] &= ~exponent
    bits[1::3] |= exponent
    bits[4::6] &= exponent | sign
    return bits.view(dtype)


def digest_of_sums(comm, algorithm, changes_mode):
    digest = hashlib.sha256()
    for name, n, op in itertools.product(FLOATS, (4, 1003, 70_001), ("sum", "mean", "max", "min")):
        x = odd_values(comm.rank, n, name)
        with other_mode(changes_mode), np.errstate(all="ignore"):
            comm.allreduce(x, op, algorithm=algorithm)
        digest.update(x.tobytes())
    return digest.hexdigest()[:16]


@pytest.mark.parametrize(
    "size, algorithm, digest",
    [
        (2, "node", "3f4f34ec4e7dc4c2"),
        (2, "ring", "3f4f34ec4e7dc4c2"),
        (3, "node", "c9bef275ac30adbf"),
        (5, "node", "cd49a2563da4d43b"),
    ],
)
def test_sums_have_the_bits_that_every_compiler_and_processor_gives(size, algorithm, digest):
    assert (
        threads.run(size, lambda comm: digest_of_sums(comm, algorithm, comm.rank == 1))
        == [digest] * size
    )


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("algorithm", ["auto", "ring", "halving_doubling", "mpi"])
def test_the_mode_of_one_rank_changes_no_sum(comm, algorithm):
    digests = [
        digest_of_sums(comm, algorithm, changes_mode) for changes_mode in (False, comm.rank == 0)
    ]
    assert comm.allgather_object(digests) == [[digests[0]] * 2] * comm.size


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize(
    "codec",
    [
        "none",
        "bf16",
        "fp16",
        "fp8",
        "int8",
        "int4",
        "sign",
        "int8sum",
        "dynamiq",
        "topk:0.3",
        "randomk:0.3",
        "powersgd:2",
        "reproducible",
    ],
)
def test_compressed_means_are_the_same_on_ranks_with_different_modes(codec, size):
    def program(comm):
        reducer = by_name(codec, size, [(0, (64, 64))])
        means = []
        for scale in (1, 1e-38):
            x = (np.random.default_rng(comm.rank).normal(size=4096) * scale).astype(np.float32)
            state = reducer.init(x)
            with other_mode(comm.rank == 0):
                means.append(reducer.reduce(x, comm, state).mean.tobytes())
        return hash(tuple(means))

    assert len(set(threads.run(size, program))) == 1


CODECS = "none bf16 fp16 fp8 int8 int8sr int4 int4sr sign int8sum dynamiq:5 topk:0.01"


def digest_of_means(comm):
    digest = hashlib.sha256()
    words = np.frombuffer(hashlib.shake_128(bytes([comm.rank])).digest(4 * 40_001), np.int32)
    x = np.ldexp((words >> 8).astype(np.float32), -23 - (words & 15))  # exact
    for codec in CODECS.split():
        reducer = GradientReducer(comm, compress=codec)
        for _ in range(2):
            digest.update(reducer.mean(x.copy()).tobytes())
    return digest.hexdigest()[:16]


@pytest.mark.mpi(min_size=4)
def test_codecs_have_the_bits_that_every_compiler_and_processor_gives(comm, monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    group = comm.split(comm.rank // 4)
    if group.size == 4:
        assert len(group.layout.nodes) == 2
        assert digest_of_means(group) == "6b7014d17caa7de2"

"""The tuner on a node: it times the ways that exist, and "auto" takes the winner."""

from unittest import mock

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.base import domains, tuning_cache
from hpcai.comm.transport.mpi.transport import MpiTransport
from hpcai.comm.transport.shared_memory import ways
from hpcai.comm.transport.shared_memory.ways import Ways
from hpcai.common.xp import DTYPES
from hpcai.doctor import node_tuning
from hpcai.errors import RankMismatch
from hpcai.ops import native
from tests.support.collectives import in_place

pytestmark = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")

KIB = 1024


@pytest.fixture(autouse=True)
def cache(monkeypatch, tmp_path):
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))


def made_up_times(comm, kind, nbytes, settings):
    """MPI wins from 4 to 8 KiB and nearly at 16; of the segments those of 16 KiB."""
    mpi_s = {4 * KIB: 0.5, 8 * KIB: 0.5, 16 * KIB: 0.97}.get(nbytes, 2.0)
    return {
        name: {"MPI": mpi_s, "16 KiB": 0.5, "segments": 1.0}.get(name, 1.5) for name in settings
    }


@pytest.mark.parametrize("per_domain, attached", [(4, 5), (2, 1)])
def test_only_ways_that_exist_are_timed(monkeypatch, capsys, per_domain, attached):
    monkeypatch.setenv("HPCAI_RANKS_PER_NUMA", str(per_domain))
    monkeypatch.setattr(node_tuning, "way_times", made_up_times)

    def program(comm):
        comm.dispatch.memory.has_cross_memory_attach = True
        assert node_tuning.tune(comm, 1 << 20) == 0
        return comm.split(0).dispatch.memory.native.longest_segment

    assert threads.run(4, program) == [16 * KIB] * 4
    out = capsys.readouterr().out
    assert out.count("| segments | cross-memory attach |") == attached
    assert "microseconds of alltoall" in out
    assert "| bytes | 64 KiB | 32 KiB | 16 KiB | 8 KiB | choice |" in out


def test_short_arrays_do_not_lower_the_limit_of_longer_ones(monkeypatch):
    monkeypatch.setattr(node_tuning, "way_times", made_up_times)

    def program(comm):
        comm.dispatch.memory.has_cross_memory_attach = True
        node_tuning.tune(comm, 16 * KIB)
        return comm.split(0).dispatch.memory.staged == comm.dispatch.memory.staged

    assert threads.run(2, program) == [True] * 2


@pytest.mark.parametrize("ranks, per_domain", [(2, 2), (3, 3), (5, 5), (6, 2)])
def test_shorter_segments_give_the_same_bytes(monkeypatch, ranks, per_domain):
    monkeypatch.setenv("HPCAI_RANKS_PER_NUMA", str(per_domain))
    monkeypatch.setenv("HPCAI_REACH", "0")

    def program(comm):
        x = np.random.default_rng(comm.rank).standard_normal(200_003, np.float32)
        sums = set()
        for length in (128 * KIB, 8 * KIB, 32 * KIB):
            comm.dispatch.memory.take(Ways(length))
            sums.add(in_place(comm.allreduce, x.copy()).tobytes())
        return len(sums)

    assert threads.run(ranks, program) == [1] * ranks


@pytest.mark.parametrize("entry", [(0, []), (3000, []), (8192, [3]), (8192, ["4"]), (8192, None)])
def test_damaged_ways_are_ignored(entry):
    key = ways.key(domains.in_blocks(2), 1, "an MPI")
    tuning_cache.write(ways.FILE, {key: dict(zip(Ways._fields, entry, strict=True))})
    assert ways.read(key) == Ways()


@pytest.fixture
def tuned(comm, monkeypatch):
    """Yield a communicator for whose arrays of 2 to 8 KiB MPI has won, and MPI's calls."""
    if not comm.shares_memory:
        pytest.skip("the ranks share no memory")
    monkeypatch.setattr(node_tuning, "way_times", made_up_times)
    assert node_tuning.tune(comm, 16 * KIB) == 0
    real = MpiTransport.library_allreduce
    with mock.patch.object(
        MpiTransport, "library_allreduce", autospec=True, side_effect=real
    ) as calls:
        yield comm.split(0), calls


@pytest.mark.mpi(min_size=2)
def test_auto_leaves_to_mpi_the_sums_of_floats_that_it_has_won(tuned):
    comm, calls = tuned
    assert node_tuning.describe(comm.dispatch.memory).endswith("above 2 KiB up to 8 KiB")

    def by_mpi(x, op="sum", **options):
        calls.reset_mock()
        values = np.arange(x.size).reshape(x.shape) % 7
        x[...] = values
        result = in_place(comm.allreduce, x, op, **options)
        np.testing.assert_array_equal(result, values * (comm.size if op == "sum" else 1))
        return calls.called

    lengths = (512, 513, 2048, 2049)
    assert [by_mpi(np.empty(n, np.float32)) for n in lengths] == [False, True, True, False]
    assert by_mpi(np.empty(600), "mean")
    assert by_mpi(np.empty((20, 30), order="F"))
    assert by_mpi(np.empty(600), out=np.empty(600))
    # Only rank 0 takes the fast path.
    assert by_mpi(np.empty((20, 60))[:, :30] if comm.rank else np.empty((20, 30)))
    assert not by_mpi(np.empty(600), "max")
    assert not by_mpi(np.empty(600), algorithm="node")
    assert not by_mpi(np.empty(600), algorithm="node" if comm.rank else "auto")
    assert not by_mpi(comm.symmetric_empty(1024))
    for name in ("f16", "bf16", "i32"):
        assert not by_mpi(np.empty(1500, DTYPES[name]))
    hpcai.GradientReducer(comm, "reproducible").mean(np.ones(1000, np.float32))
    assert not calls.called


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("other_length", [1025, 100_000])
def test_calls_are_compared_before_mpi_gets_them(tuned, other_length):
    comm, calls = tuned
    with pytest.raises(RankMismatch):
        comm.allreduce(np.ones(other_length if comm.rank else 1024, np.float32))
    assert not calls.called

"""Ranks in several NUMA domains: the reference's bytes on any layout, and few system calls."""

import functools
import json
import os
import subprocess
import sys
import threading

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.algorithms.schedule import split
from hpcai.comm.base import domains
from hpcai.comm.launch import topology
from hpcai.comm.transport.shared_memory.barriers import BarrierPlan
from hpcai.common import environment
from hpcai.common.environment import BARRIERS
from hpcai.common.xp import DTYPES, accumulation_dtype
from hpcai.errors import HpcaiError, RankMismatch, UsageError
from hpcai.ops import native
from hpcai.reduce import GradientReducer
from hpcai.reduce.verify import Verified
from tests.support.collectives import in_place
from tests.support.command import needs_mpirun, run, wait_for

pytestmark = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")

FOLDS = {"sum": np.add, "mean": np.add, "max": np.maximum, "prod": np.multiply}
LENGTHS = (1, 8, 9, 128, 129, 1000, 4100, 70_001)


def pretend(monkeypatch, names):
    """Put each rank of the world into the domain that has its name."""
    monkeypatch.setattr(topology, "domain", names.__getitem__)


def folded(arrays, order, op):
    """The reference: from left to right in this order, with 16-bit floats rounded once."""
    dtype = arrays[0].dtype
    total = functools.reduce(
        FOLDS[op], [arrays[r].astype(accumulation_dtype(dtype)) for r in order]
    )
    return (total / total.dtype.type(len(arrays)) if op == "mean" else total).astype(dtype)


def random_arrays(rng, size):
    dtype = DTYPES[rng.choice(["f32", "f32", "bf16", "f16", "f64", "i64"])]
    values = 1 + rng.standard_normal((size, rng.choice(LENGTHS))) / 2
    return list((values * 100 if dtype.kind == "i" else values).astype(dtype))


def check_random_calls(comm, order, seed, count):
    """Make random calls on ordinary, symmetric and mixed arrays, and compare each result's bytes."""
    rng = np.random.default_rng(seed)
    rank, size = comm.rank, comm.size
    symmetric = comm.symmetric_empty(8 * max(LENGTHS), np.uint8)
    for _ in range(count):
        arrays = random_arrays(rng, size)
        n, dtype = arrays[0].size, arrays[0].dtype
        op = rng.choice([op for op in FOLDS if op != "mean" or dtype.kind != "i"])
        root = int(rng.integers(size))
        is_symmetric = rng.choice([False, True, rank % 2])
        total = folded(arrays, order, str(op))
        chunks = [arrays[r][split(n, size, r)] for r in range(size)]

        def x(mine=arrays[rank], is_symmetric=is_symmetric):
            if not is_symmetric:
                return mine.copy()
            symmetric[: mine.nbytes] = mine.view(np.uint8)
            return symmetric[: mine.nbytes].view(mine.dtype)

        def check(result, expected):
            assert result.tobytes() == expected.tobytes()

        check(in_place(comm.allreduce, x(), str(op)), total)
        check(comm.reduce_scatter(x(), str(op)), total[comm.chunk(n)])
        out = np.empty_like(chunks[rank])
        check(comm.reduce_scatter(x(), str(op), out=out), total[comm.chunk(n)])
        check(in_place(comm.allgather, x()), np.concatenate(chunks))
        check(comm.broadcast(x(), root), arrays[root])
        check(comm.allgatherv(chunks[rank]), np.concatenate(chunks))
        reduced = comm.reduce(x(), str(op), root)
        if rank == root:
            check(reduced, total)
        rows = [array[: n // size * size].reshape(size, -1) for array in arrays]
        mine = x()[: n // size * size].reshape(size, -1)
        check(in_place(comm.alltoall, mine), np.stack([of_rank[rank] for of_rank in rows]))

        has_out = rng.choice([True, rank % 2])

        def out_like(x, has_out=has_out):
            return np.zeros_like(x) if has_out else None

        check(in_place(comm.allreduce, x(), str(op), out=out_like(total)), total)
        check(comm.broadcast(x(), root, out=out_like(total)), arrays[root])
        whole = rows[rank].copy()
        gathered = (
            comm.allgather(whole[rank], out_like(whole))
            if has_out
            else in_place(comm.allgather, whole)
        )
        check(gathered, np.stack([rows[r][r] for r in range(size)]))
        exchanged = in_place(comm.alltoall, rows[rank].copy(), out_like(whole))
        check(exchanged, np.stack([of_rank[rank] for of_rank in rows]))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("HPCAI_FUZZ", "120")) // 10))
def test_random_domains_give_the_bytes_of_the_reference(seed, monkeypatch):
    rng = np.random.default_rng(seed)
    names = rng.integers(rng.integers(2, 5), size=rng.integers(3, 10)).tolist()
    pretend(monkeypatch, sorted(names) if seed % 2 else names)
    monkeypatch.setenv("HPCAI_BARRIER", BARRIERS[seed // 2 % 4])
    monkeypatch.setenv("HPCAI_STAGED_BYTES", str(rng.choice([0, 1 << 20])))

    def program(comm):
        memory = comm.dispatch.memory
        memory.follow(BarrierPlan(memory.plan.groups, (0, 0, 8192)[seed % 3]))
        in_domains = domains.order(comm.layout.domains)
        check_random_calls(comm, range(comm.size) if seed % 2 else in_domains, seed, 6)

    threads.run(len(names), program)


@pytest.mark.slow
@pytest.mark.parametrize("per_domain", [20, 9, 64])
def test_many_ranks_in_blocks_fold_in_the_order_of_their_ranks(per_domain, monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NUMA", str(per_domain))
    threads.run(40, lambda comm: check_random_calls(comm, range(40), per_domain, 2))


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("is_interleaved", [False, True])
def test_processes_give_the_bytes_of_the_reference(comm, monkeypatch, is_interleaved):
    monkeypatch.setenv("HPCAI_RANKS_PER_NUMA", "2")
    group = comm.split(0, comm.rank % 2 if is_interleaved else 0)
    if not group.shares_memory:
        pytest.skip("the ranks share no memory")
    assert len(group.layout.domains) == (comm.size + 1) // 2
    check_random_calls(group, domains.order(group.layout.domains), 0, 12)


@pytest.mark.parametrize("colors", ["0101010101", "0000011111"])
def test_sibling_groups_round_alike_on_any_domains(colors, monkeypatch):
    """As groups that average the gradient of the same norm, or replay each other's steps."""
    pretend(monkeypatch, "abbabaabaa")

    def program(world):
        assert len(world.split_by_node().layout.domains) == 2
        group = world.split(int(colors[world.rank]))
        x = np.random.default_rng(group.rank).standard_normal(5000, np.float32)
        return in_place(group.allreduce, x.copy()).tobytes(), in_place(
            group.split_by_node().allreduce, x
        ).tobytes()

    assert len(set(threads.run(10, program))) == 1


def test_a_checked_sum_has_the_bits_of_an_ordinary_one(monkeypatch):
    pretend(monkeypatch, "ababa")

    def program(comm):
        x = np.random.default_rng(comm.rank).standard_normal(5000, np.float32)
        return (
            in_place(Verified(comm).allreduce, x.copy()).tobytes()
            == in_place(comm.allreduce, x).tobytes()
        )

    assert all(threads.run(5, program))


def test_special_values_have_the_bits_of_one_domain(monkeypatch):
    def program(comm):
        rng = np.random.default_rng(comm.rank)
        results = []
        for name in ("f16", "bf16", "f32"):
            for n in (12, 4000):
                bits = rng.integers(256, size=n * DTYPES[name].itemsize, dtype=np.uint8)
                x = bits.view(DTYPES[name])
                x[:6] = np.roll([np.inf, -np.inf, np.nan, 0.0, -0.0, -0.0], comm.rank)
                results += [
                    in_place(comm.allreduce, x.copy(), op).tobytes() for op in (*FOLDS, "min")
                ]
        return results

    in_one_domain = threads.run(5, program)
    pretend(monkeypatch, "abbcc")
    assert threads.run(5, program) == in_one_domain


@pytest.mark.parametrize("odd", range(5))
@pytest.mark.parametrize("n, other", [(2, 3), (2, 5000), (5000, 2)])
def test_a_different_call_in_any_domain_changes_no_array(odd, n, other, monkeypatch):
    pretend(monkeypatch, "aabbb")

    def program(comm):
        x = np.ones(other if comm.rank == odd else n)
        with pytest.raises(RankMismatch):
            comm.allreduce(x)
        return x.max(), in_place(comm.allreduce, np.ones(5000)).min()

    assert threads.run(5, program) == [(1, 5)] * 5


def results_on_nodes(comm, codecs=("fp8", "topk:0.1")):
    """Return the results of exact and compressed calls that use 1, 2, 3 and all rails."""
    rng = np.random.default_rng(comm.rank)
    results = []
    for n in (3, 2100, 16_400, 25_000, 50_000, 150_000):
        x = rng.standard_normal(n, np.float32)
        results += [
            in_place(comm.allreduce, x.copy()),
            in_place(comm.allreduce, x.astype(DTYPES["bf16"]), "mean"),
        ]
        results += [comm.reduce_scatter(x.copy()), in_place(comm.allgather, x.copy())]
        results += [comm.broadcast(x.copy(), comm.size - 2), comm.allgatherv(x[comm.rank :])]
        results.append(comm.reduce(x, root=n % comm.size))
        for codec in codecs:
            reducer = GradientReducer(comm, compress=codec)
            results += [reducer.mean(x.copy()) for _ in range(2)]
    return [result if result is None else result.tobytes() for result in results]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*leave a node:UserWarning")
@pytest.mark.parametrize(
    "ranks, per_node, names", [(8, 4, "aabbaabb"), (11, 4, "abbbaaabaab"), (10, 5, "aabbcaaaaa")]
)
def test_nodes_of_ranks_in_blocks_keep_their_bits_on_other_rails(
    ranks, per_node, names, monkeypatch
):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    monkeypatch.setenv("HPCAI_LOSSLESS", "0")
    in_one_domain = threads.run(ranks, results_on_nodes)
    pretend(monkeypatch, names)
    assert threads.run(ranks, results_on_nodes) == in_one_domain


@pytest.mark.slow
def test_interleaved_ranks_have_the_same_bits_without_shared_memory(monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "4")
    monkeypatch.setenv("HPCAI_LOSSLESS", "0")
    program = functools.partial(results_on_nodes, codecs=["fp8"])
    in_blocks = threads.run(8, program)
    pretend(monkeypatch, "abababba")
    in_memory = threads.run(8, program)
    assert in_memory != in_blocks
    sums = [np.frombuffer(results[0][0], np.float32) for results in (in_memory, in_blocks)]
    np.testing.assert_allclose(*sums, atol=1e-5)
    monkeypatch.setenv("HPCAI_NODE", "0")
    assert threads.run(8, program) == in_memory


ON_BOTH_EXECUTORS = """
import os, hpcai
from tests.comm.transport.shared_memory.test_domains import results_on_nodes
world = hpcai.init()
in_one_domain = results_on_nodes(world, ["fp8"])
os.environ["HPCAI_RANKS_PER_NUMA"] = "2"
for os.environ["HPCAI_EXECUTOR"] in ("auto", "python"):
    comm = world.split(0)
    assert comm.layout.rail_ranks(2) == (0, 2)
    assert (comm.runner.executor.native is None) == (os.environ["HPCAI_EXECUTOR"] == "python")
    assert results_on_nodes(comm, ["fp8"]) == in_one_domain
"""


@pytest.mark.slow
@needs_mpirun
def test_both_executors_keep_their_bits_on_spread_rails():
    code, _, errors = run(8, program=("-c", ON_BOTH_EXECUTORS), HPCAI_RANKS_PER_NODE="4")
    assert code == 0, errors


def test_the_variable_takes_a_positive_number(monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NUMA", "0")
    with pytest.raises(UsageError, match="HPCAI_RANKS_PER_NUMA"):
        environment.check()


COUNTING = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <sys/syscall.h>
#include <sys/uio.h>
/* copies, the bytes of the shortest, the address of the first, membarriers, pidfds */
static __thread unsigned long seen[5];
unsigned long *counters(void) { return seen; }
long syscall(long number, long a, long b, long c, long d, long e, long f) {
    static long (*real)(long, ...);
    if (!real) real = dlsym(RTLD_NEXT, "syscall");
    seen[3] += number == SYS_membarrier;
    seen[4] += number == SYS_pidfd_open;
    return real(number, a, b, c, d, e, f);
}
#define COUNTED(NAME) \\
    ssize_t NAME(pid_t pid, const struct iovec *here, unsigned long n, const struct iovec *there, \\
                 unsigned long m, unsigned long flags) { \\
        if (!seen[0] || there->iov_len < seen[1]) seen[1] = there->iov_len; \\
        if (!seen[0]++) seen[2] = (unsigned long)there->iov_base; \\
        return syscall(SYS_##NAME, pid, (long)here, n, (long)there, m, flags); \\
    }
COUNTED(process_vm_readv)
COUNTED(process_vm_writev)
"""


@pytest.mark.slow
@pytest.mark.parametrize("ranks, per_domain", [(12, 12), (40, 40), (128, 64)])
def test_system_calls_are_few_long_and_begin_with_different_peers(ranks, per_domain, tmp_path):
    library = tmp_path / "counting.so"
    compile_command = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", library, "-ldl"]
    subprocess.run(compile_command, input=COUNTING, text=True, check=True)
    variables = {
        "LD_PRELOAD": f"{os.environ.get('LD_PRELOAD', '')} {library}",
        "HPCAI_CACHE": str(tmp_path),
        "HPCAI_RANKS_PER_NUMA": str(per_domain),
    }
    command = [sys.executable, "-m", "tests.comm.transport.shared_memory.system_calls", str(ranks)]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    calls = json.loads(done.stdout)
    for name, call in calls.items():
        assert call["copies"] == 0 or call["shortest"] >= 16 << 10, name
        assert call["membarriers"] == 0, name
        if not name.startswith(("broadcast", "gather", "scatter")):
            assert call["beginning_with_one_peer"] <= 1, name
        if ranks > 16 and name.startswith(("allreduce", "reduce_scatter", "broadcast")):
            assert call["copies"] == 0, name
    late = calls["late"]
    # A turn every 20 ms, in which the late rank and a few that are still on their way are missing.
    assert 0 < late["pidfds"] <= 2 * ranks + 3 * late["seconds"] / 0.02


@pytest.mark.parametrize("groups", ["numa", "flat"])
@pytest.mark.parametrize("late", [0, 3, 4])
def test_a_rank_that_misses_its_turn_is_named_and_not_those_behind_it(monkeypatch, groups, late):
    monkeypatch.setenv("HPCAI_RANKS_PER_NUMA", "2")
    monkeypatch.setenv("HPCAI_BARRIER", groups)

    def program(comm):
        group = comm.split(0)
        kernels = group.dispatch.memory.native
        kernels.checks = False
        comm.barrier()
        if comm.rank == late:
            group.barrier()  # which is the opening of the others' call, and no more
        else:
            revoker = threading.Thread(target=revoke_once_all_wait, args=[kernels])
            revoker.start()
            with pytest.raises(HpcaiError):
                group.allreduce(np.ones(500))
            revoker.join()  # before the group's memory is unmapped
        comm.barrier()

    def revoke_once_all_wait(kernels):
        wait_for(lambda: kernels.waiting_since and kernels.missing() == [late] and kernels.in_call)
        named.append(late)
        wait_for(lambda: len(named) == 5)
        kernels.revoke()

    named = []
    threads.run(6, program)
    assert named == [late] * 5

"""Collectives of PyTorch over our backend give what they give over Gloo."""

import itertools
from datetime import timedelta

import numpy as np
import pytest

torch = pytest.importorskip("torch")
dist = torch.distributed
# names that 2.13 has others for
pytestmark = [
    pytest.mark.promise,
    pytest.mark.mpi,
    pytest.mark.filterwarnings("ignore::FutureWarning"),
]

DTYPES = (
    torch.float32,
    torch.float64,
    torch.float16,
    torch.bfloat16,
    torch.int64,
    torch.int32,
    torch.int8,
    torch.uint8,
)
SHAPES = ((), (0,), (1,), (7,), (3, 5), (40, 1000))


def drawn(shape, dtype, *seed):
    """Small integers, of which sums are exact, other ones on each rank."""
    rng = np.random.default_rng([dist.get_rank(), *seed])
    return torch.from_numpy(rng.integers(0, 5, shape)).to(dtype)


def both(world, gloo, call, *tensors):
    """The tensors after the call over each backend."""
    results = []
    for group in (world, gloo):
        copies = [x.clone(memory_format=torch.preserve_format) for x in tensors]
        call(group, *copies)
        results.append(copies)
    return results


def check_same(world, gloo, call, *tensors):
    ours, theirs = both(world, gloo, call, *tensors)
    for tensor, other in zip(ours, theirs, strict=True):
        assert tensor.dtype == other.dtype
        torch.testing.assert_close(tensor, other, rtol=0, atol=0)


def reduction(name):
    return lambda group, x: dist.all_reduce(x, getattr(dist.ReduceOp, name), group)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_all_reduce(world, gloo, dtype):
    for shape, name in itertools.product(SHAPES, ("SUM", "MIN", "MAX", "PRODUCT")):
        x = drawn(shape, dtype)
        check_same(world, gloo, reduction(name), x)


def test_all_reduce_of_bits_and_means(world, gloo):
    for name in ("BAND", "BOR", "BXOR"):
        x = drawn((100,), torch.int32)
        check_same(world, gloo, reduction(name), x)
    x = torch.full((5,), dist.get_rank() + 1.0)
    dist.all_reduce(x, dist.ReduceOp.AVG)
    assert x.tolist() == [(dist.get_world_size() + 1) / 2] * 5
    for dtype in (torch.int8, torch.int16, torch.uint8):  # which the kernels do not reduce
        x = torch.full((5,), 3 * dist.get_rank() + 1, dtype=dtype)
        dist.all_reduce(x, dist.ReduceOp.AVG)
        assert (
            x.tolist()
            == [sum(3 * rank + 1 for rank in range(dist.get_world_size())) // dist.get_world_size()]
            * 5
        )
    x = torch.ones(3)
    dist.all_reduce(x, dist._make_nccl_premul_sum(0.5))
    assert x.tolist() == [0.5 * dist.get_world_size()] * 3
    with pytest.raises(Exception, match="BAND"):
        dist.all_reduce(x, dist.ReduceOp.BAND)


def test_tensors_with_gaps_and_other_orders(world, gloo):
    whole = drawn((4, 6, 8), torch.float32)
    expected = whole.clone()
    dist.all_reduce(expected, group=gloo)
    for part in (
        lambda x: x[:, ::2],
        lambda x: x.transpose(0, 2),
        lambda x: x[1:, :, 3],
        lambda x: x[2],
    ):
        x = whole.clone()
        dist.all_reduce(part(x))
        assert torch.equal(part(x), part(expected))
        part(x).copy_(part(whole))
        assert torch.equal(x, whole)  # nothing else was written


def test_complex_numbers_and_parameters(world, gloo):
    x = torch.complex(drawn((30,), torch.float32), drawn((30,), torch.float32, 1))
    check_same(world, gloo, lambda group, x: dist.all_reduce(x, group=group), x)
    parameter = torch.nn.Parameter(torch.ones(5))
    dist.all_reduce(parameter)
    assert parameter.tolist() == [dist.get_world_size()] * 5


def test_broadcast_reduce_gather_and_scatter(world, gloo):
    ranks = dist.get_world_size()
    for root, dtype in itertools.product(range(ranks), (torch.float32, torch.bool, torch.int32)):
        x = drawn((3, 4), dtype)
        check_same(world, gloo, lambda group, x, root=root: dist.broadcast(x, root, group), x)
        several = [drawn((3, 4), dtype, r) for r in range(ranks)]

        def gather(group, x, *out, root=root):
            dist.gather(x, list(out) if dist.get_rank() == root else None, root, group)

        def scatter(group, x, *parts, root=root):
            dist.scatter(x, list(parts) if dist.get_rank() == root else None, root, group)

        check_same(world, gloo, gather, x, *several)
        check_same(world, gloo, scatter, x, *several)
        total = drawn((9,), torch.float32)
        expected = drawn((9,), torch.float32)
        dist.reduce(total, root)
        dist.all_reduce(expected, group=gloo)
        assert torch.equal(
            total, expected if dist.get_rank() == root else drawn((9,), torch.float32)
        )


@pytest.mark.parametrize("n", [1, 5, 20000])
def test_gathers_scatters_and_exchanges_of_one_tensor(world, gloo, n):
    ranks = dist.get_world_size()
    x = drawn((n, 2), torch.float32)
    whole = drawn((n * ranks, 2), torch.float32)
    check_same(
        world,
        gloo,
        lambda group, x, out: dist.all_gather_into_tensor(out, x, group=group),
        x,
        whole,
    )
    check_same(
        world,
        gloo,
        lambda group, x, out: dist.all_to_all_single(out, x, group=group),
        whole,
        torch.empty_like(whole),
    )
    total = whole.clone()
    original = whole.clone()
    dist.all_reduce(total, group=gloo)
    dist.reduce_scatter_tensor(x, original)
    assert torch.equal(x, total.chunk(ranks)[dist.get_rank()])
    assert torch.equal(original, whole)
    for place in range(ranks):  # of the input itself, as its own part
        original = whole.clone()
        dist.reduce_scatter_tensor(original.chunk(ranks)[place], original)
        assert torch.equal(original.chunk(ranks)[place], x)
        assert all(
            torch.equal(original.chunk(ranks)[i], whole.chunk(ranks)[i])
            for i in range(ranks)
            if i != place
        )


def test_lists_of_any_lengths(world, gloo):
    ranks = dist.get_world_size()
    rank = dist.get_rank()
    # a sends b so many rows
    sizes = [[(3 * a + b) % 5 for b in range(ranks)] for a in range(ranks)]
    sending = sizes[rank]
    coming = [row[rank] for row in sizes]
    x = drawn((sum(sending), 3), torch.float32)
    check_same(
        world,
        gloo,
        lambda group, x, out: dist.all_to_all_single(out, x, coming, sending, group),
        x,
        torch.empty(sum(coming), 3),
    )
    out = [torch.empty(n, 3) for n in coming]
    dist.all_to_all(out, list(x.split(sending)))
    expected = torch.empty(sum(coming), 3)
    dist.all_to_all_single(expected, x, coming, sending, gloo)
    assert torch.equal(torch.cat(out), expected)
    parts = [drawn((r + 1,), torch.float32, r) for r in range(ranks)]
    got = torch.empty(rank + 1)
    dist.reduce_scatter(got, parts)
    total = parts[rank].clone()
    for r, part in enumerate(parts):
        dist.all_reduce(part, group=gloo)
        if r == rank:
            total = part
    assert torch.equal(got, total)


def test_sparse_tensors(world, gloo):
    rank = dist.get_rank()
    x = torch.sparse_coo_tensor([[rank, 5], [0, 1]], [1.0, 2.0], (9, 2), check_invariants=True)
    expected = x.to_dense()
    dist.all_reduce(expected, group=gloo)
    dist.all_reduce(x)
    assert torch.equal(x.to_dense(), expected)


def test_messages_with_tags_and_from_any_rank(world):
    ranks = dist.get_world_size()
    rank = dist.get_rank()
    if ranks == 1:
        return
    to = (rank + 1) % ranks
    source = (rank - 1) % ranks
    first = torch.empty(70000)
    second = torch.empty(3)
    pending = [dist.irecv(second, source, tag=2), dist.irecv(first, source, tag=1)]
    pending += [
        dist.isend(torch.full((70000,), float(rank)), to, tag=1),
        dist.isend(torch.full((3,), -1.0 - rank), to, tag=2),
    ]
    for work in pending:
        work.wait()
    assert first.unique().tolist() == [source]
    assert second.unique().tolist() == [-1 - source]
    if rank == 0:
        came = torch.empty(1)
        assert sorted(dist.recv(came) for _ in range(ranks - 1)) == list(range(1, ranks))
    else:
        dist.send(torch.zeros(1), 0)


def test_groups_of_members_alone_and_many_of_them(world):
    ranks = dist.get_world_size()
    rank = dist.get_rank()
    for turn in range(60):
        members = sorted({turn % ranks, (turn + 1) % ranks})
        group = dist.new_group(members)
        if rank in members:
            x = torch.ones(2)
            dist.all_reduce(x, group=group)
            assert x.tolist() == [len(members)] * 2
            dist.destroy_process_group(group)


def test_other_threads_may_call(world):
    import threading

    results = []

    def call():
        x = torch.ones(3)
        dist.all_reduce(x)
        results.append(x)

    thread = threading.Thread(target=call)
    thread.start()
    thread.join()
    call()
    assert [x.tolist() for x in results] == [[dist.get_world_size()] * 3] * 2


def test_batches_of_messages(world):
    ranks = dist.get_world_size()
    rank = dist.get_rank()
    received = torch.empty(2)
    batch = [
        dist.P2POp(dist.irecv, received, (rank - 1) % ranks),
        dist.P2POp(dist.isend, torch.full((2,), 1.0 * rank), (rank + 1) % ranks),
    ]
    for work in dist.batch_isend_irecv(batch) if ranks > 1 else ():
        work.wait()
    assert ranks == 1 or received.tolist() == [(rank - 1) % ranks] * 2


def test_a_wait_for_a_message_has_its_own_timeout_and_can_be_repeated(world):
    if dist.get_world_size() == 1:
        return
    x = torch.full((2,), 1.0 * dist.get_rank())
    if dist.get_rank() == 0:
        work = dist.irecv(x, 1)
        with pytest.raises(RuntimeError, match="Timed out waiting 20ms"):
            work.wait(timedelta(milliseconds=20))
    dist.barrier(device_ids=[0])
    if dist.get_rank() == 0:
        assert work.wait(timedelta(minutes=5))
        assert x.tolist() == [1, 1]
    elif dist.get_rank() == 1:
        dist.send(x, 0)


@pytest.mark.parametrize(
    "variable, timeout, expected_s",
    [
        ("", None, 1800),
        ("70", None, 70),
        ("70", timedelta(minutes=30), 1800),
        ("70", timedelta(seconds=90), 90),
        ("", timedelta(days=10000), 1e7),
    ],
)
def test_a_group_has_the_programs_timeout_else_the_users_else_pytorchs(
    world, monkeypatch, variable, timeout, expected_s
):
    from hpcai.comm.watchdog import timeouts

    monkeypatch.setattr(timeouts.policy, "limit_s", None)
    monkeypatch.setenv("HPCAI_TIMEOUT_S", variable)
    group = dist.new_group(timeout=timeout)
    assert group.comm.transport.timeout_s == expected_s


def test_a_barrier_has_its_own_timeout(world, monkeypatch):
    options = dist.BarrierOptions()
    limits = []
    before_s = world.comm.transport.timeout_s
    options.timeout = timedelta(seconds=7)
    monkeypatch.setattr(
        world.comm, "barrier", lambda: limits.append(world.comm.transport.timeout_s)
    )
    world.barrier(options)
    dist.barrier()
    assert limits == [7, before_s]


def test_direct_calls_take_a_tensor_as_gloos_do(world, gloo):
    results = []
    for group in (world, gloo):
        x = drawn((3, 2), torch.float32)
        y = drawn((3, 2), torch.float32, 1)
        group.allreduce(x, dist.ReduceOp.MAX).wait()
        group.broadcast(y, group.size() - 1).wait()
        results.append((x.tolist(), y.tolist()))
    assert results[0] == results[1]


def test_a_gather_into_one_tensor(world):
    options = dist.GatherOptions()
    ranks = dist.get_world_size()
    options.rootRank = ranks - 1
    output = torch.empty(2 * ranks if dist.get_rank() == ranks - 1 else 0)
    world.gather_single(output, torch.full((2,), 1.0 * dist.get_rank()), options).wait()
    assert output.tolist() == [i // 2 for i in range(len(output))]


def test_sparse_tensors_can_only_be_summed(world):
    with pytest.raises(
        RuntimeError,
        match=r"sparse tensors of floats and integers can be summed; got MAX of torch\.float32",
    ):
        dist.all_reduce(torch.ones(3).to_sparse(), dist.ReduceOp.MAX)


def test_the_result_of_a_call_is_the_tensor_that_it_wrote(world):
    work = dist.all_reduce(torch.ones(2), async_op=True)
    work.wait()
    assert [x.tolist() for x in work.result()] == [[world.size()] * 2]


def test_a_group_is_its_own_backend_for_the_cpu_only(world):
    assert world._get_backend(torch.device("cpu")) is world
    assert not world.supports_tensor_alloc(torch.device("cpu"))
    with pytest.raises(RuntimeError, match="No backend type associated with device type cuda"):
        world._get_backend(torch.device("cuda"))


def test_a_dtype_that_numpy_lacks_is_broadcast_as_bytes(world):
    x = torch.tensor([0.5, -2.0, world.rank() + 1]).to(torch.float8_e4m3fn)
    dist.broadcast(x, 0)
    assert x.float().tolist() == [0.5, -2, 1]


def test_a_symmetric_tensor_needs_a_group_of_hpcai(gloo):
    from hpcai.errors import UsageError
    from hpcai.torch.gradients.symmetric import symmetric_empty

    with pytest.raises(
        UsageError, match='symmetric_empty expected a process group of the backend "hpcai"'
    ):
        symmetric_empty(3, group=gloo)

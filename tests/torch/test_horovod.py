"""Horovod's names: calls in any order on any rank, what they give, and what they refuse."""

import itertools
import random

import pytest

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.promise, pytest.mark.mpi, pytest.mark.usefixtures("horovod")]

import hpcai.torch.horovod as hvd  # noqa: E402
from hpcai.comm.communicator import Communicator  # noqa: E402
from hpcai.errors import StallError, UsageError  # noqa: E402

REAL = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
DTYPES = (torch.uint8, torch.int8, torch.int32, torch.int64, *REAL)


def of_rank(rank, *shape, dtype=torch.float32, seed=0):
    """Small integers, whose sums are exact in all dtypes."""
    source = torch.Generator().manual_seed(100 * seed + rank)
    return torch.randint(0, 5, shape, generator=source).to(dtype)


def of_all(*shape, **more):
    return torch.stack([of_rank(rank, *shape, **more) for rank in range(hvd.size())])


TRUTH = {
    hvd.Sum: lambda x: x.sum(0),
    hvd.Average: lambda x: x.double().mean(0) if x.is_floating_point() else x.sum(0) // len(x),
    hvd.Min: lambda x: x.amin(0),
    hvd.Max: lambda x: x.amax(0),
    hvd.Product: lambda x: x.prod(0),
}


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_reductions(dtype):
    for op, shape in itertools.product(TRUTH, ((), (5,), (3, 0), (2, 3, 4), (200, 100))):
        local = of_rank(hvd.rank(), *shape, dtype=dtype)
        truth = TRUTH[op](of_all(*shape, dtype=dtype)).to(dtype)
        kept = local.clone()
        torch.testing.assert_close(hvd.allreduce(local, op=op), truth)
        assert torch.equal(local, kept)
        assert hvd.allreduce_(local, op=op) is local
        torch.testing.assert_close(local, truth)


def test_tensors_whose_elements_do_not_lie_in_order():
    local = of_rank(hvd.rank(), 300, 200).t()
    truth = of_all(300, 200).sum(0).t()
    hvd.allreduce_(local, op=hvd.Sum)
    assert torch.equal(local, truth)
    local = of_rank(hvd.rank(), 4, 3).t()
    hvd.broadcast_(local, hvd.size() - 1)
    assert torch.equal(local, of_rank(hvd.size() - 1, 4, 3).t())


def test_factors_and_half_precision():
    local = of_rank(hvd.rank(), 50)
    total = of_all(50).sum(0)
    torch.testing.assert_close(
        hvd.allreduce(local, op=hvd.Sum, prescale_factor=0.5, postscale_factor=3.0), 1.5 * total
    )
    assert torch.equal(hvd.allreduce(local, average=False, compression=hvd.Compression.fp16), total)
    torch.testing.assert_close(hvd.allreduce(local), total / hvd.size())


@pytest.mark.parametrize("seed", range(5))
def test_ranks_make_calls_in_any_order(seed):
    """Of all kinds, and wait for them in another order than they made them."""
    size = hvd.size()
    rank = hvd.rank()
    own = random.Random(100 * seed + hvd.rank())
    begin = {
        "sum": lambda x, name: hvd.allreduce_async(x, name=name, op=hvd.Sum),
        "gather": lambda x, name: hvd.allgather_async(x[: rank + 1], name=name),
        "root": lambda x, name: hvd.broadcast_async(x, size - 1, name=name),
        "part": lambda x, name: hvd.reducescatter_async(x, name=name, op=hvd.Sum),
        "all": lambda x, name: hvd.alltoall_async(x[:size], name=name),
    }
    truth = {
        "sum": lambda x: x.sum(0),
        "gather": lambda x: torch.cat([x[r, : r + 1] for r in range(size)]),
        "root": lambda x: x[-1],
        "part": lambda x: x.sum(0).tensor_split(size)[rank],
        "all": lambda x: x[:, rank],
    }
    names = [f"{kind} {i}" for kind in begin for i in range(6)]
    expected = {name: truth[name.split()[0]](of_all(20, 3, seed=i)) for i, name in enumerate(names)}
    inputs = {name: of_rank(rank, 20, 3, seed=i) for i, name in enumerate(names)}
    in_flight = {}
    for name in own.sample(names, len(names)):
        in_flight[name] = begin[name.split()[0]](inputs[name], name)
        if own.random() < 0.2 and name.startswith("sum"):
            hvd.poll(in_flight[name])
    for name in own.sample(names, len(names)):
        assert torch.equal(hvd.synchronize(in_flight[name]), expected[name]), name
        assert hvd.poll(in_flight[name])


def test_a_rank_that_needs_one_result_before_it_asks_for_the_next():
    """The others have asked for both."""
    first = hvd.size() - 1
    names = ["a", "b"] if hvd.rank() == first else ["b", "a"]
    if hvd.rank() == first:
        assert [
            hvd.allreduce(torch.ones(2), name=name, op=hvd.Sum)[0].item() for name in names
        ] == [hvd.size()] * 2
    else:
        in_flight = [hvd.allreduce_async(torch.ones(2), name=name, op=hvd.Sum) for name in names]
        while not hvd.poll(in_flight[0]) or not hvd.poll(in_flight[1]):
            pass
        assert [hvd.synchronize(handle)[0].item() for handle in in_flight] == [hvd.size()] * 2


@pytest.mark.parametrize("name", ["allreduce", "allreduce_", "allgather", "reducescatter"])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_grouped_call_gives_the_results_of_single_calls(name, is_async):
    tensors = [torch.arange(length * hvd.size()) + float(hvd.rank()) for length in (3, 5000)]
    expected = [getattr(hvd, name)(tensor.clone()) for tensor in tensors]
    if is_async:
        grouped = f"grouped_{name.rstrip('_')}_async" + "_" * name.endswith("_")
        results = hvd.synchronize(getattr(hvd, grouped)(tensors))
    else:
        results = getattr(hvd, f"grouped_{name}")(tensors)
    torch.testing.assert_close(results, expected)
    if name.endswith("_"):
        torch.testing.assert_close(tensors, expected)


def test_objects_and_parts():
    size = hvd.size()
    rank = hvd.rank()
    assert hvd.allgather_object({"rank": rank, "text": "x" * rank}) == [
        {"rank": r, "text": "x" * r} for r in range(size)
    ]
    assert hvd.broadcast_object(("from", rank), root_rank=size - 1) == ("from", size - 1)
    received, counts = hvd.alltoall(
        torch.full((size * (rank + 1),), rank), splits=[rank + 1] * size
    )
    assert counts.tolist() == list(range(1, size + 1))
    assert received.tolist() == [r for r in range(size) for _ in range(r + 1)]
    sums = hvd.grouped_allreduce(
        [torch.ones(3), torch.ones(20000), torch.ones(2, dtype=torch.int64)], op=hvd.Sum
    )
    assert [set(x.tolist()) for x in sums] == [{size}] * 3
    parts = hvd.grouped_reducescatter([torch.ones(size, 2), torch.ones(size + 1)], op=hvd.Sum)
    assert [x.shape[0] for x in parts] == [1, 1 + (rank == 0)]
    assert {x.unique().item() for x in parts} == {size}
    hvd.barrier()


def test_tensors_without_elements():
    size = hvd.size()
    rank = hvd.rank()
    assert hvd.allreduce_(torch.Tensor(0), name="barrier").shape == (0,)
    assert hvd.allgather(torch.full((rank, 2), rank)).shape == (size * (size - 1) // 2, 2)
    only_last = [0] * (size - 1) + [3]  # of which only the last rank gets rows, and all others none
    received, counts = hvd.alltoall(
        torch.ones(3), splits=torch.tensor(only_last, dtype=torch.int32)
    )
    assert len(received) == (3 * size if rank == size - 1 else 0) == counts.sum()
    received, _ = hvd.alltoall(torch.ones(0), splits=[0] * size)
    assert len(received) == 0


def test_adasum():
    """Of what agrees it is the mean, of what points apart the sum, and else what the paper's
    formula says.
    """
    size = hvd.size()
    rank = hvd.rank()
    torch.testing.assert_close(hvd.allreduce(torch.ones(5), op=hvd.Adasum), torch.ones(5))
    assert hvd.allreduce(torch.eye(size)[rank], op=hvd.Adasum).tolist() == [1.0] * size
    a, b = torch.tensor([1.0, 2.0]), torch.tensor([3.0, -1.0])  # a.b = 1, a.a = 5, b.b = 10
    if size == 2:
        reduced = hvd.grouped_allreduce([torch.zeros(2), b if rank else a], op=hvd.Adasum)
        assert reduced[0].tolist() == [0.0, 0.0]
        torch.testing.assert_close(reduced[1], 0.9 * a + 0.95 * b)


def test_gradients_flow():
    size = hvd.size()
    rank = hvd.rank()
    x = torch.ones(2 * size, 3, requires_grad=True)
    scale = float(rank + 1)
    for result, expected in (
        (hvd.allreduce(x), (size + 1) / 2),
        (hvd.allreduce(x, op=hvd.Sum), size * (size + 1) / 2),
        (hvd.allgather(x), (size + 1) / 2),
        (hvd.broadcast(x, 0), (size + 1) / 2 * (rank == 0)),
        (hvd.reducescatter(x), None),
        (hvd.reducescatter(x, op=hvd.Sum, prescale_factor=0.5, postscale_factor=2 / size), None),
        (hvd.reducescatter(x, prescale_factor=4.0, postscale_factor=0.25), None),
        (hvd.allreduce(x, prescale_factor=0.5, postscale_factor=4.0), size + 1),
        (hvd.alltoall(x), None),
    ):
        x.grad = None
        (scale * result).sum().backward()
        rows = (
            torch.arange(1.0, size + 1).repeat_interleave(2)
            if expected is None
            else torch.full((2 * size,), float(expected))
        )
        assert torch.equal(x.grad, rows[:, None].expand(-1, 3))


def test_the_gradient_of_reducescatter_has_its_factors():
    x = torch.ones(hvd.size(), requires_grad=True)
    hvd.reducescatter(x, op=hvd.Sum, prescale_factor=2.0, postscale_factor=3.0).sum().backward()
    assert x.grad.tolist() == [6.0 * hvd.size()] * hvd.size()


def test_means_and_factors_of_integers():
    for dtype in (torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64):
        most = torch.iinfo(dtype).max
        x = torch.tensor([most, most - 1], dtype=dtype)
        assert hvd.allreduce(x).tolist() == [most, most - 1]
    x = torch.tensor([2**31 + 2])  # f32 would round it
    assert hvd.allreduce(x, op=hvd.Max, prescale_factor=0.5).tolist() == [2**30 + 1]


def test_operations_without_a_gradient_say_so():
    x = torch.ones(hvd.size(), requires_grad=True)
    for op in (hvd.Min, hvd.Max, hvd.Product):
        for call in (hvd.allreduce, hvd.reducescatter):
            with pytest.raises(ValueError, match=f"op=hvd.{op} has no gradient here"):
                call(x, op=op).sum().backward()


def test_ranks_with_fewer_batches_join():
    size = hvd.size()
    rank = hvd.rank()
    for round_ in range(2):
        steps = [1 + (r + round_) % size for r in range(size)]
        for step in range(steps[rank]):
            active = sum(step < count for count in steps)
            assert hvd.allreduce(torch.ones(3), op=hvd.Sum).tolist() == [active] * 3
            torch.testing.assert_close(
                hvd.allreduce(torch.ones(3)), torch.full((3,), active / size)
            )
        assert hvd.join() == max(range(size), key=lambda r: steps[r])
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == size


def test_only_sums_and_averages_run_after_a_rank_has_joined():
    if hvd.size() == 1:
        return
    if hvd.rank():
        with pytest.raises(hvd.HorovodInternalError, match="rank 0 joined"):
            hvd.allgather(torch.ones(2))
        with pytest.raises(RuntimeError, match="rank 0 joined"):
            hvd.allreduce(torch.ones(2), op=hvd.Max)
        with pytest.raises(RuntimeError, match="rank 0 joined"):
            hvd.broadcast(torch.ones(2), 1)
        sums = hvd.grouped_allreduce([torch.ones(2), torch.ones(3, 1)], op=hvd.Sum)  # these do
        assert [x.unique().item() for x in sums] == [hvd.size() - 1] * 2
    hvd.join(hvd.local_rank())


def test_differences_are_an_error_of_that_call_alone():
    if hvd.size() == 1:
        return
    rank = hvd.rank()
    fine = hvd.allreduce_async(torch.ones(2), name="fine", op=hvd.Sum)
    for tensor in (
        torch.ones(3 + (rank == 1)),
        torch.ones(3, dtype=torch.float64 if rank == 1 else torch.float32),
    ):
        with pytest.raises(
            hvd.HorovodInternalError, match=r"by the name 'allreduce.other'.*rank 1: allreduce"
        ):
            hvd.allreduce(tensor, name="other")
    with pytest.raises(RuntimeError, match="broadcast 0 of.*broadcast 1 of"):
        hvd.broadcast(torch.ones(2), min(rank, 1), name="root")
    assert hvd.synchronize(fine).tolist() == [hvd.size()] * 2


def test_ranks_that_wait_for_each_other_are_told():
    if hvd.size() == 1:
        return
    with pytest.raises(
        RuntimeError, match=r"rank 0: for 'allreduce.mine 0', of which ranks? 1.* did not ask"
    ):
        hvd.allreduce(torch.ones(2), name=f"mine {hvd.rank()}")


REFUSED = {
    "an operation": (lambda: hvd.allreduce(torch.ones(1), op="Median"), "expected hvd.Average"),
    "Adasum of integers": (lambda: hvd.allreduce(torch.tensor([1]), op=hvd.Adasum), "of floats"),
    "Adasum in parts": (
        lambda: hvd.reducescatter(torch.ones(9), op=hvd.Adasum),
        "is for allreduce",
    ),
    "average and op": (
        lambda: hvd.allreduce(torch.ones(1), average=True, op=hvd.Sum),
        "leave out average",
    ),
    "splits": (lambda: hvd.alltoall(torch.ones(3), splits=[7] * hvd.size()), "splits are"),
    "splits that are no integers": (
        lambda: hvd.alltoall(torch.ones(hvd.size()), splits=[1.0] * hvd.size()),
        "splits are",
    ),
    "no tensor": (lambda: hvd.allreduce(0.5), "got float: pass torch.tensor"),
    "a number": (lambda: hvd.allgather(torch.tensor(1.0)), "reshape"),
    "a root": (lambda: hvd.broadcast(torch.ones(1), 99), "root_rank is 99"),
    "names": (
        lambda: hvd.DistributedOptimizer(sgd(), named_parameters=[("a", torch.ones(1))]),
        "lacks 1 parameter",
    ),
    "a name twice": (
        lambda: hvd.DistributedOptimizer(sgd(), named_parameters=[("a", ONE), ("a", ONE)]),
        "twice",
    ),
    "other things": (lambda: hvd.broadcast_parameters("model", 0), "state_dict"),
    "a device": (lambda: hvd.allreduce(torch.ones(1, device="meta")), "a CPU tensor"),
    "compression": (
        lambda: hvd.DistributedOptimizer(sgd(), compression="int9"),
        "expected one of none",
    ),
}
ONE = torch.ones(1, requires_grad=True)


def sgd():
    return torch.optim.SGD([ONE], 0.1)


@pytest.mark.parametrize("case", REFUSED)
def test_invalid_arguments_are_refused(case):
    call, message = REFUSED[case]
    with pytest.raises((ValueError, UsageError), match=message):
        call()


def test_a_pending_name_cannot_be_reused():
    handle = hvd.allreduce_async(torch.ones(1), name="once")
    with pytest.raises(ValueError, match="'allreduce.once' has not ended"):
        hvd.allreduce_async(torch.ones(1), name="once")
    hvd.synchronize(handle)
    other = hvd.allgather_async(torch.ones(1), name="once")  # kinds have names of their own
    hvd.allreduce(torch.ones(1), name="once")
    hvd.synchronize(other)
    hvd.shutdown()
    with pytest.raises(ValueError, match=r"hvd.init\(\) first"):
        hvd.rank()


def test_a_sparse_sum_has_the_entries_of_all_ranks():
    own = torch.eye(hvd.size())[hvd.rank()] * (hvd.rank() + 1)
    total = hvd.synchronize(hvd.sparse_allreduce_async(own.to_sparse(), "sparse", hvd.Sum))
    assert total.to_dense().tolist() == [*range(1, hvd.size() + 1)]


def test_sparse_tensors_are_not_summed_in_place_of_another_operation():
    for op in (hvd.Min, hvd.Max, hvd.Product):
        with pytest.raises(UsageError, match=f"op=hvd.{op} is for dense tensors"):
            hvd.allreduce(torch.ones(2).to_sparse(), op=op)


def test_rows_that_do_not_divide_need_splits():
    if hvd.size() > 1:
        with pytest.raises(UsageError, match=f"alltoall of {hvd.size() + 1} rows needs splits"):
            hvd.alltoall(torch.ones(hvd.size() + 1))


def test_a_function_broadcasts_the_objects_of_its_root():
    last = hvd.size() - 1
    assert hvd.broadcast_object_fn(last)({"rank": hvd.rank()}) == {"rank": last}


def test_an_object_without_a_pickle_is_refused():
    with pytest.raises(UsageError, match="an object of type generator cannot be sent"):
        hvd.allgather_object(x for x in ())


def test_batch_norm_without_running_statistics_uses_all_ranks_samples_in_evaluation_too():
    norm = hvd.SyncBatchNorm(3, track_running_stats=False).eval()
    expected = torch.nn.functional.batch_norm(of_all(4, 3).flatten(0, 1), None, None, training=True)
    torch.testing.assert_close(norm(of_rank(hvd.rank(), 4, 3)), expected.split(4)[hvd.rank()])
    with pytest.raises(ValueError, match=r"expected samples and channels, got shape \(3,\)"):
        norm(torch.ones(3))


def test_a_call_that_its_collective_refuses_fails_alone():
    refused = hvd.allreduce_async(torch.ones(2, dtype=torch.complex64), name="complex", op=hvd.Max)
    other = hvd.allreduce_async(torch.ones(2), name="real", op=hvd.Sum)
    assert hvd.synchronize(other).tolist() == [hvd.size()] * 2
    with pytest.raises(UsageError, match=r"there is no reduction MAX of torch\.complex64"):
        hvd.synchronize(refused)


def test_a_timeout_names_the_awaited_call(monkeypatch):
    def time_out(*arguments):
        raise StallError("too late")

    handle = hvd.allreduce_async(torch.ones(1), name="loss", op=hvd.Sum)
    with monkeypatch.context() as patch:
        patch.setattr(Communicator, "allgather", time_out)
        with pytest.raises(StallError, match=r"in need of 'allreduce\.loss': too late"):
            hvd.synchronize(handle)
    assert hvd.synchronize(handle).item() == hvd.size()

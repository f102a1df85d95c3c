"""A call has three ways: the kernels, Python, and the background thread. Ranks may mix them."""

import functools
import itertools
import threading
from datetime import timedelta

import pytest

torch = pytest.importorskip("torch")
dist = torch.distributed
pytestmark = [
    pytest.mark.promise,
    pytest.mark.mpi(min_size=2),
    pytest.mark.filterwarnings("ignore::FutureWarning"),
]

from hpcai.errors import RankMismatch, UsageError  # noqa: E402
from hpcai.ops import native  # noqa: E402
from hpcai.torch.backend.calls import COMPLETED  # noqa: E402
from hpcai.torch.backend.collectives import HEAD_ELEMENTS  # noqa: E402
from tests.support.call_counts import warm_calls  # noqa: E402

LIMIT = timedelta(minutes=1)
MAX = dist.ReduceOp.MAX


def calls(n, kind=lambda x: x, dtype=torch.float32):
    """Return each collective by name, with its outputs. A rank's part has n elements."""
    size, rank = dist.get_world_size(), dist.get_rank()
    source = torch.Generator().manual_seed(rank)

    def new(length=n):
        return kind(torch.randint(1, 9, [length], generator=source).to(dtype))

    def parts():
        return [new() for _ in range(size)]

    def on_root(tensors):
        return tensors if rank == 1 else None

    def uneven():
        return [new(n * (other + rank)) for other in range(size)]

    splits = [n * (other + rank) for other in range(size)]
    arguments = {
        "all_reduce": (new(), MAX),
        "all_reduce_coalesced": (parts(),),
        "broadcast": (new(), 1),
        "reduce": (new(), 1),
        "all_gather": (parts(), new()),
        "all_gather, uneven": ([new(n * other) for other in range(size)], new(n * rank)),
        "all_gather_into_tensor": (new(size * n), new()),
        "gather": (new(), on_root(parts()), 1),
        "scatter": (new(), on_root(parts()), 1),
        "reduce_scatter": (new(), parts(), MAX),
        "reduce_scatter_tensor": (new(), new(size * n)),
        "all_to_all": (uneven(), uneven()),
        "all_to_all_single": (new(size * n), new(size * n)),
        "all_to_all_single, splits": (new(sum(splits)), new(sum(splits)), splits, splits),
        "barrier": (),
    }
    return {
        name: functools.partial(getattr(dist, name.partition(",")[0]), *given)
        for name, given in arguments.items()
    }


def contents(call):
    leaves = torch.utils._pytree.tree_leaves(call.args)
    return [x.tolist() for x in leaves if torch.is_tensor(x)]


def with_gaps(x):
    return torch.stack([x, x], 1)[:, 0]


def of_inference(x):
    with torch.inference_mode():
        return with_gaps(x)


@pytest.mark.parametrize("n", [3, HEAD_ELEMENTS // 2, HEAD_ELEMENTS])
def test_ranks_may_take_different_ways(world, n):
    """test_like_gloo.py checks the results of plain tensors, which are the reference here."""
    expected = calls(n)
    for call in expected.values():
        call()
    for odd_rank in (0, 1):
        mixed = calls(n, with_gaps) if dist.get_rank() == odd_rank else calls(n)
        for name, call in mixed.items():
            call()
            assert contents(call) == contents(expected[name]), name


@pytest.mark.parametrize("kind", [torch.nn.Parameter, of_inference])
def test_an_asynchronous_call_returns_before_the_other_ranks_join(world, monkeypatch, kind):
    assert world.queue.overlaps != world.comm.shares_memory or not native.is_native()
    monkeypatch.setattr(world.queue, "overlaps", True)
    store = world.get_group_store()
    expected = calls(5)
    for name, call in calls(5, kind).items():
        expected[name]()
        if dist.get_rank():
            store.wait([name], LIMIT)
        elif not tells_of_async_op(name):
            store.set(name, "")
        work = call(async_op=True)
        store.set(name, "")
        work.wait()
        assert contents(call) == contents(expected[name]), name


def tells_of_async_op(name):
    """Return whether this PyTorch passes `async_op` to the backend."""
    return hasattr(dist.AllToAllOptions(), "asyncOp") or name in ("all_reduce", "broadcast")


def test_a_background_call_keeps_the_memory_that_it_was_given(world, monkeypatch):
    monkeypatch.setattr(world.queue, "overlaps", True)
    store = world.get_group_store()
    x = torch.ones(1 << 16)
    gathered = torch.zeros(dist.get_world_size() << 16)
    if dist.get_rank():
        store.wait(["replaced"], LIMIT)
    work = dist.all_gather_into_tensor(gathered, x, async_op=True)
    x.data = torch.zeros(0)
    store.set("replaced", "")
    assert work.get_future().wait()[0] is gathered
    assert gathered.all()


def test_a_call_follows_those_that_another_thread_has_started(world, comm, monkeypatch):
    monkeypatch.setattr(world.queue, "overlaps", True)
    dist.all_reduce(y := torch.ones(4))
    for _ in range(20):
        x = torch.full([4], comm.rank)
        thread = threading.Thread(target=dist.broadcast, args=(x, 1), kwargs={"async_op": True})
        thread.start()
        thread.join()
        dist.all_reduce(y, MAX)
        assert x.tolist() == [1] * 4


def test_a_direct_blocking_call_has_its_outputs(world):
    options = dist.BroadcastOptions()
    options.asyncOp = False
    x = torch.ones(2)
    for _ in range(2):
        assert world.broadcast([x], options).get_future().wait()[0] is x


@pytest.mark.parametrize("kind", [torch.Tensor.clone, with_gaps])
def test_a_rank_without_parts_may_pass_any_dtype(world, comm, kind):
    splits = [3 * (comm.rank == other == 0) for other in range(comm.size)]
    x = kind(torch.empty(0) if comm.rank else torch.arange(3))
    for exchange in (
        lambda out: dist.all_to_all_single(out, x, splits, splits),
        lambda out: dist.all_to_all(list(out.split(splits)), list(x.split(splits))),
    ):
        exchange(out := torch.zeros_like(x))
        assert out.equal(x)


@pytest.mark.parametrize("device", [None, torch.device("cpu")])
def test_coalesced_calls_have_ended_after_their_wait(world, monkeypatch, device):
    monkeypatch.setattr(world.queue, "overlaps", True)
    tensors = [torch.ones(1 << 18), torch.ones(3)]
    with dist._coalescing_manager(device=device, async_ops=True) as manager:
        for x in tensors:
            dist.all_reduce(x)
            assert x[0] == 1
    manager.wait()
    assert all(x.eq(dist.get_world_size()).all() for x in tensors)


@pytest.mark.skipif(not native.is_native(), reason="needs the kernels")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_short_blocking_call_runs_little_python(world, comm, dtype):
    x = torch.ones(2, comm.size).numpy()
    uneven = warm_calls(comm.alltoallv, x[0], [1] * comm.size, out=x[1])
    limits = dict.fromkeys(["scatter", "all_to_all", "all_to_all_single, splits"], uneven + 19)
    others = ("all_reduce_coalesced", "all_gather, uneven", "barrier")
    if dtype == torch.bfloat16:
        others += ("reduce",)  # which is an all-reduce in f32 on more than two ranks
    counts = {name: warm_calls(call) for name, call in calls(64, dtype=dtype).items()}
    most = 9
    if comm.gains_by_rounding:  # one call looks at the dtype, and for 16 bits one at the operation
        most += 1 + (dtype == torch.bfloat16)
    if hasattr(dist.AllToAllOptions(), "asyncOp"):
        excess = {name: count for name, count in counts.items() if count > limits.get(name, most)}
        assert {name: count for name, count in excess.items() if name not in others} == {}


@pytest.mark.parametrize("n", [2, HEAD_ELEMENTS])
def test_a_mismatch_of_tensors_is_reported(world, n):
    is_odd = dist.get_rank() == 1
    for name, call in calls(n).items():
        call()
        if name == "barrier":
            continue
        if name not in ("all_to_all", "all_to_all_single, splits"):  # which send bytes
            with pytest.raises(RankMismatch, match="int32"):
                calls(n, dtype=torch.int32)[name]() if is_odd else call()
        if n < HEAD_ELEMENTS and name != "scatter":  # whose root may choose any sizes
            with pytest.raises(RankMismatch):
                calls(n + 1)[name]() if is_odd else call()
    dist.barrier()


@pytest.mark.parametrize("sizes", [(2, 3), (0, 1), (HEAD_ELEMENTS, HEAD_ELEMENTS + 1)])
def test_a_part_of_another_size_is_its_receivers_error(world, comm, sizes):
    for sent, expected in itertools.permutations(sizes):
        inputs = [torch.ones(sent * ((comm.rank, to) == (0, 1))) for to in range(comm.size)]
        outputs = [torch.ones(expected * ((by, comm.rank) == (0, 1))) for by in range(comm.size)]
        try:
            dist.all_to_all(outputs, inputs)
            assert comm.rank != 1
        except RankMismatch:
            pass
    dist.barrier()


@pytest.mark.parametrize("splits", [[5], [-1, 5], [1, 1]])
def test_splits_must_cover_the_rows(world, comm, splits):
    splits = splits + [0] * (comm.size - 2)
    with pytest.raises(UsageError, match="expected a split size from 0 for each"):
        dist.all_to_all_single(torch.ones(4, 2), torch.ones(4, 2), splits, splits)


@pytest.mark.filterwarnings("ignore:ComplexHalf")
@pytest.mark.parametrize("dtype, value", [(torch.float8_e5m2, -2), (torch.complex32, 2j)])
def test_dtypes_that_numpy_lacks_are_multiplied(world, comm, dtype, value):
    options = dist.ReduceScatterOptions()
    options.reduceOp = dist.ReduceOp.PRODUCT
    x = torch.full([2 * comm.size], value).to(dtype)
    world.reduce_scatter_single(part := torch.empty(2, dtype=dtype), x, options).wait()
    world.allreduce(x, dist.ReduceOp.PRODUCT).wait()
    wide = torch.tensor(value * 1.0).dtype
    assert {*x.to(wide).tolist(), *part.to(wide).tolist()} == {value**comm.size}


def test_a_tensor_is_read_anew_in_each_call(world, comm):
    x = torch.ones(4)
    for length in (4, 4, 100_000, 2):
        x.resize_(length).fill_(1)
        dist.all_reduce(x)
        assert x.tolist() == [comm.size] * length
    x.untyped_storage().resize_(0)
    with pytest.raises(UsageError, match="resize its storage first"):
        dist.all_reduce(x)


def test_a_mode_and_a_replaced_method_still_see_all_reduce(world, monkeypatch):
    seen = []

    class Watching(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            seen.append(function)
            return function(*args, **kwargs or {})

    x = torch.ones(2)
    with Watching():
        dist.all_reduce(x)
    assert dist.all_reduce in seen or not hasattr(dist.distributed_c10d, "has_torch_function")
    monkeypatch.setattr(world, "allreduce", lambda *_: seen.append("method") or COMPLETED)
    dist.all_reduce(x)
    assert (seen[-1], x.tolist()) == ("method", [dist.get_world_size()] * 2)

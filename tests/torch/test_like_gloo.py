"""The law of the backend: each call, with each kind of tensor, leaves what it leaves over Gloo, or
fails where Gloo fails.
"""

import contextlib
import gc
import mmap
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple

import pytest

torch = pytest.importorskip("torch")
dist = torch.distributed
pytestmark = [
    pytest.mark.promise,
    pytest.mark.mpi,
    pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning"),
]

from torch._subclasses import FakeTensorMode  # noqa: E402
from torch.distributed._functional_collectives import AsyncCollectiveTensor  # noqa: E402
from torch.distributed.tensor import DeviceMesh, DTensor  # noqa: E402
from torch.testing._internal.two_tensor import TwoTensor  # noqa: E402
from torch.utils._python_dispatch import TorchDispatchMode  # noqa: E402
from torch.utils._pytree import tree_map_only  # noqa: E402

import hpcai.torch  # noqa: E402
from hpcai.errors import (  # noqa: E402
    IntegrityError,
    LaunchError,
    RankFailed,
    RankMismatch,
    StallError,
    UsageError,
)
from hpcai.torch.backend import progress  # noqa: E402

LENGTHS = (0, 6, 20000)
"""Elements for each rank: none, a short message and a long one."""


class Call(NamedTuple):
    """run(group, outputs, inputs) makes the call.

    outputs, inputs: "one" tensor, a "list" with a tensor for each rank, one "joined" tensor with a
    part for each rank, or "" for none.
    """

    run: Callable
    outputs: str
    inputs: str


def on_root(tensors):
    return tensors if dist.get_rank() == 0 else None


def broadcast(group, outputs, inputs):
    dist.broadcast((on_root(inputs) or outputs)[0], 0, group)


def send_to_next(group, outputs, inputs):
    rank = dist.get_rank()
    ranks = dist.get_world_size()
    if ranks > 1:
        sent = dist.isend(inputs[0], (rank + 1) % ranks, group)
        dist.recv(outputs[0], (rank - 1) % ranks, group)
        sent.wait()


def all_to_all_with_splits(group, outputs, inputs):
    splits = [len(inputs[0]) // group.size()] * group.size()
    dist.all_to_all_single(outputs[0], inputs[0], splits, splits, group)


def all_gather_coalesced(group, outputs, inputs):
    dist.all_gather_coalesced([[output] for output in outputs], inputs, group)


CALLS = {
    "all_reduce": Call(lambda group, out, _: dist.all_reduce(out[0], group=group), "one", ""),
    "all_reduce, async": Call(
        lambda group, out, _: dist.all_reduce(out[0], group=group, async_op=True).wait(), "one", ""
    ),
    "all_reduce, product": Call(
        lambda group, out, _: dist.all_reduce(out[0], dist.ReduceOp.PRODUCT, group), "one", ""
    ),
    "all_reduce_coalesced": Call(
        lambda group, out, _: dist.all_reduce_coalesced(out, group=group), "list", ""
    ),
    "reduce": Call(
        lambda group, out, x: dist.reduce((on_root(out) or [x[0].clone()])[0], 0, group=group),
        "one",
        "one",
    ),
    "broadcast": Call(broadcast, "one", "one"),
    "all_gather": Call(lambda group, out, x: dist.all_gather(out, x[0], group), "list", "one"),
    "all_gather_coalesced": Call(all_gather_coalesced, "list", "one"),
    "all_gather_into_tensor": Call(
        lambda group, out, x: dist.all_gather_into_tensor(out[0], x[0], group), "joined", "one"
    ),
    "gather": Call(lambda group, out, x: dist.gather(x[0], on_root(out), 0, group), "list", "one"),
    "scatter": Call(
        lambda group, out, x: dist.scatter(out[0], on_root(x), 0, group), "one", "list"
    ),
    "reduce_scatter": Call(
        lambda group, out, x: dist.reduce_scatter(out[0], x, group=group), "one", "list"
    ),
    "reduce_scatter_tensor": Call(
        lambda group, out, x: dist.reduce_scatter_tensor(out[0], x[0], group=group), "one", "joined"
    ),
    "all_to_all": Call(lambda group, out, x: dist.all_to_all(out, x, group), "list", "list"),
    "all_to_all_single": Call(
        lambda group, out, x: dist.all_to_all_single(out[0], x[0], group=group), "joined", "joined"
    ),
    "all_to_all_single, splits": Call(all_to_all_with_splits, "joined", "joined"),
    "send and recv": Call(send_to_next, "one", "one"),
}


def made_in_inference_mode(x):
    with torch.inference_mode():
        return x.clone()


def read_only(x):
    """A write to this tensor ends the process."""
    if not x.numel():
        return x
    with tempfile.TemporaryFile() as file:
        file.write(x.numpy().tobytes())
        file.flush()
        return torch.frombuffer(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ), dtype=x.dtype)


class Tagged(torch.Tensor):
    """A subclass with memory of its own."""


class Boxed(torch.Tensor):
    """A subclass without memory, which passes each operator to the tensor within."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, inner):
        boxed = torch.Tensor._make_wrapper_subclass(cls, inner.shape, dtype=inner.dtype)
        boxed.inner = inner
        return boxed

    @classmethod
    def __torch_dispatch__(cls, operator, types, args=(), kwargs=None):
        result = operator(*tree_map_only(cls, lambda x: x.inner, args), **(kwargs or {}))
        return tree_map_only(torch.Tensor, cls, result) if operator.is_view else result


KINDS = {
    "plain": lambda x: x,
    "parameter": torch.nn.Parameter,
    "inference": made_in_inference_mode,
    "with gaps": lambda x: torch.stack([x, x], 1)[:, 0],
    "negative view": lambda x: torch._neg_view(-x),
    "subclass": lambda x: x.as_subclass(Tagged),
    "pending": AsyncCollectiveTensor,
    "wrapper": Boxed,
    "read-only": read_only,
}
"""Each returns a tensor of its kind with the same values.

Gloo gets the plain ones: it misreads some of the others.
"""


def tensors(form, length, seed, dtype=torch.float32):
    ranks = dist.get_world_size()
    source = torch.Generator().manual_seed(100 * seed + dist.get_rank())
    lengths = {"": [], "one": [length], "list": [length] * ranks, "joined": [length * ranks]}[form]
    return [torch.randint(1, 5, (n,), generator=source).to(dtype) for n in lengths]


def values(x):
    return torch.empty(x.shape, dtype=x.dtype).copy_(x.detach()).numpy().tobytes()


def versions(some):
    return [0 if x.is_inference() else x._version for x in some]


def outcome(call, group, outputs, inputs):
    """Return the outputs' values, and whether their versions have changed.

    The inputs must stay as they are.
    """
    inputs_before = [values(x) for x in inputs], versions(inputs)
    versions_before = versions(outputs)
    call.run(group, outputs, inputs)
    assert ([values(x) for x in inputs], versions(inputs)) == inputs_before
    return [values(x) for x in outputs], [
        a != b for a, b in zip(versions(outputs), versions_before, strict=True)
    ]


def over_gloo(name, gloo, outputs, inputs):
    if torch.__version__ < "2.13" and name in ("reduce_scatter", "all_to_all"):
        pytest.skip("this PyTorch's Gloo lacks the call")
    return outcome(CALLS[name], gloo, outputs, inputs)


@pytest.mark.parametrize("name", CALLS)
def test_each_call_with_each_kind_of_tensor(world, gloo, name):
    call = CALLS[name]
    for length in LENGTHS:
        outputs = tensors(call.outputs, length, 0)
        inputs = tensors(call.inputs, length, 1)
        expected, changed = over_gloo(name, gloo, [x.clone() for x in outputs], inputs)
        for kind, make in KINDS.items():
            writable = KINDS["plain"] if kind == "read-only" else make
            got = outcome(
                call,
                world,
                [writable(x.clone()) for x in outputs],
                [make(x.clone()) for x in inputs],
            )
            assert got[0] == expected, (kind, length)
            if length and kind in ("plain", "with gaps", "parameter", "negative view"):
                assert got[1] == changed, (kind, length)


class Operators(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.seen = []

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        if operator.namespace == "c10d":
            self.seen.append(operator)
        return operator(*args, **kwargs or {})


def operators_without_values(call, group, context):
    """Return the operators that an estimator of costs would see, and the kind of any error."""
    shapes = [[x.shape for x in tensors(form, 6, 0)] for form in (call.outputs, call.inputs)]
    try:
        with context(), Operators() as operators:
            call.run(group, *([torch.empty(shape) for shape in some] for some in shapes))
    except Exception as error:
        return operators.seen, type(error)
    return operators.seen, None


@pytest.mark.parametrize("context", [partial(torch.device, "meta"), FakeTensorMode])
@pytest.mark.parametrize("name", CALLS)
def test_a_call_on_meta_or_fake_tensors_sends_nothing(world, gloo, name, context):
    pytest.importorskip("torch.distributed._tools.fake_collectives")
    if dist.get_rank() == 0:  # as an estimate often is
        expected = operators_without_values(CALLS[name], gloo, context)
        assert operators_without_values(CALLS[name], world, context) == expected
        assert expected[0] or world.size() == 1
    x = torch.ones(1)
    dist.all_reduce(x, group=world)
    assert x.item() == world.size()


@pytest.mark.parametrize("name", CALLS)
def test_each_call_within_torch_func(world, name):
    call = CALLS[name]
    outputs = tensors(call.outputs, 5, 0)
    inputs = tensors(call.inputs, 5, 1)

    def loss(weight):
        tracked = [x.clone() for x in outputs]
        call.run(world, tracked, [x.clone() for x in inputs])
        return weight @ torch.cat(tracked)

    gradient = torch.func.grad(loss)(torch.cat(outputs))
    call.run(world, outputs, inputs)
    assert torch.equal(gradient, torch.cat(outputs))


@pytest.mark.parametrize("name", [name for name, call in CALLS.items() if call.inputs])
def test_inputs_may_be_expanded_or_conjugate_views(world, gloo, name):
    call = CALLS[name]
    for length in LENGTHS[1:]:
        outputs = tensors(call.outputs, length, 0)
        inputs = [x[:1].expand(len(x)) for x in tensors(call.inputs, length, 1)]
        expected, _ = over_gloo(
            name, gloo, [x.clone() for x in outputs], [x.contiguous() for x in inputs]
        )
        assert outcome(call, world, [x.clone() for x in outputs], inputs)[0] == expected
        if not name.startswith("reduce_scatter"):
            continue  # torch.distributed refuses them before any backend
        views = [(x * (1 - 1j)).conj() for x in inputs]
        got, _ = outcome(call, world, [x * (1 + 1j) for x in outputs], views)
        assert got == [
            values(torch.frombuffer(output, dtype=torch.float32) * (1 + 1j)) for output in expected
        ]


def check_refused(run, match):
    with pytest.raises(RuntimeError, match=match) as raised:
        run()
    assert isinstance(raised.value, UsageError)


def alone():
    """Return a group of this rank only, in which it is the root: the others would wait for a root
    that refuses.
    """
    return [dist.new_group([rank]) for rank in range(dist.get_world_size())][dist.get_rank()]


def test_other_dtypes_and_sizes_are_refused(world):
    group = alone()
    x = torch.ones(4)
    calls = {
        "all_gather_single": lambda out: group.all_gather_single(out, x),
        "all_gather_single_coalesced": lambda out: group.all_gather_single_coalesced([out], [x]),
        "allgather": lambda out: group.allgather([[out]], [x]),
        "allgather_coalesced": lambda out: group.allgather_coalesced([[out]], [x]),
        "gather": lambda out: group.gather([[out]], [x], dist.GatherOptions()),
        "gather_single": lambda out: group.gather_single(out, x, dist.GatherOptions()),
        "scatter": lambda out: group.scatter([out], [[x]], dist.ScatterOptions()),
        "reduce_scatter": lambda out: group.reduce_scatter([out], [[x]]),
        "reduce_scatter_single": lambda out: group.reduce_scatter_single(out, x),
        "reduce_scatter_single_coalesced": lambda out: group.reduce_scatter_single_coalesced(
            [out], [x]
        ),
        "all_to_all_single": lambda out: group.all_to_all_single(out, x, [], []),
        "all_to_all_single, splits": lambda out: group.all_to_all_single(out, x, [4], [4]),
    }
    for name, call in calls.items():
        for out in (
            torch.zeros(4, dtype=torch.int32),
            torch.zeros(4, dtype=torch.float64),
            torch.zeros(1),
            torch.zeros(5),
        ):
            check_refused(partial(call, out), "expected")
            assert not out.any(), name
        call(out := torch.zeros(4))
        assert out.all(), name
    check_refused(lambda: group.alltoall([x.int()], [x]), "invalid tensor type")
    check_refused(lambda: group.allreduce_coalesced([x, x.int()]), "invalid tensor type")


def test_each_refusal_is_a_runtime_error_and_a_usage_error(world):
    ranks = dist.get_world_size()
    x = torch.ones(2)
    for root in (-1, ranks):
        options = SimpleNamespace(rootRank=root, reduceOp=dist.ReduceOp(dist.ReduceOp.SUM))
        check_refused(partial(world.broadcast, [x], options), "invalid root rank")
        check_refused(partial(world.reduce, [x], options), "invalid root rank")
        check_refused(partial(world.gather, [], [x], options), "invalid root rank")
        check_refused(partial(world.scatter, [x], [], options), "invalid root rank")
        check_refused(partial(world.send, [x], root), "invalid destination rank")
        check_refused(partial(world.recv, [x], root), "invalid source rank")
    check_refused(lambda: world.send([x], 0, -1), "Tag must be nonnegative")
    check_refused(lambda: world.allreduce([x, x]), "one tensor on each rank")
    check_refused(lambda: world.allreduce_coalesced([]), "empty list")
    check_refused(lambda: world.all_gather_single_coalesced([], [x]), "as many outputs as inputs")
    check_refused(lambda: world.alltoall([x] * ranks, [x] * (ranks + 1)), "tensors to send")
    check_refused(lambda: dist.all_reduce(x, dist.ReduceOp.BAND), "no reduction BAND")
    check_refused(
        lambda: dist.all_reduce(x.int(), dist._make_nccl_premul_sum(0.5)), "no reduction PREMUL_SUM"
    )
    check_refused(
        lambda: dist.all_reduce(DTensor.from_local(x, DeviceMesh.from_group(world, "cpu"))),
        "to_local",
    )
    check_refused(lambda: dist.all_reduce(TwoTensor(x, x + 1)), "wraps several")
    if ranks > 1:
        check_refused(
            lambda: dist.all_to_all_single(torch.ones(ranks + 1), torch.ones(ranks + 1)),
            "a multiple of",
        )
        with pytest.raises(RuntimeError, match="ranks disagree") as raised:
            dist.all_reduce(torch.ones(1 + dist.get_rank()))
        assert isinstance(raised.value, RankMismatch)


@pytest.mark.parametrize(
    "error", [StallError, RankMismatch, RankFailed, IntegrityError, LaunchError]
)
def test_errors_of_communication_are_runtime_errors(error):
    assert issubclass(error, RuntimeError)


def test_a_failed_background_call_is_raised_once_and_later_calls_end(world):
    if dist.get_world_size() == 1:
        return
    world.queue.overlaps = True
    x = torch.ones(2)
    minute = timedelta(minutes=1)
    uneven = torch.ones(1 + dist.get_rank())
    failed = dist.all_reduce(uneven, async_op=True)
    later = dist.all_reduce(x, async_op=True)
    with pytest.raises(RankMismatch):
        failed.wait(minute)
    assert later.wait(minute)
    dist.barrier()
    assert x.tolist() == [dist.get_world_size()] * 2
    dist.all_reduce(uneven, async_op=True)
    with pytest.raises(RankMismatch):  # nobody has waited for it
        dist.barrier()


@pytest.mark.parametrize("memory", ["staged", "attached", "symmetric"])
@pytest.mark.parametrize("op", ["SUM", "AVG", "MAX", "PRODUCT"])
def test_reduce_scatter_only_reads_on_each_path(world, memory, op):
    length = 100003
    op = getattr(dist.ReduceOp, op)
    for dtype in (torch.float32, torch.bfloat16, torch.int32):
        (x,) = tensors("joined", length, 0, dtype)
        original = x.clone()
        total = x.clone()
        output = torch.empty(length, dtype=dtype)
        dist.all_reduce(total, op)
        if memory == "symmetric":
            x = hpcai.torch.symmetric_empty(len(x), dtype=dtype).copy_(x)
        limit = world.comm.staged_up_to(1 << 30 if memory == "staged" else 0)
        with limit if world.comm.shares_memory else contextlib.nullcontext():
            dist.reduce_scatter_tensor(output, x, op)
        assert torch.equal(output, total.chunk(dist.get_world_size())[dist.get_rank()])
        assert torch.equal(x, original)


def test_the_profiler_shows_each_call_as_for_gloo(world, gloo):
    def events(call, group):
        with torch.autograd.profiler.profile(record_shapes=True) as profile:
            call.run(group, tensors(call.outputs, 6, 0), tensors(call.inputs, 6, 1))
        named = [
            (*event.name.partition(":")[::2], event.input_shapes)
            for event in profile.function_events
        ]
        operators = sorted(name for prefix, name, _ in named if prefix == "c10d")
        return operators, sorted(
            (name, shapes) for prefix, name, shapes in named if prefix == dist.get_backend(group)
        )

    for name, call in CALLS.items():
        if name.startswith("reduce_scatter"):  # Gloo shows the all-reduces that it makes instead
            assert [name for name, _ in events(call, world)[1]] == ["reduce_scatter"]
        elif torch.__version__ >= "2.13" or name == "all_reduce":
            assert events(call, world) == events(call, gloo), name


# Messages.


def neighbors():
    if dist.get_world_size() == 1:
        pytest.skip("needs two ranks")
    return (dist.get_rank() + 1) % dist.get_world_size(), (
        dist.get_rank() - 1
    ) % dist.get_world_size()


def test_a_shorter_message_fills_the_start_and_any_tag_works(world, gloo):
    to, source = neighbors()
    tags = (2**31 - 1, 2**30, 2**29 - 1, 2**28, 0)
    for group in (world, gloo):
        buffers = [torch.full((3,), -1) for _ in tags]
        works = [
            dist.irecv(buffer, source, group, tag)
            for buffer, tag in zip(buffers, tags, strict=True)
        ]
        works += [
            dist.isend(torch.tensor([tag, dist.get_rank()]), to, group, tag)
            for tag in reversed(tags)
        ]
        for work in works:
            work.wait()
        assert [buffer.tolist() for buffer in buffers] == [[tag, source, -1] for tag in tags]
    twin = 2**31 - 1 - world._p2p._direct_tags
    check_refused(lambda: dist.isend(torch.ones(1), to, tag=twin), "cannot tell the tags")


@pytest.mark.parametrize("polls", [False, True])
def test_a_longer_message_is_the_error_of_its_own_handle(world, polls):
    to, source = neighbors()
    received = dist.irecv(torch.ones(1), source)
    dist.send(torch.ones(2), to)
    for timeout in (timedelta(minutes=polls), None):
        with pytest.raises(RankMismatch, match="a longer message came"):
            received.wait(timeout)
    assert not received.is_success()
    assert isinstance(received.exception(), RankMismatch)


def test_the_timeout_of_a_receive_is_a_runtime_error_that_names_the_source(world):
    neighbors()
    group = dist.new_group()
    work = None
    if dist.get_rank() == 0:
        group.set_timeout(timedelta(milliseconds=50))
        work = dist.irecv(x := torch.zeros(1), 1, group)
        with pytest.raises(RuntimeError, match="in a receive from rank 1"):
            work.wait()
    dist.barrier()
    if dist.get_rank() == 1:
        dist.send(torch.ones(1), 0, group)
    if work:
        assert work.wait(timedelta(minutes=1))
        assert x.item() == 1


def wait_in_the_store(gloo):
    store = dist.distributed_c10d._get_default_store()
    store.set(f"arrived {dist.get_rank()}", "")
    store.wait([f"arrived {rank}" for rank in range(dist.get_world_size())], timedelta(minutes=1))


WAITS = {
    "store": wait_in_the_store,
    "monitored_barrier": lambda gloo: dist.monitored_barrier(timeout=timedelta(minutes=1)),
    "new_group": lambda gloo: dist.new_group(),
    "future of another backend": lambda gloo: (
        dist.all_reduce(torch.ones(1), group=gloo, async_op=True).get_future().wait()
    ),
}


def check_message_moves(wait, waiting_side):
    """Rank 0 has a long message in flight when it begins the wait, which rank 1 reaches only after
    the message has ended.
    """
    x = torch.full((1 << 21,), float(dist.get_rank()))
    work = None
    if dist.get_rank() == 0:
        work = (dist.irecv if waiting_side == "receiver" else dist.isend)(x, 1)
    dist.barrier()
    if dist.get_rank() == 1:
        (dist.isend if waiting_side == "receiver" else dist.irecv)(x, 0).wait(timedelta(minutes=1))
    wait()
    if work:
        work.wait()
    assert dist.get_rank() > 1 or (x == (waiting_side == "receiver")).all()


@pytest.mark.parametrize("waiting_side", ["receiver", "sender"])
@pytest.mark.parametrize("wait", WAITS)
def test_messages_move_in_every_wait(world, gloo, wait, waiting_side):
    neighbors()
    check_message_moves(partial(WAITS[wait], gloo), waiting_side)


def test_messages_move_in_monitored_barrier_if_mpi_serves_one_thread(world, monkeypatch):
    neighbors()
    monkeypatch.setattr(progress, "_start_thread", lambda MPI: False)
    monkeypatch.setattr(progress, "IDLE_POLLS", 0)  # a thread of earlier tests goes to sleep
    end = time.monotonic() + 60
    while progress._awake.is_set() and time.monotonic() < end:
        time.sleep(0.01)
    check_message_moves(partial(WAITS["monitored_barrier"], None), "receiver")


def test_a_message_outlives_its_handle_and_is_then_released(world):
    to, source = neighbors()
    dist.isend(torch.full((1 << 18,), 1.0 + dist.get_rank()), to)
    gc.collect()
    dist.recv(x := torch.empty(1 << 18), source)
    assert x.unique().tolist() == [1 + source]
    end = time.monotonic() + 60
    while progress.in_flight:
        assert time.monotonic() < end
        time.sleep(0.01)


# DistributedDataParallel.

HOOKS = {
    "no hook": lambda net: None,
    "built-in": lambda net: net._register_builtin_comm_hook(dist.BuiltinCommHookType.ALLREDUCE),
    "built-in FP16": lambda net: net._register_builtin_comm_hook(
        dist.BuiltinCommHookType.FP16_COMPRESS
    ),
    "none": lambda net: hpcai.torch.hook(net),
    "fp16": lambda net: hpcai.torch.hook(net, "fp16", smallest=1),
    "int8": lambda net: hpcai.torch.hook(net, "int8", smallest=1),
}


def gradients_under_join(group, hook, by_initial_size):
    """Rank r has 2r + 1 batches."""
    net = torch.nn.parallel.DistributedDataParallel(
        torch.nn.Linear(300, 1, bias=False), process_group=group
    )
    HOOKS[hook](net)
    gradients = []
    with net.join(divide_by_initial_world_size=by_initial_size):
        for step in range(2 * dist.get_rank() + 1):
            net.zero_grad()
            net(torch.full((300,), 1.0 + step + dist.get_rank())).backward()
            gradients.append(net.module.weight.grad.clone())
    return torch.stack(gradients)


@pytest.mark.parametrize("by_initial_size", [True, False])
@pytest.mark.parametrize("hook", HOOKS)
def test_gradients_of_uneven_inputs(world, gloo, hook, by_initial_size):
    """hpcai's hooks stand in for no hook."""
    expected = gradients_under_join(
        gloo, hook if hook.startswith("built-in") else "no hook", by_initial_size
    )
    for uses_thread in (world.queue.overlaps, True):
        world.queue.overlaps = uses_thread
        torch.testing.assert_close(
            gradients_under_join(world, hook, by_initial_size), expected, rtol=0.01, atol=0
        )


def test_the_hook_shows_in_the_profiler(world):
    net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1, bias=False))
    hpcai.torch.hook(net)
    with torch.autograd.profiler.profile(record_shapes=True) as profile:
        net(torch.ones(3)).backward()
    assert [
        event.input_shapes for event in profile.function_events if event.name == "hpcai:all_reduce"
    ] == [[[3]]]


# Horovod's calls.


@pytest.mark.parametrize("length", LENGTHS[1:])
@pytest.mark.parametrize("kind", KINDS)
def test_horovods_calls_take_each_kind_of_tensor(horovod, kind, length):
    import hpcai.torch.horovod as hvd

    def broadcast_fused(x):
        x = x if hvd.rank() == 0 else torch.empty(x.shape)
        handles = [hvd.broadcast_async_(tensor, 0) for tensor in (x, torch.ones(1))]
        for handle in handles:
            hvd.synchronize(handle)
        return x

    reading = [
        hvd.allreduce,
        hvd.allgather,
        hvd.alltoall,
        hvd.reducescatter,
        lambda x: hvd.broadcast(x, 0),
        broadcast_fused,
    ]
    writing = [
        hvd.allreduce_,
        partial(hvd.allreduce_, prescale_factor=2),
        partial(hvd.allreduce_, op=hvd.Adasum),
    ]
    plain = torch.arange(1.0 * length * hvd.size()) + hvd.rank()
    for call in reading + ([] if kind == "read-only" else writing):
        x = KINDS[kind](plain.clone())
        before = versions([x])
        assert values(call(x)) == values(call(plain.clone()))
        assert versions([x]) == before
        assert call in writing or values(x) == values(plain)

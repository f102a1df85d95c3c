"""DDP's buckets: symmetric by default, in the order of the backward pass, and in 16 bits."""

import contextlib
import copy
import gc
import os
import pickle
import weakref
from unittest import mock

import numpy as np
import pytest

torch = pytest.importorskip("torch")
dist = torch.distributed

from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

import hpcai.torch  # noqa: E402
from hpcai.comm.transport.shared_memory import mapping  # noqa: E402
from hpcai.common import patches  # noqa: E402
from hpcai.torch.gradients import hooks, shared_buckets, symmetric  # noqa: E402

pytestmark = [pytest.mark.promise, pytest.mark.mpi]


@pytest.fixture
def new_model(world):
    """Makes a model of 4 MiB as under `hpcai torch`."""
    shared_buckets.install()
    yield lambda **options: DistributedDataParallel(torch.nn.Linear(1024, 1024), **options)
    patches.undo("symmetric buckets")


def gradient(model, factor=1):
    model.zero_grad()
    model(torch.full((1, 1024), 12.0 * factor * dist.get_rank())).sum().backward()
    return model.module.weight.grad


def mean():
    return 6 * (dist.get_world_size() - 1)


@pytest.mark.parametrize("has_room", [True, False])
def test_buckets_are_symmetric_where_there_is_room(world, new_model, monkeypatch, has_room):
    memory = world.comm.dispatch.node_memory
    if memory and not has_room:
        monkeypatch.setattr(memory, "empty", lambda *_: None)
    model = new_model(gradient_as_bucket_view=True)
    hpcai.torch.hook(model)
    for _ in range(3):
        assert (gradient(model) == mean()).all()
    if memory and symmetric.CAN_MOVE:
        assert (memory.addresses(model.module.weight.grad.numpy()) is not None) == has_room


@pytest.fixture
def shared_mib(world):
    """Returns how much memory the test's symmetric arrays take, for each rank of the node."""
    memory = world.comm.dispatch.node_memory
    if not world.comm.shares_memory or not symmetric.CAN_MOVE:
        pytest.skip("needs one node, and a PyTorch that can move buckets")
    gc.collect()
    earlier = set(memory.blocks)

    def measure():
        dist.barrier()
        blocks = [block for number, block in memory.blocks.items() if number not in earlier]
        sectors = sum(os.fstat(mapping.descriptor(block.memory)).st_blocks for block in blocks)
        dist.barrier()
        return 512 * sectors / memory.transport.size / 2**20

    with mock.patch.object(memory.pool, "dropped", set()):  # no earlier block is used again
        yield measure


@pytest.mark.parametrize(
    "option, unsynchronized",
    [("", 0), ("", 3), ("static_graph", 0), ("find_unused_parameters", 2)],
)
def test_the_last_buckets_are_shared_and_go_with_their_model(
    world, new_model, shared_mib, option, unsynchronized
):
    model = new_model(**{option: True} if option else {})
    for step in range(unsynchronized + 4):
        with model.no_sync() if step < unsynchronized else contextlib.nullcontext():
            gradient(model)
    assert shared_mib() >= 4
    with mock.patch.object(hooks, "array", wraps=hooks.array) as reduced:
        kept = gradient(model)
    assert all(world.comm.addresses(hooks.array(*call.args)) for call in reduced.call_args_list)
    del model, reduced
    gc.collect()
    assert shared_mib() == 0
    assert (kept == mean()).all()


def test_ranks_free_the_models_of_a_sweep_at_different_times(world, new_model, shared_mib):
    blocks = world.comm.dispatch.node_memory.blocks
    counts = []
    for _ in range(4):
        model = new_model()
        for step in range(3):
            if step == dist.get_rank() % 3:
                gc.collect()
            assert (gradient(model, step) == step * mean()).all()
        counts.append(len(blocks))
    assert counts[-1] <= counts[1]
    del model
    gc.collect()
    assert shared_mib() == 0


def test_a_view_outlives_its_model(new_model, shared_mib):
    model = new_model(gradient_as_bucket_view=True)
    hpcai.torch.hook(model)
    for _ in range(3):
        view = gradient(model)
    del model
    gc.collect()
    assert shared_mib() >= 4
    assert (view == mean()).all()
    del view
    assert shared_mib() == 0


@contextlib.contextmanager
def forked(check):
    """Forks a child, which calls `check` after the body."""
    reading, writing = os.pipe()
    if not (child := os.fork()):
        try:
            os.close(writing)
            os.read(reading, 1)
            os._exit(int(not check()))
        finally:
            os._exit(2)
    os.close(reading)
    try:
        yield
    finally:
        os.close(writing)
    assert os.waitpid(child, 0)[1] == 0


@pytest.mark.parametrize("is_hooked", [False, True])
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_keeps_its_gradients(new_model, is_hooked):
    model = new_model(gradient_as_bucket_view=True)
    if is_hooked:
        hpcai.torch.hook(model)
    for _ in range(3):
        gradient(model)
    views = [model.module.weight.grad.numpy()]
    expected = mean()
    with forked(lambda: np.all(views[0] == expected)):
        if not is_hooked:  # else the program has asked to share them
            gradient(model, 2)
        del model
        views.clear()
        gc.collect()


def test_a_program_keeps_its_gradients_and_copies_its_model(new_model):
    model = new_model()
    kept = [gradient(model, step).detach_() for step in range(4)]
    assert [x.unique().item() for x in kept] == [step * mean() for step in range(4)]
    for twin in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        assert (gradient(twin) == mean()).all()
    reducer = weakref.ref(model.reducer)
    del model
    gc.collect()
    assert reducer() is None


@pytest.mark.parametrize("steps_before", [0, 2])
def test_the_programs_own_hook_takes_over_once(new_model, steps_before):
    model = new_model()
    for _ in range(steps_before):
        gradient(model)
    model.register_comm_hook(None, noop_hook)
    assert (gradient(model) == 12 * dist.get_rank()).all()
    with pytest.raises(RuntimeError, match="only be called once"):
        model.register_comm_hook(None, noop_hook)


@pytest.mark.parametrize("name", ["ALLREDUCE", "FP16_COMPRESS"])
def test_a_built_in_hook_is_accepted(new_model, name):
    model = new_model()
    model._register_builtin_comm_hook(getattr(dist.BuiltinCommHookType, name))
    assert (gradient(model) == mean()).all()


@pytest.mark.mpi(min_size=2)
def test_the_built_in_all_reduce_divides_by_all_ranks_under_join(new_model):
    model = new_model()
    model._register_builtin_comm_hook(dist.BuiltinCommHookType.ALLREDUCE)
    with model.join(divide_by_initial_world_size=False):
        means = [gradient(model).unique().item() for _ in range(2 if dist.get_rank() else 1)]
    assert set(means) == {mean()}


def test_ranks_run_out_of_data_while_the_buckets_move(new_model):
    model = new_model()
    with model.join():
        for _ in range(3 if dist.get_rank() else 1):
            assert (gradient(model) == mean()).all()


def test_an_array_of_a_gradient_stays_valid(new_model):
    model = new_model(gradient_as_bucket_view=True, find_unused_parameters=True)
    kept = gradient(model).numpy()
    hpcai.torch.hook(model)
    gradient(model, 2)
    assert (kept == 2 * mean()).all()


@pytest.mark.mpi(min_size=2)
def test_a_message_passes_while_the_buckets_move(new_model):
    model = new_model()
    for _ in range(2):
        x = torch.ones(1, 1024, requires_grad=True)
        loss = model(2 * x).sum()
        if dist.get_rank() == 0:
            x.register_hook(lambda _: dist.send(torch.ones(1), 1))
        elif dist.get_rank() == 1:
            dist.recv(torch.empty(1), 0)
        loss.backward()
    assert (gradient(model) == mean()).all()


class LateStem(torch.nn.Module):
    """Declares its first layer last."""

    def __init__(self):
        super().__init__()
        self.blocks = torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(6)))
        self.stem = torch.nn.Linear(64, 64)

    def forward(self, x):
        return self.blocks(self.stem(x)).square().sum()


def test_compression_follows_the_backward_pass_and_resumes(world):
    model = DistributedDataParallel(LateStem(), bucket_cap_mb=1 / 64)
    with mock.patch.object(world.queue, "overlaps", True):
        hook = hpcai.torch.hook(model, "powersgd:2")
        started = []
        model.module.stem.weight.register_hook(lambda _: started.append(len(hook._started)))

        def step(seed):
            torch.manual_seed(seed + dist.get_rank())
            model.zero_grad()
            model(torch.randn(8, 64)).backward()
            return [parameter.grad.tolist() for parameter in model.parameters()]

        step(0)
        step(1)
        assert started == [0, 6]
        saved = copy.deepcopy(hook.state_dict())
        expected = [step(2), step(3)]
        hook.load_state_dict(saved)
        assert [step(2), step(3)] == expected


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_ranks_may_mix_the_ways_of_a_16_bit_mean(world, dtype):
    size = dist.get_world_size()
    for is_async in (False, False, dist.get_rank() == 0):
        x = torch.full((size << 16,), 49152, dtype=dtype)
        part = torch.empty(1 << 16, dtype=dtype)
        dist.reduce_scatter(part, list(x.chunk(size)), dist.ReduceOp.AVG, async_op=is_async)
        dist.all_reduce(x, dist.ReduceOp.AVG, async_op=is_async)
        dist.barrier()
        assert x.unique().tolist() == part.unique().tolist() == [49152]

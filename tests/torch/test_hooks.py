"""Compression of DistributedDataParallel's gradients, and what outlives a run of it."""

import copy
import io

import numpy as np
import pytest

torch = pytest.importorskip("torch")
dist = torch.distributed

import hpcai.torch  # noqa: E402
from hpcai.comm import threads  # noqa: E402
from hpcai.errors import CheckpointError, UsageError  # noqa: E402
from hpcai.reduce import (  # noqa: E402
    ErrorFeedbackState,
    advice,
    codec_table,
)
from hpcai.torch.gradients import compressed, symmetric  # noqa: E402
from tests.support.collectives import in_place  # noqa: E402
from tests.support.nodes import on_nodes  # noqa: E402
from tests.support.pytorch.training import data_parallel, parameters, train  # noqa: E402
from tests.support.reduce.trials import watch_cores  # noqa: E402

CODECS = (
    "none",
    "bf16",
    "fp16",
    "fp8",
    "int8",
    "int4",
    "sign",
    "int8sum",
    "dynamiq",
    "topk:0.1",
    "randomk:0.1",
    "powersgd:2",
    "reproducible",
)


def started(world, how, **options):
    net = data_parallel(world, gradient_as_bucket_view=True)
    return (
        net,
        hpcai.torch.hook(net, how, smallest=100, **options),
        torch.optim.SGD(net.parameters(), 0.05, 0.9),
    )


@pytest.mark.promise
@pytest.mark.mpi
@pytest.mark.parametrize("how", CODECS)
def test_ranks_stay_equal_and_a_resumed_run_goes_on_bit_for_bit(world, how):
    net, hook, optimizer = started(world, how)
    train(net, steps=range(3), optimizer=optimizer)
    saved = copy.deepcopy((net.module.state_dict(), optimizer.state_dict(), hook.state_dict()))
    expected = train(net, steps=range(3, 6), optimizer=optimizer)
    of_all = [None] * dist.get_world_size()
    dist.all_gather_object(of_all, expected.numpy().tobytes())
    assert len(set(of_all)) == 1
    net, hook, optimizer = started(world, how)
    net.module.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])
    hook.load_state_dict(saved[2])
    assert torch.equal(train(net, steps=range(3, 6), optimizer=optimizer), expected)


@pytest.mark.mpi
def test_without_the_search_for_nan_training_keeps_its_bits(world, monkeypatch):
    expected = train(started(world, "fp8")[0])
    monkeypatch.delattr("hpcai.reduce.engine.gradient_means.can_compress")
    assert torch.equal(train(started(world, "fp8", check_finite=False)[0]), expected)


@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.parametrize("value", [np.inf, np.nan])
@pytest.mark.filterwarnings("ignore:invalid value:RuntimeWarning")
@pytest.mark.parametrize("how", CODECS)
def test_a_gradient_that_overflows_on_one_rank_leaves_nothing_in_later_steps(how, value, ranks):
    def program(comm, overflows):
        weight = torch.empty(40, 30)
        reducers = compressed.ParameterReducers(
            lambda: comm, {weight: "weight"}, compressed.by_name(how, ranks), 0
        )
        first, *later = np.random.default_rng(comm.rank).standard_normal((3, 1200), np.float32)
        if overflows:
            first[:600] = value if comm.rank == 1 else 1
            reducers.reduce(first, [weight])
            assert not np.isfinite(first).all()
        for x in later:
            reducers.reduce(x, [weight])
        return np.array(later).tolist()

    assert threads.run(ranks, program, True) == threads.run(ranks, program, False)


@pytest.mark.promise
@pytest.mark.mpi
def test_compressed_runs_come_near_the_exact_one(world):
    exact = train(data_parallel(world), optimizer=None)
    net, _, _ = started(world, "int8")
    begin = parameters(data_parallel(world))
    assert (
        0 < (train(net) - exact).norm() < 0.2 * (exact - begin).norm() or dist.get_world_size() == 1
    )


@pytest.mark.promise
@pytest.mark.mpi
def test_buckets_move_into_memory_that_ranks_share(world):
    net, _, optimizer = started(world, "none")
    train(net, steps=range(3), optimizer=optimizer)
    assert symmetric.CAN_MOVE or torch.__version__ < "2.13"
    where = [world.comm.addresses(p.grad.numpy()) for p in net.parameters()]
    assert all(
        (addresses is not None) == (world.comm.shares_memory and symmetric.CAN_MOVE)
        for addresses in where
    )


@pytest.mark.promise
@pytest.mark.mpi
def test_a_hook_compresses_alike_over_another_backend(world, gloo):
    ours, theirs = (train(started(group, "int8")[0]) for group in (world, gloo))
    assert torch.allclose(ours, theirs, atol=1e-6)


@pytest.mark.promise
@pytest.mark.mpi
def test_a_hook_refuses_invalid_arguments(world):
    with pytest.raises(UsageError, match="one of none"):
        hpcai.torch.hook(data_parallel(world), "int9")
    net, hook, _ = started(world, "int8")
    with pytest.raises(UsageError, match="hook"):
        hpcai.torch.hook(net)
    with pytest.raises(CheckpointError, match="'nobody'"):
        hook.load_state_dict({"nobody": []})


@pytest.mark.parametrize("how", ["int8", "int4", "topk:0.1", "powersgd:2"])
@pytest.mark.parametrize("before, after", [(2, 1), (2, 3), (3, 2), (4, 3)])
def test_the_total_residual_survives_another_number_of_ranks(how, before, after):
    """One more exact mean would deliver the mean over ranks of the residuals; that mean must not
    change.
    """
    n = 5000

    def program(comm):
        reducer = codec_table.by_name(how, comm.size, places=[(0, (50, 100))])
        rng = np.random.default_rng(comm.rank)
        state = reducer.init(np.zeros(n, np.float32))
        delivered = np.zeros(n)
        submitted = np.zeros(n)
        for _ in range(3):
            x = rng.normal(size=n).astype(np.float32)
            submitted += x
            done = reducer.reduce(x, comm, state)
            state = done.state
            delivered = delivered + done.mean
        return compressed.to_state_dict(state), delivered, submitted

    results = threads.run(before, program)
    residual = np.mean([submitted for _, _, submitted in results], 0) - results[0][1]
    template = codec_table.by_name(how, after, places=[(0, (50, 100))]).init(
        np.zeros(n, np.float32)
    )
    state = compressed.from_state_dicts(template, [state for state, _, _ in results], 0, after)
    np.testing.assert_allclose(state.memory, residual, atol=1e-4)
    with pytest.raises(CheckpointError, match="another compression"):
        compressed.from_state_dicts((template,), [state for state, _, _ in results], 0, after)


def reduced_on_nodes(hosts, saved, steps, name="int4", is_own=False):
    """Return the state_dict after these steps, and what the steps left out: the exact means minus
    the delivered ones. is_own: whether the reducers come from a user's function.
    """
    weight = torch.zeros(60_000)

    def program(comm):
        factory = compressed.by_name(name, comm.size)
        reducers = compressed.ParameterReducers(
            lambda: comm, {weight: "w"}, factory.__call__ if is_own else factory, 1
        )
        reducers.load_state_dict(saved)
        left_out = np.zeros(len(weight))
        for step in steps:
            x = np.random.default_rng([comm.rank, step]).standard_normal(len(weight), np.float32)
            left_out += in_place(comm.allreduce, x.astype(np.float64), "mean")
            reducers.reduce(x, [weight])
            left_out -= x
        state = reducers.state_dict()
        residuals = np.zeros((12, len(weight)), np.float32)
        for x in residuals:  # means of zeros deliver them
            reducers.reduce(x, [weight])
        return state, left_out, residuals.sum(0)

    state, left_out, residual = on_nodes(hosts, program)[0]
    file = io.BytesIO()
    torch.save(state, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True), left_out, residual


def test_a_state_dict_has_one_residual_for_each_node_and_continues_bit_for_bit():
    saved, _, _ = reduced_on_nodes("aaabbcc", {}, range(2))
    assert sum(len(state["values"]) for state in saved["w"]) <= 3 * 60_000
    assert (
        reduced_on_nodes("aaabbcc", saved, [2])[2].tobytes()
        == reduced_on_nodes("aaabbcc", {}, range(3))[2].tobytes()
    )


@pytest.mark.parametrize(
    "before, after",
    [
        ("aabbcc", "aaaaaa"),
        ("aaaaaa", "abcabc"),
        ("aabbcc", "aaabbb"),
        ("aabbcc", "aab"),
        ("aaa", "aabbcc"),
    ],
)
@pytest.mark.parametrize("name", ["int4", "dynamiq:4"])
@pytest.mark.parametrize("was_own, is_own", [(False, False), (True, False), (True, True)])
def test_the_total_residual_survives_another_layout(before, after, name, was_own, is_own):
    saved, left_out, _ = reduced_on_nodes(before, {}, range(2), name, was_own)
    _, also_left_out, residual = reduced_on_nodes(after, saved, [2], name, is_own)
    np.testing.assert_allclose(residual, left_out + also_left_out, atol=1e-5)


@pytest.mark.promise
@pytest.mark.mpi
def test_ranks_may_run_out_of_data(world):
    net = data_parallel(world, gradient_as_bucket_view=True)
    hpcai.torch.hook(net)
    with net.join():
        for x in torch.ones(3 + dist.get_rank(), 2, next(net.parameters()).shape[1]):
            net(x).sum().backward()
    assert all(parameter.grad.isfinite().all() for parameter in net.parameters())


@pytest.mark.promise
@pytest.mark.mpi
@pytest.mark.slow
def test_gradients_of_each_dtype_become_the_mean_of_the_ranks(world):
    for dtype in (torch.float16, torch.bfloat16, torch.float32, torch.float64):
        for how in ("none", "bf16"):
            net = torch.nn.parallel.DistributedDataParallel(
                torch.nn.Linear(8, 1, bias=False, dtype=dtype), process_group=world
            )
            hpcai.torch.hook(net, how, smallest=1)
            net(torch.full((1, 8), 2.0 * dist.get_rank() + 1, dtype=dtype)).sum().backward()
            assert net.module.weight.grad[0].tolist() == pytest.approx(
                [dist.get_world_size()] * 8, rel=0.01
            ), (dtype, how)


class Sums(torch.nn.Module):
    def __init__(self, *dtypes, size=300_000):
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.ones(size, dtype=dtype) for dtype in dtypes)

    def forward(self, factor, first=0):
        return sum((factor * weight).real.sum() for weight in list(self.weights)[first:])


@pytest.mark.promise
@pytest.mark.mpi
@pytest.mark.parametrize("uses_thread", [False, True])
@pytest.mark.parametrize("how", [None, "int8"])
def test_unusual_buckets_get_their_means(world, how, uses_thread, monkeypatch):
    monkeypatch.setattr(world.queue, "overlaps", uses_thread)
    cases = [
        (Sums(torch.float32, torch.bfloat16, torch.float64), {"static_graph": True}, 0),
    ]
    if torch.__version__ >= "2.13":  # 2.6 gives a hook only half of a complex bucket
        cases.append((Sums(torch.float32, torch.complex64), {}, 0))
    if torch.__version__ >= "2.8":
        skipping = {"find_unused_parameters": True, "skip_all_reduce_unused_params": True}
        cases.append((Sums(*[torch.float32] * 3), skipping, 2))
    for module, options, first in cases:
        net = torch.nn.parallel.DistributedDataParallel(module, bucket_cap_mb=1, **options)
        hpcai.torch.hook(net, how)
        for _ in range(3):
            net.zero_grad()
            net(2 * dist.get_rank() + 1, first).backward()
            for weight in list(module.weights)[first:]:
                assert (weight.grad - dist.get_world_size()).abs().max() < 0.02, options


@pytest.mark.promise
@pytest.mark.mpi
def test_the_residuals_of_another_shape_are_refused(world):
    short, long = (
        torch.nn.parallel.DistributedDataParallel(Sums(torch.float32, size=size))
        for size in (2000, 3000)
    )
    hook = hpcai.torch.hook(short, "int8")
    short(1).backward()
    with pytest.raises(CheckpointError, match=r"shape \[3000\], got \[2000\]"):
        hpcai.torch.hook(long, "int8").load_state_dict(hook.state_dict())


def test_a_saved_residual_of_another_size_or_kind_is_refused():
    initial = np.zeros(4, np.float32)
    chunk = {"size": 4, "start": 1, "values": torch.tensor([2.0, 3.0])}
    assert compressed.from_state_dicts(initial, [chunk], 0, 1).tolist() == [0, 2, 3, 0]
    for saved in (chunk | {"size": 5}, torch.zeros(5), 7):
        with pytest.raises(CheckpointError):
            compressed.from_state_dicts(initial, [saved], 0, 1)


def test_the_ranks_of_a_node_share_the_tensors_of_a_state_dict():
    weight = torch.zeros(200_000)

    def program(comm):
        reducers = compressed.ParameterReducers(
            lambda: comm, {weight: "w"}, compressed.by_name("int8", comm.size), 1
        )
        reducers.reduce(
            np.random.default_rng(comm.rank).standard_normal(len(weight), np.float32), [weight]
        )
        return reducers.state_dict()["w"][0]["values"]

    residuals = on_nodes("abab", program)
    assert residuals[0].any()
    assert all(torch.equal(residual, residuals[0]) for residual in residuals)
    residuals[0][0] = 99
    assert [float(residual[0]) == 99 for residual in residuals] == [True, False, True, False]


@pytest.mark.parametrize("ranks", [2, 3])
def test_a_state_without_the_factor_of_a_convolution_loads(ranks):
    x = np.zeros(288, np.float32)
    initial = compressed.by_name("powersgd:2", ranks)("w", (8, 4, 3, 3)).init(x)
    for saved in ({"memory": torch.zeros(288), "inner": ()}, compressed.to_state_dict(initial)):
        state = compressed.from_state_dicts(initial, [saved] * 2, 0, ranks)
        np.testing.assert_array_equal(state.inner.reshaped, initial.inner.reshaped)


def test_the_stripes_of_a_residual_are_stored_without_the_zeros_between():
    residual = np.tile(np.float32([0] * 20_000 + [1, 0, 2]), 3)
    stored = compressed._trimmed(residual)
    assert len(stored["values"]) == 9
    assert np.array_equal(compressed._untrimmed(residual, stored), residual)


@pytest.mark.promise
@pytest.mark.parametrize("hosts", ["aaa", "aab", "abab"])
@pytest.mark.parametrize("is_own", [False, True])
def test_a_stored_state_with_owners_of_chunks_loses_nothing(hosts, is_own):
    def state(rank):
        owed = {"size": 60_000, "start": 20_000 * rank, "values": torch.full((20_000,), 0.5)}
        return {"memory": torch.ones(60_000), "inner": {"first": 0, "second": 0, "owed": owed}}

    saved = {"w": list(map(state, range(3)))}
    _, left_out, residual = reduced_on_nodes(hosts, saved, [0], is_own=is_own)
    np.testing.assert_allclose(residual, left_out + 1.5, atol=1e-5)


def test_a_stored_state_with_owners_of_chunks_loads_within_a_composed_state():
    scattered = {"first": 7, "second": 3, "owed": torch.full((4,), 0.5)}
    initial = (0, ErrorFeedbackState(np.zeros(4, np.float32), 0))
    saved = (9, {"memory": torch.ones(4), "inner": scattered})
    without_feedback, state = compressed.from_state_dicts(
        (0, initial), [(scattered, saved)] * 2, 0, 2
    )
    steps, (residual, calls) = state
    assert (without_feedback, steps, calls, residual.tolist()) == (7, 9, 7, [2] * 4)


def sharded_gradient(compress, dtype=torch.float32, divisor=None):
    """Return the full gradient of a sharded layer after a step, and after the same step resumed."""
    from torch.distributed import fsdp

    torch.manual_seed(0)
    net = fsdp.fully_shard(torch.nn.Linear(97, 101), mp_policy=fsdp.MixedPrecisionPolicy(dtype))
    if not hasattr(net, "set_custom_reduce_scatter"):
        pytest.skip("this PyTorch has no custom reduce-scatter")
    if divisor:
        net.set_gradient_divide_factor(divisor)
    hook = compress and hpcai.torch.hook(net, compress)
    x = torch.randn(4, 97, generator=torch.Generator().manual_seed(dist.get_rank()))

    def step():
        net.zero_grad()
        net(x).square().sum().backward()
        return net.weight.grad.full_tensor()

    step()
    state = hook and hook.state_dict()
    gradient = step()
    if hook:
        hook.load_state_dict(state)
    return gradient, step()


@pytest.mark.promise
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("options", [{}, {"dtype": torch.bfloat16}, {"divisor": 8.0}])
def test_a_sharded_model_gets_rounded_means_and_resumes_bit_for_bit(world, options, monkeypatch):
    exact, _ = sharded_gradient(None, **options)
    for compress in ("int8", "fp8"):
        gradient, resumed = sharded_gradient(compress, **options)
        assert 0.001 < (gradient - exact).norm() / exact.norm() < 0.04
        assert torch.equal(gradient, resumed)
    # "auto" is exact on one node, and takes the fastest format between nodes
    monkeypatch.setattr(advice, "fastest_format", lambda *arguments: "fp8")
    expected = gradient if len(world.comm.layout.nodes) > 1 else exact
    assert (sharded_gradient("auto", **options)[0] - expected).norm() < 0.005 * exact.norm()
    with pytest.raises(UsageError, match="keeps no residuals"):
        sharded_gradient("topk:0.1")


@pytest.mark.promise
@pytest.mark.mpi
def test_a_dtensor_is_refused(world, comm):
    from torch.distributed.fsdp import fully_shard

    x = fully_shard(torch.nn.Linear(8, 8)).weight.detach()
    for call in (hpcai.GradientReducer(comm).mean, comm.allreduce, comm.allgatherv):
        with pytest.raises((UsageError, TypeError), match="to_local"):
            call(x)


@pytest.mark.promise
@pytest.mark.mpi(min_size=2)
def test_dcp_loads_residuals_as_its_warning_advises(world, comm, tmp_path, capsys):
    dcp = pytest.importorskip("torch.distributed.checkpoint")
    folder = comm.broadcast_object(tmp_path)
    models = [torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64)) for _ in range(2)]
    used, fresh = (hpcai.torch.hook(model, "int8") for model in models)
    models[0](torch.randn(4, 64)).sum().backward()
    dcp.save({"plain": used, "hook": (used.state_dict(),)}, checkpoint_id=folder)
    state = {"plain": fresh, "hook": (fresh.state_dict(),)}
    dcp.load(state, checkpoint_id=folder)
    assert comm.allreduce(capsys.readouterr().err.count("no residuals were loaded")) == 1
    fresh.load_state_dict(*state["hook"])
    assert repr(fresh.state_dict()) == repr(used.state_dict())


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("bucket_cap_mb", [0.01, 25])
def test_auto_times_on_one_thread_if_buckets_overlap_backward(world, monkeypatch, bucket_cap_mb):
    if len(world.comm.layout.nodes) == 1:
        pytest.skip("auto times nothing on one node")
    cores = watch_cores(monkeypatch)
    layers = torch.nn.Sequential(*(torch.nn.Linear(99, 99) for _ in range(3)))
    net = torch.nn.parallel.DistributedDataParallel(layers, bucket_cap_mb=bucket_cap_mb)
    hpcai.torch.hook(net, "auto")
    net(torch.ones(2, 99)).sum().backward()
    assert cores == {world.queue.overlaps and bucket_cap_mb < 1}


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_trial_of_a_sharded_model_leaves_its_gradient_alone(world, monkeypatch, dtype):
    cores = watch_cores(monkeypatch)
    exact, _ = sharded_gradient(None, dtype)
    assert (sharded_gradient("auto", dtype)[0] - exact).norm() < 0.005 * exact.norm()
    assert bool(cores) == (len(world.comm.layout.nodes) > 1)

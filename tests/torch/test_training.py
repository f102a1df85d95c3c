"""Models trained by PyTorch's own ways over our backend end where they end over Gloo."""

import pytest

torch = pytest.importorskip("torch")

# names that 2.13 has others for
pytestmark = [
    pytest.mark.promise,
    pytest.mark.mpi,
    pytest.mark.filterwarnings("ignore::FutureWarning"),
]

from torch.distributed.device_mesh import DeviceMesh  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

import hpcai.torch  # noqa: E402
from tests.support.pytorch.training import data_parallel, dist, network, parameters, train  # noqa: E402


def sharded(group):
    if not hasattr(torch.cpu.Stream, "record_event"):
        pytest.skip("this PyTorch has no fully_shard on CPUs, over any backend")
    net = network()
    mesh = DeviceMesh.from_group(group, "cpu")
    for layer in (net[0], net[2]):
        fully_shard(layer, mesh=mesh)
    return fully_shard(net, mesh=mesh)


def tensor_parallel(group):
    return parallelize_module(
        network(),
        DeviceMesh.from_group(group, "cpu"),
        {"0": ColwiseParallel(), "2": RowwiseParallel()},
    )


def check(ours, theirs):
    """Two ranks add in one order whatever they do; of more, Gloo's ring adds in another order for
    each chunk.
    """
    exactly = dist.get_world_size() <= 2
    torch.testing.assert_close(
        ours, theirs, rtol=0 if exactly else 1e-3, atol=0 if exactly else 1e-4
    )


@pytest.mark.parametrize("views", [False, True])
def test_distributed_data_parallel(world, gloo, views):
    expected = train(data_parallel(gloo, gradient_as_bucket_view=views))
    check(train(data_parallel(world, gradient_as_bucket_view=views)), expected)
    net = data_parallel(world, gradient_as_bucket_view=views)
    hpcai.torch.hook(net)
    check(train(net), expected)


def test_fully_sharded(world, gloo):
    ours = train(sharded(world))
    check(ours, train(sharded(gloo)))
    torch.testing.assert_close(ours, train(data_parallel(world)), rtol=1e-3, atol=1e-4)


@pytest.mark.filterwarnings("ignore:DTensor random operators")
def test_tensor_parallel(world, gloo):
    check(
        train(tensor_parallel(world), same_batch=True),
        train(tensor_parallel(gloo), same_batch=True),
    )


def test_distributed_checkpoint(world, tmp_path):
    import torch.distributed.checkpoint as dcp

    folder = shared_folder(tmp_path)
    net = sharded(world)
    expected = train(net)
    dcp.save(net.state_dict(), checkpoint_id=folder)
    other = sharded(world)
    state = other.state_dict()
    dcp.load(state, checkpoint_id=folder)
    other.load_state_dict(state)
    assert torch.equal(parameters(other), expected)


def test_compiled_programs(world):
    """Which have functional collectives, that find the group by its name."""

    @torch.compile(backend="aot_eager")
    def doubled(x):
        y = x * 2
        dist.all_reduce(y)
        return y + 1

    assert doubled(torch.ones(4)).tolist() == [2 * dist.get_world_size() + 1] * 4
    net = torch.compile(data_parallel(world), backend="aot_eager")
    check(train(net), train(data_parallel(world)))


def shared_folder(tmp_path):
    folder = [str(tmp_path)]
    dist.broadcast_object_list(folder)
    return folder[0]


def test_full_weights_of_rank_0_load_into_a_sharded_model(world):
    from torch.distributed.checkpoint.state_dict import StateDictOptions, set_model_state_dict

    whole = network()
    torch.nn.init.constant_(whole[2].weight, 0.25)
    net = sharded(world)
    options = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
    set_model_state_dict(net, whole.state_dict() if dist.get_rank() == 0 else {}, options=options)
    assert torch.equal(parameters(net), parameters(whole))


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_checkpoint_is_written_in_the_background_while_training_goes_on(world, tmp_path):
    import torch.distributed.checkpoint as dcp

    folder = shared_folder(tmp_path)
    net = sharded(world)
    dcp.async_save(net.state_dict(), checkpoint_id=f"{folder}/first").result()
    expected = train(net)
    saving = dcp.async_save(
        net.state_dict(), checkpoint_id=f"{folder}/second", process_group=dist.new_group()
    )
    train(net)
    saving.result()
    state = net.state_dict()
    dcp.load(state, checkpoint_id=f"{folder}/second")
    assert torch.equal(parameters(net), expected)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_pipeline(world):
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    ranks = dist.get_world_size()
    rank = dist.get_rank()
    torch.manual_seed(0)
    layers = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(ranks)))
    x = torch.randn(12, 4)
    y = torch.randn(12, 4)
    (expected,) = torch.autograd.grad(
        torch.nn.functional.mse_loss(layers(x), y), layers[rank].weight
    )
    schedule = Schedule1F1B(
        PipelineStage(layers[rank], rank, ranks, torch.device("cpu")),
        4,
        torch.nn.functional.mse_loss,
    )
    schedule.step(*[x][: rank == 0], **({"target": y} if rank == ranks - 1 else {}))
    # later versions divide by the number of micro-batches
    summed = 4 if torch.__version__ < "2.7" else 1
    torch.testing.assert_close(layers[rank].weight.grad, summed * expected)


def test_sparse_gradients_pass_the_hook(world, gloo):
    gradients = []
    for group in (world, gloo):
        torch.manual_seed(0)
        net = DistributedDataParallel(torch.nn.Embedding(9, 4, sparse=True), process_group=group)
        if group is world:
            hpcai.torch.hook(net, "int8")
        for _ in range(3):
            net.zero_grad()
            net(torch.tensor([0, 1 + dist.get_rank()])).square().sum().backward()
        gradients.append(net.module.weight.grad.to_dense())
    torch.testing.assert_close(*gradients)

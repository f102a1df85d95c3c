"""SyncBatchNorm on the ranks' parts equals PyTorch's BatchNorm on the whole batch."""

import copy

import pytest

torch = pytest.importorskip("torch")
dist = torch.distributed
nn = torch.nn
pytestmark = [pytest.mark.promise, pytest.mark.mpi]


@pytest.fixture(params=["pytorch", "horovod"])
def sync_batch_norm(request):
    if request.param == "pytorch":
        request.getfixturevalue("world")
        return nn.SyncBatchNorm
    request.getfixturevalue("horovod")
    from hpcai.torch.horovod import SyncBatchNorm

    return SyncBatchNorm


@pytest.mark.parametrize(
    "inputs, weights", [("bfloat16", "float32"), ("float16", "float16"), ("float64", "float64")]
)
def test_statistics_have_at_least_32_bits(comm, sync_batch_norm, inputs, weights):
    """Both the count and the sums of these 131,072 values a channel would overflow f16."""
    torch.manual_seed(0)
    inputs, weights = getattr(torch, inputs), getattr(torch, weights)
    whole = (torch.randn(32, 2, 64, 64) + 3).to(inputs)
    gradient = torch.randn_like(whole)
    own = comm.chunk(len(whole))
    exact = nn.BatchNorm2d(2).double()
    expected = exact(x_exact := whole.double().clone().requires_grad_())
    expected.backward(gradient.double())

    layer = sync_batch_norm(2).to(weights)
    x = whole[own].contiguous(memory_format=torch.channels_last).requires_grad_()
    with torch.autocast("cpu", torch.bfloat16, enabled=inputs == torch.bfloat16):
        y = layer(x)
    y.backward(gradient[own])
    torch.testing.assert_close(y, expected[own].to(inputs))
    torch.testing.assert_close(x.grad, x_exact.grad[own].to(inputs))
    torch.testing.assert_close(layer.running_var, exact.running_var.to(weights))
    assert y.is_contiguous(memory_format=torch.channels_last)


@pytest.mark.parametrize(
    "options", [{"momentum": None}, {"affine": False}, {"track_running_stats": False}]
)
def test_options_with_a_rank_that_has_no_samples(comm, sync_batch_norm, options):
    torch.manual_seed(0)
    plain, layer = nn.BatchNorm1d(3, **options), sync_batch_norm(3, **options)
    own = slice(None) if comm.rank == 0 else slice(0)
    for _ in range(2):
        x = torch.randn(5, 3)
        torch.testing.assert_close(layer(x[own]), plain(x)[own])
    torch.testing.assert_close(layer.state_dict(), plain.state_dict())


def test_frozen_statistics_stay_and_other_channels_are_refused(sync_batch_norm):
    layer = sync_batch_norm(3)
    layer(torch.ones(0, 3))
    layer.track_running_stats = False
    layer(torch.randn(4, 3))
    assert layer.running_mean.tolist() == [0] * 3
    with pytest.raises(ValueError, match=r"expected 3 channels, got shape \(4, 1\)"):
        layer(torch.ones(4, 1))


@pytest.mark.parametrize("backend", ["world", "gloo"])
def test_a_converted_model_trains_within_ddp(request, comm, backend):
    group = request.getfixturevalue(backend)
    torch.manual_seed(0)
    alone = nn.Sequential(nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.Tanh())
    net = nn.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(alone), group)
    model = nn.parallel.DistributedDataParallel(net, process_group=group)
    images = torch.randn(2 * comm.size, 3, 8, 8)
    own = comm.chunk(len(images))
    for y in (alone(images), model(images[own])):
        y.square().mean().backward()
    torch.testing.assert_close(*([p.grad for p in each.parameters()] for each in (net, alone)))
    torch.testing.assert_close(net.state_dict(), alone.state_dict())
    torch.testing.assert_close(model.eval()(images[own]), alone.eval()(images[own]))

"""What programs do with Horovod's optimizer beside its steps: save it whole, copy it, scale and
clip gradients, change its groups.
"""

import copy
import io

import pytest

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.promise, pytest.mark.mpi, pytest.mark.usefixtures("horovod")]

import hpcai.torch.horovod as hvd  # noqa: E402
from tests.support.pytorch.horovod_training import (  # noqa: E402
    adam,
    alone,
    batches,
    equal_on_all_ranks,
    loss,
    network,
    own_share,
    parameters,
)


def saved_and_loaded(everything):
    file = io.BytesIO()
    torch.save(everything, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


def steps(net, optimizer, schedule, data):
    for x in data:
        optimizer.zero_grad()
        loss(net, own_share(x)).backward()
        optimizer.step()
        schedule.step()


WAYS = {
    "plain": dict,
    "in half precision": lambda: {"compression": hvd.Compression.fp16},
    "by a codec without residuals": lambda: {"compression": "reproducible"},
    "of steps": lambda: {"op": hvd.Adasum},
    "of some ranks": lambda: {"process_set": hvd.add_process_set([hvd.size() - 1])},
}


@pytest.mark.parametrize("way", WAYS)
def test_a_whole_optimizer_is_saved_and_copied(way):
    """With its model and schedule, and all go on as they would have."""
    more = WAYS[way]()
    if "process_set" in more and (hvd.size() == 1 or not more["process_set"].included()):
        return
    net = network()
    optimizer = hvd.DistributedOptimizer(adam(net), named_parameters=net.named_parameters(), **more)
    training = net, optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    steps(*training, batches(6)[:3])
    others = [make(training) for make in (saved_and_loaded, copy.deepcopy, copy.deepcopy)]
    for replica in (training, *others):
        steps(*replica, batches(6)[3:])
        assert isinstance(replica[1], torch.optim.Adam)
        assert torch.equal(parameters(replica[0]), parameters(net))
        assert replica[1].param_groups[0]["lr"] == 0.01 / 2**6
    assert len({id(p) for replica in (training, *others) for p in replica[0].parameters()}) == 4 * 4


def test_a_copy_starts_without_residuals(monkeypatch):
    monkeypatch.setattr("hpcai.torch.horovod.optimizer.SMALLEST", 100)
    net = network()
    optimizer = hvd.DistributedOptimizer(adam(net), compression="topk:0.1")
    loss(net, own_share(batches(1)[0])).backward()
    optimizer.step()
    assert optimizer.residuals.state_dict()
    assert not copy.deepcopy(optimizer).residuals.state_dict()


def test_gradients_that_are_scaled():
    """As Horovod's guide has it. Where one rank's gradients overflow, no rank steps."""
    net = network()
    optimizer = hvd.DistributedOptimizer(adam(net))
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0, growth_interval=100)
    for step, x in enumerate([batches(1)[0], *batches(8)]):
        optimizer.zero_grad()
        scaler.scale(
            loss(net, own_share(x)) * (float("inf") if step == hvd.rank() == 0 else 1)
        ).backward()
        optimizer.synchronize()
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(net.parameters(), 1e6)
        with optimizer.skip_synchronize():
            scaler.step(optimizer)
        scaler.update()
    assert scaler.get_scale() == 4
    torch.testing.assert_close(parameters(net), alone(adam), atol=1e-5, rtol=1e-3)


@pytest.mark.parametrize("search", [None, "strong_wolfe"])
def test_an_optimizer_that_compares_losses(search):
    """Ranks have other losses, by which they would make other numbers of passes."""

    def lbfgs(net):
        return torch.optim.LBFGS(
            net.parameters(), lr=0.5, max_iter=12, tolerance_change=1e-3, line_search_fn=search
        )

    net = network().double()
    optimizer = hvd.DistributedOptimizer(lbfgs(net))
    for x in batches(3):

        def closure(x=x):
            optimizer.zero_grad()
            value = loss(net, own_share(x).double())
            value.backward()
            return value

        value = optimizer.step(closure)
        assert len(set(hvd.allgather_object(value.item()))) == 1  # of all ranks
    assert equal_on_all_ranks(net)


def test_hooks_are_called_once_a_step():
    """Also after a state was loaded, for which PyTorch changes the class."""
    net = network()
    calls = []
    optimizer = hvd.DistributedOptimizer(adam(net))
    optimizer.register_step_pre_hook(lambda *_: calls.append(net[0].bias.grad.clone()))
    optimizer.load_state_dict(optimizer.state_dict())
    loss(net, own_share(batches(1)[0])).backward()
    optimizer.step()
    assert len(calls) == 1
    # they see gradients of all ranks
    assert len({str(rank_calls) for rank_calls in hvd.allgather_object(calls)}) == 1


def test_a_schedule_that_was_made_first():
    """It changes the rates of the optimizer that is made of its own, and does not warn that its own
    never steps.
    """
    net = network()
    own = adam(net)
    schedule = torch.optim.lr_scheduler.StepLR(own, 1)
    optimizer = hvd.DistributedOptimizer(own)
    steps(net, optimizer, schedule, batches(2))
    assert optimizer.param_groups[0]["lr"] == pytest.approx(1e-4)


@pytest.mark.parametrize("compression", [hvd.Compression.none, "topk:0.5"])
def test_groups_that_are_changed_by_hand(compression):
    first = torch.nn.Linear(2, 2)
    second = torch.nn.Linear(2, 2)
    hvd.broadcast_parameters([*first.parameters(), *second.parameters()], 0)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(first.parameters(), 0.1), compression=compression
    )
    optimizer.param_groups.append(
        {**optimizer.param_groups[0], "params": list(second.parameters())}
    )

    def step():
        second(first(torch.randn(3, 2))).square().sum().backward()  # other samples on each rank
        optimizer.step()

    step()
    assert equal_on_all_ranks(first)
    assert equal_on_all_ranks(second)
    start = parameters(first)
    del optimizer.param_groups[0]
    step()
    assert torch.equal(parameters(first), start)
    assert equal_on_all_ranks(second)


def test_an_optimizer_is_wrapped_once():
    optimizer = hvd.DistributedOptimizer(adam(network()))
    with pytest.raises(ValueError, match="wrap it once"):
        hvd.DistributedOptimizer(optimizer)


def test_options_that_do_not_fit_are_refused():
    net = network()
    wrong = {
        "backward_passes_per_step is 0; expected at least 1": {"backward_passes_per_step": 0},
        "gradient_predivide_factor is for op=hvd.Average": {
            "gradient_predivide_factor": 2,
            "op": hvd.Sum,
        },
        "compression='int8' is for op=hvd.Average": {"compression": "int8", "op": hvd.Sum},
        "expected pairs of a name and a parameter": {"named_parameters": net.parameters()},
    }
    for phrase, options in wrong.items():
        with pytest.raises(ValueError, match=phrase):
            hvd.DistributedOptimizer(adam(net), **options)


def stepping(compression, dtype=torch.float32):
    """Return weights, and a function that subtracts the ranks' mean of a value from them."""
    weights = torch.zeros(2000, dtype=dtype, requires_grad=True)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weights], 1), compression=compression)

    def step(value):
        weights.grad = torch.full_like(weights, value)
        optimizer.step()

    return weights.detach(), step


@pytest.mark.parametrize("compression", ["fp8", hvd.Compression.fp16])
def test_complex_gradients_are_compressed(compression):
    weights, step = stepping(compression, torch.complex64)
    step(1 + 0.1234j)
    assert weights[0].item() == pytest.approx(-1 - 0.1234j, abs=0.05)
    assert hvd.size() == 1 or weights[0].imag != -0.1234


@pytest.mark.filterwarnings("ignore:invalid value:RuntimeWarning")
def test_under_a_codec_an_infinity_spoils_only_its_block():
    weights = torch.zeros(8192, requires_grad=True)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weights], 1), compression="fp8")
    gradient = torch.linspace(1, 2, len(weights))
    weights.grad = gradient.clone()
    weights.grad[0] = torch.inf
    optimizer.step()
    assert weights[:256].isnan().all()
    torch.testing.assert_close(weights[256:], -gradient[256:], rtol=0.15, atol=0)


def test_ranks_join_under_a_codec():
    weights, step = stepping("fp8")
    for _ in range(1 + hvd.rank()):
        step(hvd.size())
    hvd.join()
    step(1)
    expected = 1 + sum(hvd.size() - joined for joined in range(1 + hvd.rank()))
    assert weights[0].item() == pytest.approx(-expected, rel=0.05)


@pytest.mark.mpi(min_size=2)
def test_while_a_rank_has_joined_gradients_are_not_compressed():
    weights = torch.zeros(8192, requires_grad=True)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weights], 1), compression="fp8")
    gradient = torch.linspace(1, 2, len(weights))
    if hvd.rank() == 0:
        weights.grad = hvd.size() * gradient
        optimizer.step()
    hvd.join()
    torch.testing.assert_close(weights.detach(), -gradient * (hvd.rank() == 0))


@pytest.mark.mpi(min_size=3)
def test_a_codec_goes_on_with_fewer_ranks(comm):
    weights, step = stepping("fp8")
    step(1)
    hvd.shutdown()
    if comm.rank < 2:
        hvd.init([0, 1])
        step(4 * comm.rank)
        assert weights[0].item() == pytest.approx(-3, rel=0.05)
        hvd.shutdown()
    hvd.init()

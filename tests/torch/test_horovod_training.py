"""Horovod's DistributedOptimizer: ranks with parts of a batch train as one process with the whole,
and programs run as they are.
"""

import os

import pytest

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.mpi, pytest.mark.usefixtures("horovod")]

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
from tests.torch.programs import digits, images, uneven  # noqa: E402

WAYS = {
    "plain": {},
    "named": {"named": True},
    "predivided": {"gradient_predivide_factor": 4.0},
    "half precision": {"compression": hvd.Compression.fp16},
    "hpcai's own": {"compression": "reproducible"},
}


@pytest.mark.parametrize("way", WAYS)
def test_steps_are_those_of_the_whole_batch(way):
    more = dict(WAYS[way])
    net = network()
    if more.pop("named", False):
        more["named_parameters"] = net.named_parameters()
    optimizer = hvd.DistributedOptimizer(adam(net), **more)
    assert isinstance(optimizer, torch.optim.Adam)
    schedule = torch.optim.lr_scheduler.ConstantLR(optimizer, 1.0)
    for x in batches(8):
        optimizer.zero_grad()
        loss(net, own_share(x)).backward()
        optimizer.step()
        schedule.step()
    torch.testing.assert_close(
        parameters(net), alone(adam), atol=3e-3 if way == "half precision" else 1e-5, rtol=1e-3
    )


def test_clipping_closures_and_several_passes():
    net = network()
    optimizer = hvd.DistributedOptimizer(adam(net), backward_passes_per_step=2)
    for i, x in enumerate(batches(8)):
        parts = own_share(x).chunk(2)

        def passes(parts=parts):
            optimizer.zero_grad()
            return sum(loss(net, part).div(2).backward() or 1 for part in parts)

        if i % 2:
            optimizer.step(passes)
        else:
            passes()
            optimizer.synchronize()
            torch.nn.utils.clip_grad_norm_(net.parameters(), 1e6)
            with optimizer.skip_synchronize():
                optimizer.step()
    torch.testing.assert_close(parameters(net), alone(adam), atol=1e-5, rtol=1e-3)


def test_parameters_that_only_some_ranks_use():
    net = torch.nn.Linear(2, 1)
    other = torch.nn.Linear(2, 1)
    for module in (net, other):
        hvd.broadcast_parameters(module.state_dict(), 0)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD([*net.parameters(), *other.parameters()], 1.0)
    )
    before = other.bias.item()
    (net if hvd.rank() else other)(torch.ones(1, 2)).sum().backward()
    optimizer.step()
    assert other.bias.item() == pytest.approx(before - 1 / hvd.size())


def test_parameters_that_are_thawed_or_added_later_are_trained_too():
    body, head, more = (torch.nn.Linear(2, 2) for _ in range(3))
    body.requires_grad_(False)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD([*body.parameters(), *head.parameters()], 0.1)
    )
    hvd.broadcast_parameters([*body.parameters(), *head.parameters(), *more.parameters()], 0)
    start = parameters(body)
    for step in range(3):
        if step == 1:
            assert torch.equal(parameters(body), start)
            body.requires_grad_(True)
            optimizer.add_param_group({"params": more.parameters(), "lr": 0.2})
        optimizer.zero_grad()
        (more(head(body(torch.randn(3, 2)))) ** 2).sum().backward()  # other samples on each rank
        optimizer.step()
    assert not torch.equal(parameters(body), start)
    assert all(equal_on_all_ranks(module) for module in (body, head, more))


def test_a_step_that_reduces_twice_is_warned_of():
    net = network()
    optimizer = hvd.DistributedOptimizer(adam(net))
    loss(net, batches(1)[0]).backward()
    optimizer.synchronize()
    with pytest.warns(UserWarning, match="skip_synchronize"):
        optimizer.step()


def test_adasum_reduces_parameter_changes():
    """Of ranks that make the same step it is this step; of others the parameters stay alike."""
    net = network()
    optimizer = hvd.DistributedOptimizer(adam(net), op=hvd.Adasum)
    for x in batches(8):
        optimizer.zero_grad()
        loss(net, x).backward()
        optimizer.step()
    torch.testing.assert_close(parameters(net), alone(adam), atol=1e-5, rtol=1e-3)
    loss(net, own_share(batches(1)[0])).backward()
    optimizer.step()
    assert equal_on_all_ranks(net)


def test_ranks_of_a_process_set_train_together():
    size = hvd.size()
    rank = hvd.rank()
    if size == 1:
        return
    halves = [hvd.add_process_set(range(size // 2)), hvd.add_process_set(range(size // 2, size))]
    own = halves[rank >= size // 2]
    net = network()
    optimizer = hvd.DistributedOptimizer(adam(net), process_set=own)
    for x in batches(3):
        loss(net, own_share(x)).backward()
        optimizer.step()
    by_rank = hvd.allgather_object(parameters(net).numpy().tobytes())
    assert len(set(by_rank)) == 2
    assert {by_rank[r] for r in own.ranks} == {by_rank[rank]}


def test_models_that_differ_are_told_by_the_parameter_that_does():
    if hvd.size() == 1:
        return
    net = torch.nn.Sequential(torch.nn.Linear(2, 30), torch.nn.Linear(30, 3 + (hvd.rank() == 1)))
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(net.parameters(), 1.0), named_parameters=net.named_parameters()
    )
    with pytest.raises(
        hvd.HorovodInternalError,
        match=r"gradients of 0.weight.*rank 1: allreduce.* of float32\[4, 30\], float32\[4\]",
    ):
        optimizer.step()


OPTIMIZERS = (
    "SGD",
    "Adagrad",
    "Adadelta",
    "Adam",
    "AdamW",
    "Adamax",
    "ASGD",
    "NAdam",
    "RAdam",
    "RMSprop",
    "Rprop",
    "LBFGS",
)


def test_states_of_all_optimizers_come_from_the_root():
    """Also where the others have no state yet, and they go on alike."""
    for name in OPTIMIZERS:
        net = network()
        optimizer = getattr(torch.optim, name)(net.parameters(), lr=0.01 * (hvd.rank() + 1))

        def closure(net=net, optimizer=optimizer):
            optimizer.zero_grad()
            value = loss(net, batches(1)[0])
            value.backward()
            return value

        if hvd.rank() == 0:
            optimizer.step(closure)
        hvd.broadcast_parameters(net.state_dict(), root_rank=0)
        hvd.broadcast_optimizer_state(optimizer, root_rank=0)
        optimizer.step(closure)
        assert equal_on_all_ranks(net), name


def test_states_of_optimizers_come_from_the_root():
    net = network()
    optimizer = torch.optim.Adam(net.parameters(), 0.01 * (hvd.rank() + 1), betas=(0.8, 0.9))
    if hvd.rank() == 0:
        loss(net, batches(1)[0]).backward()
        optimizer.step()
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    hvd.broadcast_parameters(net.named_parameters(), root_rank=0)
    by_rank = hvd.allgather_object(
        (optimizer.state_dict()["param_groups"], optimizer.state_dict()["state"], net.state_dict())
    )
    assert all(str(rank_state) == str(by_rank[0]) for rank_state in by_rank)
    assert by_rank[0][0][0]["lr"] == 0.01
    assert by_rank[0][1][0]["step"] == 1


def test_residuals_are_saved_and_restored(monkeypatch):
    monkeypatch.setattr("hpcai.torch.horovod.optimizer.SMALLEST", 100)

    def run(steps, saved=None):
        net = network()
        optimizer = hvd.DistributedOptimizer(
            adam(net), named_parameters=net.named_parameters(), compression="topk:0.1"
        )
        if saved:
            net.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
            optimizer.residuals.load_state_dict(saved[2])
        for x in steps:
            optimizer.zero_grad()
            loss(net, own_share(x)).backward()
            optimizer.step()
        return net.state_dict(), optimizer.state_dict(), optimizer.residuals.state_dict()

    whole = run(batches(8))
    resumed = run(batches(8)[4:], run(batches(8)[:4]))
    assert set(whole[2]) == {"0.weight", "2.weight"}
    assert all(
        torch.equal(a, b) for a, b in zip(whole[0].values(), resumed[0].values(), strict=True)
    )


def test_batch_normalization_over_all_ranks():
    """As BatchNorm of all samples, with gradients and running statistics; ranks have different
    numbers of samples.
    """
    torch.manual_seed(3)
    size = hvd.size()
    lengths = [2 + r for r in range(size)]
    whole = torch.randn(sum(lengths), 4, 5, requires_grad=True)
    plain = torch.nn.BatchNorm1d(4)
    ours = hvd.SyncBatchNorm(4)
    part = whole.detach().split(lengths)[hvd.rank()].clone().requires_grad_()
    weights = torch.randn(sum(lengths), 4, 5)
    y = ours(part)
    expected = plain(whole)
    torch.testing.assert_close(y, expected.split(lengths)[hvd.rank()])
    (y * weights.split(lengths)[hvd.rank()]).sum().backward()
    (expected * weights).sum().backward()
    torch.testing.assert_close(
        part.grad, whole.grad.split(lengths)[hvd.rank()], atol=1e-5, rtol=1e-4
    )
    torch.testing.assert_close(
        (ours.running_mean, ours.running_var), (plain.running_mean, plain.running_var)
    )
    torch.testing.assert_close(ours.eval()(part), plain.eval()(part))


def test_the_program_of_digits():
    for arguments in ((), ("--fp16-allreduce", "--gradient-predivide-factor", "2")):
        accuracy, model = digits.main(*arguments)
        assert accuracy > 0.8
        assert equal_on_all_ranks(model)


def test_the_program_of_images_goes_on_from_its_checkpoint(tmp_path):
    folders = [hvd.broadcast_object(str(tmp_path / name)) for name in ("whole", "parts")]
    for folder in folders:
        os.makedirs(folder, exist_ok=True)
    whole, losses = images.main(folders[0], 3)
    assert losses[2] < losses[0]
    assert images.main(folders[1], 2)[1] == losses[:2]
    resumed, more = images.main(folders[1], 3)
    assert more == losses[2:]
    assert torch.equal(parameters(resumed), parameters(whole))
    assert equal_on_all_ranks(resumed)


def test_the_program_of_uneven_data():
    """Ranks that have joined add nothing to sparse sums either."""
    outcomes = {}
    for as_dense in (True, False):
        outcomes[as_dense], last = uneven.main(sparse_as_dense=as_dense)
        assert last == hvd.size() - 1
        assert len({x.numpy().tobytes() for x in hvd.allgather_object(outcomes[as_dense])}) == 1
    torch.testing.assert_close(outcomes[True], outcomes[False])
